//! `copepod image`: the image store of this machine, which its nodes share, and pushes to a cluster.

mod push;
mod source;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use copepod_images::{BuildContent, BuildSpec, ImageRunConfig, Store};

use crate::{
    Global,
    error::{CliError, CliResult, ErrorContext},
    lab::Lab,
};

/// Default directory of the image store.
pub const IMAGES_DIR: &str = "/var/lib/copepod/images";

#[derive(Args)]
pub struct ImageArgs {
    /// Where the images are [default: those of the local cluster, or of this machine's node]
    #[arg(long, env = "COPEPOD_IMAGES_DIR", global = true)]
    images_dir: Option<PathBuf>,
    #[command(subcommand)]
    verb: ImageCommand,
}

#[derive(Subcommand)]
enum ImageCommand {
    /// Makes an image of files of this machine
    Build(Build),
    /// Takes the images of an OCI or docker archive (docker save), or of an OCI directory
    Import(Import),
    /// Sends an image to the cluster, for the pods of one namespace; needs no registry
    Push(push::ImagePushArgs),
    /// Lists the images
    List,
    /// Forgets an image
    Remove { reference: String },
    /// Removes what names led to once and do no longer, unless a container has it
    Prune,
}

#[derive(Args)]
struct Build {
    /// How the image is to be called: example.org/web:1
    reference: String,
    /// A file: PATH-IN-IMAGE=FILE; may be given several times
    #[arg(long = "file", value_name = "TARGET=SOURCE", value_parser = content)]
    files: Vec<BuildContent>,
    /// A directory that becomes the root
    #[arg(long)]
    directory: Option<PathBuf>,
    /// The program that is run, and its first arguments; may be given several times
    #[arg(long)]
    entrypoint: Vec<String>,
    /// Arguments where the pod names none; may be given several times
    #[arg(long)]
    cmd: Vec<String>,
    /// NAME=VALUE; may be given several times
    #[arg(long)]
    env: Vec<String>,
    /// The user that the program runs as
    #[arg(long, default_value = "")]
    user: String,
    /// The directory that the program runs in
    #[arg(long, default_value = "")]
    working_dir: String,
}

#[derive(Args)]
struct Import {
    path: PathBuf,
    /// How to call an image that brings no name
    #[arg(long)]
    name: Option<String>,
}

pub async fn run(images: ImageArgs, global: &Global) -> CliResult {
    let directory = images.images_dir.unwrap_or_else(default_directory);
    // Not for a push: whoever pushes need not be root, and so may have no store.
    let open = || Store::open(&directory).context(directory.display());
    match images.verb {
        ImageCommand::Push(wanted) => {
            let client = crate::connect(global).await?;
            push::run(&client, global.namespace.as_deref().unwrap_or(client.namespace()), wanted, directory.clone())
                .await
        }
        ImageCommand::Build(build) => make(&open()?, build),
        ImageCommand::Import(import) => {
            let references = open()?.import(&import.path, import.name.as_deref()).context(import.path.display())?;
            for reference in references {
                println!("{reference}");
            }
            Ok(())
        }
        ImageCommand::List => {
            for entry in open()?.list().context(directory.display())? {
                println!("{:<50} {}", entry.reference.to_string(), entry.id);
            }
            Ok(())
        }
        ImageCommand::Remove { reference } => {
            let store = open()?;
            let parsed = reference.parse().context(format_args!("{reference:?}"))?;
            if !store.remove(&parsed).context(&reference)? {
                return Err(CliError::new(format!("there is no image {reference}")));
            }
            store.collect_garbage().context("removing what nobody needs")?;
            println!("{reference} removed");
            Ok(())
        }
        ImageCommand::Prune => {
            let collected = open()?.collect_garbage().context("removing what nobody needs")?;
            println!("{} MB are free again", collected.bytes / 1_000_000);
            Ok(())
        }
    }
}

/// The store of the local cluster if there is one, or if this machine has no node of its own.
fn default_directory() -> PathBuf {
    let lab = Lab::current().images();
    let own = PathBuf::from(IMAGES_DIR);
    if own.exists() && !lab.exists() { own } else { lab }
}

fn make(store: &Store, build: Build) -> CliResult {
    let mut contents = build.files;
    contents.extend(build.directory.map(|source| BuildContent { source, target: "/".into() }));
    if contents.is_empty() {
        return Err(CliError::new("an image of nothing").hint("name its files with --file or --directory"));
    }
    let image = store
        .build(&BuildSpec {
            reference: build.reference.clone(),
            contents,
            config: ImageRunConfig {
                entrypoint: build.entrypoint,
                cmd: build.cmd,
                env: build.env,
                working_dir: build.working_dir,
                user: build.user,
                ..ImageRunConfig::default()
            },
            ..BuildSpec::default()
        })
        .context(&build.reference)?;
    println!("{} {}", build.reference, image.id);
    Ok(())
}

fn content(text: &str) -> Result<BuildContent, String> {
    let (target, source) = text.split_once('=').ok_or_else(|| format!("{text:?} is not of the form TARGET=SOURCE"))?;
    Ok(BuildContent { source: source.into(), target: target.into() })
}
