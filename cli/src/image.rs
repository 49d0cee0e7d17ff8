//! `copepod image`: the image store of this machine, which its nodes share, and pushes to a cluster.

use std::{
    env,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use copepod_client::{
    connection::{Global, connect, find_kubeconfig},
    deploy::image::{
        login,
        source::{self, LocalImages},
    },
    error::{CliError, CliResult, ErrorContext},
    os::paths::{self, IMAGES_DIR},
};
use copepod_images::{BuildContent, BuildSpec, ImageRunConfig, Store};
use nix::unistd::{AccessFlags, access, geteuid};

use crate::os::privileges;

#[derive(Args)]
pub struct ImageArgs {
    /// Directory of the image store [default: the store of the local cluster, or of this machine's node]
    #[arg(long, env = "COPEPOD_IMAGES_DIR", global = true)]
    images_dir: Option<PathBuf>,
    #[command(subcommand)]
    verb: ImageCommand,
}

#[derive(Subcommand)]
enum ImageCommand {
    /// Build an image from local files (Dockerfiles are not supported)
    #[command(after_help = "Examples:\n  copepod image build web:1 --file /web=./web --entrypoint /web")]
    Build(Build),
    /// Import images from an OCI or Docker archive (docker save), or an OCI directory
    #[command(after_help = "Examples:\n  copepod image import web.tar")]
    Import(Import),
    /// Push an image to a cluster namespace without using a registry
    #[command(after_help = "Examples:
  docker build -t web:1 .
  copepod image push web:1
  copepod image push web.tar --name web:1 -n shop")]
    Push(source::ImagePushArgs),
    /// Store or replace a namespace's login for a private registry
    Login(login::ImageLoginArgs),
    /// List the images in this machine's store
    #[command(after_help = "Examples:\n  copepod image list")]
    List,
    /// Remove an image from this machine's store and prune unused data
    #[command(after_help = "Examples:\n  copepod image remove web:1")]
    Remove {
        /// Name of the image
        reference: String,
    },
    /// Delete untagged image data that no container uses
    #[command(after_help = "Examples:\n  copepod image prune")]
    Prune,
}

#[derive(Args)]
struct Build {
    /// Name of the image, such as example.org/web:1
    reference: String,
    /// Add a file, as PATH-IN-IMAGE=LOCAL-FILE; can be repeated
    #[arg(long = "file", value_name = "TARGET=SOURCE", value_parser = content)]
    files: Vec<BuildContent>,
    /// Directory to use as the root file system
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Entrypoint executable. Repeat the flag to add arguments
    #[arg(long)]
    entrypoint: Vec<String>,
    /// Default argument, used when the pod sets none; can be repeated
    #[arg(long)]
    cmd: Vec<String>,
    /// Environment variable, as NAME=VALUE; can be repeated
    #[arg(long)]
    env: Vec<String>,
    /// User that the container runs as
    #[arg(long, default_value = "")]
    user: String,
    /// Path to declare as a volume, like VOLUME in a Dockerfile; can be repeated
    #[arg(long = "volume", value_name = "PATH")]
    volumes: Vec<String>,
    /// Working directory of the container
    #[arg(long, default_value = "")]
    working_dir: String,
}

#[derive(Args)]
struct Import {
    /// Archive or OCI directory
    path: PathBuf,
    /// Image name to use if the archive does not specify one
    #[arg(long)]
    name: Option<String>,
}

pub async fn run(images: ImageArgs, global: &Global) -> CliResult {
    let is_default = images.images_dir.is_none();
    let directory = images.images_dir.unwrap_or_else(default_directory);
    let belongs_to_root =
        is_default && directory.starts_with(paths::LABS_DIR) && (geteuid().is_root() || needs_root(&directory));

    match images.verb {
        ImageCommand::List if matches!(directory.try_exists(), Ok(false)) => Ok(()),
        verb if belongs_to_root && !matches!(verb, ImageCommand::Push(_) | ImageCommand::Login(_)) => {
            let purpose = format!("use the image store {}", directory.display());
            let work = async {
                // The store would create its parents for root alone, but the user of a local cluster has files there.
                directory.parent().map_or(Ok(()), std::fs::create_dir_all).context(directory.display())?;
                run_verb(verb, directory, global).await
            };
            privileges::as_root(&purpose, work).await
        }
        verb => run_verb(verb, directory, global).await,
    }
}

async fn run_verb(verb: ImageCommand, directory: PathBuf, global: &Global) -> CliResult {
    // Not for a push: whoever pushes need not be root, and so may have no store.
    let open = || Store::open(&directory).context(directory.display());
    match verb {
        ImageCommand::Push(wanted) => {
            let client = connect(global).await?;
            let namespace = global.namespace.as_deref().unwrap_or(client.namespace());
            source::push_all(&client, namespace, wanted, Some(local_images(directory.clone(), global))).await
        }
        ImageCommand::Login(args) => login::run(args, &connect(global).await?, global.namespace.as_deref()).await,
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
                return Err(CliError::new(format!("image {reference} not found")));
            }
            store.collect_garbage().context("failed to prune images")?;
            println!("{reference} removed");
            Ok(())
        }
        ImageCommand::Prune => {
            let collected = open()?.collect_garbage().context("failed to prune images")?;
            println!("{} MB freed", collected.bytes / 1_000_000);
            Ok(())
        }
    }
}

