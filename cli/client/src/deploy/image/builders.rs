//! Builds the images of a Compose project with the builder that this machine has, and pushes them.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::Path,
    process::{Command, Stdio},
};

use clap::ValueEnum;
use copepod_compose::ComposeBuild;

use super::{
    push::{self, ImagePushArgs},
    source::ImageSource,
};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    os::checkout::Checkout,
};

#[derive(Clone, Copy, ValueEnum)]
pub enum ImageBuilder {
    Docker,
    Podman,
    Buildah,
}

/// Identifies the result of one build. The image's own tag may mean another build of this machine a moment later.
enum BuiltImage {
    Id(String),
    /// A unique tag, which is removed on drop. Docker cannot always save the ID that it reports.
    DockerTag(String),
}

impl BuiltImage {
    fn reference(&self) -> &str {
        match self {
            BuiltImage::Id(reference) | BuiltImage::DockerTag(reference) => reference,
        }
    }
}

impl Drop for BuiltImage {
    fn drop(&mut self) {
        if let BuiltImage::DockerTag(tag) = self {
            // The image keeps its own tag. After a failed build there is nothing to remove.
            let _ = Command::new("docker").args(["rmi", tag.as_str()]).output();
        }
    }
}

impl ImageBuilder {
    fn program(self) -> (&'static str, ImageSource) {
        match self {
            ImageBuilder::Docker => ("docker", ImageSource::Docker),
            ImageBuilder::Podman => ("podman", ImageSource::Podman),
            ImageBuilder::Buildah => ("buildah", ImageSource::Buildah),
        }
    }

    /// The first that responds. Docker's client is often installed without an engine.
    fn find() -> CliResult<ImageBuilder> {
        let mut reasons = Vec::new();
        for builder in ImageBuilder::value_variants() {
            let (program, _) = builder.program();
            reasons.push(match Command::new(program).arg("info").stdin(Stdio::null()).output() {
                Ok(output) if output.status.success() => return Ok(*builder),
                Ok(output) => format!(
                    "{program} info: {}",
                    String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("failed")
                ),
                Err(error) if error.kind() == io::ErrorKind::NotFound => format!("{program} is not installed"),
                Err(error) => format!("{program}: {error}"),
            });
        }
        Err(CliError::new(format!("no program can build images here:\n  {}", reasons.join("\n  ")))
            .hint("install Docker, Podman or Buildah; or build elsewhere, and use `copepod image push`"))
    }

    async fn build(self, build: &ComposeBuild, architecture: &str) -> CliResult<BuiltImage> {
        let directory =
            tempfile::Builder::new().prefix("build-").rand_bytes(16).tempdir().context("a temporary directory")?;
        let id_file = directory.path().join("id");
        let (program, _) = self.program();
        eprintln!("building {} with {program}", build.image);
        if cfg!(windows) {
            warn_of_line_ends(build);
        }
        let mut command = Command::new(program);
        command.args(["build", &format!("--tag={}", build.image), &format!("--platform=linux/{architecture}")]);

        let tagged = if matches!(self, ImageBuilder::Docker) {
            let tag = format!("copepod-build:{}", directory.path().file_name().unwrap_or_default().to_string_lossy());
            command.arg(format!("--tag={tag}"));
            // A builder in a container otherwise keeps the result in its own cache.
            if !is_legacy_docker_builder() {
                command.arg("--load");
            }
            Some(BuiltImage::DockerTag(tag))
        } else {
            command.arg("--iidfile").arg(&id_file);
            // Their default format drops the Dockerfile's `HEALTHCHECK`.
            command.env("BUILDAH_FORMAT", "docker");
            None
        };

        // With its cache, the same sources give the same digest, and so no rollout. The others have it on by default.
        command.args(matches!(self, ImageBuilder::Buildah).then_some("--layers"));
        let mut child =
            command.args(&build.arguments).stdin(Stdio::piped()).stdout(io::stderr()).spawn().context(program)?;
        let input = build.input.clone().unwrap_or_default();
        // On a thread that nobody waits for, so that an interruption ends the command.
        let (ended, wait) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || {
            // A builder that does not read it has failed, and says why.
            let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
            ended.send(child.wait()).ok()
        });
        match wait.await.context(program)?.context(program)? {
            status if status.success() => {
                if let Some(image) = tagged {
                    return Ok(image);
                }
                let id =
                    fs::read_to_string(&id_file).context(format_args!("{program} did not write the image's ID"))?;
                Ok(BuiltImage::Id(format!("sha256:{}", id.trim().trim_start_matches("sha256:"))))
            }
            status => Err(CliError::new(format!(
                "{program} failed to build {} ({status}); nothing was pushed or applied",
                build.image
            ))),
        }
    }
}

/// Returns whether `docker build` runs without buildx, and therefore rejects `--load`.
fn is_legacy_docker_builder() -> bool {
    let help = Command::new("docker").args(["build", "--help"]).output();
    help.is_ok_and(|help| help.status.success() && !String::from_utf8_lossy(&help.stdout).contains("--load"))
}

/// The builder reads its context itself, so what Git has written there goes into the image.
fn warn_of_line_ends(build: &ComposeBuild) {
    let Some(context) = build.arguments.last() else { return };
    for script in Checkout::default().scripts_with_crlf(Path::new(context)) {
        eprintln!(
            "warning: {} has CRLF line ends, so it cannot run in the image; add `* text=auto eol=lf` to .gitattributes, \
             and check the file out again",
            script.display()
        );
    }
}

/// Pushes nothing unless all were built, so that a later apply does not roll out half of a release. Returns the
/// manifest of each image by its complete name. With `as_pins`, no tag moves.
pub async fn build_and_push(
    client: &Client,
    namespace: &str,
    builds: &[ComposeBuild],
    chosen: Option<ImageBuilder>,
    as_pins: bool,
) -> CliResult<BTreeMap<String, String>> {
    let Some(first) = builds.first() else { return Ok(BTreeMap::new()) };
    let of_nodes = push::node_architecture(client, namespace, &first.image).await?;
    let architecture = |build: &ComposeBuild| build.architecture.clone().unwrap_or_else(|| of_nodes.clone());
    let builder = chosen.map_or_else(ImageBuilder::find, Ok)?;
    let mut images = Vec::new();
    for build in builds {
        images.push(builder.build(build, &architecture(build)).await?);
    }
    let mut manifests = BTreeMap::new();
    for (build, image) in builds.iter().zip(&images) {
        let wanted = ImagePushArgs::built(
            image.reference().to_owned(),
            &build.image,
            builder.program().1,
            architecture(build),
            as_pins,
        );
        manifests.extend(push::push_all(client, namespace, wanted, None).await?);
    }
    Ok(manifests)
}