fn local_images(directory: PathBuf, global: &Global) -> LocalImages {
    let hint = hint_to_push_as_root(&directory, global);

    Box::new(move |wanted| {
        let absent = || format!("not found in the image store {}", directory.display());
        if matches!(directory.try_exists(), Ok(false)) {
            return Err(absent());
        }
        if needs_root(&directory) {
            return Err(format!(
                "only root can read the image store {}; if the image is there, {hint}",
                directory.display()
            ));
        }

        let store = Store::open(&directory).map_err(|error| error.to_string())?;
        let image = store.find(wanted).map_err(|error| error.to_string())?.ok_or_else(absent)?;
        Ok(((*store).clone(), image))
    })
}

/// Returns whether this user can neither write to a store nor create it.
fn needs_root(directory: &Path) -> bool {
    let nearest = directory.ancestors().find(|path| path.exists());
    !geteuid().is_root() && nearest.is_some_and(|path| access(path, AccessFlags::W_OK).is_err())
}

/// Returns a hint with the command that repeats this push as root, from the same store to the same cluster.
fn hint_to_push_as_root(directory: &Path, global: &Global) -> String {
    let mut variables = vec![("COPEPOD_IMAGES_DIR", directory.as_os_str().to_owned())];
    if let Some(listed) = env::var_os("KUBECONFIG").filter(|listed| !listed.is_empty()) {
        variables.push(("KUBECONFIG", listed));
    } else if let Ok(found) = find_kubeconfig(global) {
        variables.push(("KUBECONFIG", found.into_os_string()));
    }

    privileges::sudo_hint_with(&variables)
}

/// The store of the local cluster if there is one, or if this machine has no node of its own.
fn default_directory() -> PathBuf {
    let lab = paths::lab_dir().join("images");
    let own = PathBuf::from(IMAGES_DIR);
    if own.exists() && !lab.exists() && lab.starts_with(paths::LABS_DIR) { own } else { lab }
}

fn make(store: &Store, build: Build) -> CliResult {
    let mut contents = build.files;
    contents.extend(build.directory.map(|source| BuildContent { source, target: "/".into() }));
    if contents.is_empty() {
        return Err(CliError::new("the image would be empty").hint(
            "add files with --file or --directory; to build a Dockerfile, use `docker build` and then `copepod image \
             push`",
        ));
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
                volumes: build.volumes,
                ..ImageRunConfig::default()
            },
            ..BuildSpec::default()
        })
        .context(&build.reference)?;
    println!("{} {}", build.reference, image.id);
    Ok(())
}

fn content(text: &str) -> Result<BuildContent, String> {
    let (target, source) =
        text.split_once('=').ok_or_else(|| format!("invalid value {text:?}: expected TARGET=SOURCE"))?;
    Ok(BuildContent { source: source.into(), target: target.into() })
}
