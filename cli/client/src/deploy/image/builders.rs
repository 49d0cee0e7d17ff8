//! Builds the images of a Compose project with the builder that this machine has, and pushes them.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::Path,
    process::{Command, ExitStatus, Stdio},
};

use clap::ValueEnum;
use copepod_api::pushed_images;
use copepod_compose::ComposeBuild;
use copepod_oci::{Reference, StoredImage};
use futures::future;

use super::{
    detached,
    engine::ImageEngine,
    push::ImagePush,
    staging::{ImageStaging, TemporaryTag},
    unique_name,
};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    os::checkout::Checkout,
};

/// What `docker info` reports as the type of its storage driver if it uses the containerd store.
const CONTAINERD_STORE: &str = "io.containerd.snapshotter.v1";

/// Builds and pushes images, and returns the manifest of each by its complete name. Nothing is pushed unless all builds
/// succeed, so that a later apply does not roll out half of a release. No tag moves, because the release does that.
pub async fn build_and_push(
    client: &Client,
    namespace: &str,
    builds: &[ComposeBuild],
    chosen: Option<ImageEngine>,
) -> CliResult<BTreeMap<String, String>> {
    let Some(first) = builds.first() else { return Ok(BTreeMap::new()) };
    let (push, builder) =
        future::join(ImagePush::begin(client, namespace, &first.image, None), ImageBuilder::find(chosen)).await;
    let mut push = push?;
    let mut builder = builder?;

    push.skip_known_layers()?;
    let node_architecture = push.staging.store.platform.architecture.clone();

    let mut built = Vec::new();
    for alike in group_alike(builds) {
        let architecture = alike[0].architecture.as_ref().unwrap_or(&node_architecture);
        push.staging.set_architecture(architecture);
        built.push((builder.build(&alike, &push.staging).await?, architecture, alike));
    }

    let mut manifests = BTreeMap::new();
    for (result, architecture, alike) in &built {
        push.staging.set_architecture(architecture);
        let image = stage(&mut push, builder.engine, result, &alike[0].image).await?;
        let store = push.staging.store.clone();
        let manifest = image.manifest.to_string();

        for build in alike {
            let name: Reference = build.image.parse().context(&build.image)?;
            let pin = pushed_images::pinned(&build.image, &manifest);
            push.send(&store, &image, &name, &pin.unwrap_or_else(|| name.to_string())).await?;
            manifests.extend(pushed_images::complete_name(&name.to_string()).map(|name| (name, manifest.clone())));
        }
    }
    Ok(manifests)
}

/// Groups the builds that differ only in the name of their image.
fn group_alike(builds: &[ComposeBuild]) -> Vec<Vec<&ComposeBuild>> {
    let mut groups: Vec<Vec<&ComposeBuild>> = Vec::new();
    for build in builds {
        let is_alike = |other: &ComposeBuild| {
            other.arguments == build.arguments && other.input == build.input && other.architecture == build.architecture
        };
        match groups.iter_mut().find(|group| is_alike(group[0])) {
            Some(group) => group.push(build),
            None => groups.push(vec![build]),
        }
    }
    groups
}

/// Brings a built image into the staging directory, unless the build has done so.
async fn stage(
    push: &mut ImagePush<'_>,
    engine: ImageEngine,
    built: &BuiltImage,
    name: &str,
) -> CliResult<StoredImage> {
    let reference: Reference = name.parse().context(name)?;
    push.refresh(&reference).await?;

    match built.exported.as_ref().filter(|exported| push.staging.unread_layers(exported).is_empty()) {
        Some(exported) => push.staging.with_layers_of_cluster(exported).context(name),
        None => push.export(engine, &built.reference, &reference).await?.map_err(CliError::new),
    }
}

struct ImageBuilder {
    engine: ImageEngine,
    /// Whether `docker build` is buildx.
    is_buildx: bool,
    /// Whether a build also writes its layers into the staging directory. That works wherever the engine runs.
    exports_layers: bool,
}

struct BuiltImage {
    /// Identifies the result in the engine. The image's own tag may mean another build of this machine a moment later.
    reference: String,
    exported: Option<StoredImage>,
    /// Docker cannot always save the ID that it reports, so its `reference` is a unique tag.
    _tag: Option<TemporaryTag>,
}

impl ImageBuilder {
    /// Returns the chosen engine, or the first that responds. Docker's client is often installed without an engine.
    async fn find(chosen: Option<ImageEngine>) -> CliResult<ImageBuilder> {
        let mut reasons = Vec::new();
        for &engine in ImageEngine::value_variants().iter().filter(|it| chosen.is_none_or(|chosen| chosen == **it)) {
            let help = async {
                match engine {
                    ImageEngine::Docker => engine.try_run(&["build", "--help"]).await,
                    _ => None,
                }
            };
            let (info, help) = future::join(engine.output(&["info"]), help).await;
            let mentions = |output: &[u8], text: &str| String::from_utf8_lossy(output).contains(text);

            match info {
                Ok(info) if info.status.success() || chosen.is_some() => {
                    let is_buildx = help.is_some_and(|help| mentions(&help, "--load"));
                    let exports_layers = is_buildx && mentions(&info.stdout, CONTAINERD_STORE);
                    return Ok(ImageBuilder { engine, is_buildx, exports_layers });
                }
                Ok(info) => reasons.push(format!(
                    "{} info: {}",
                    engine.program(),
                    String::from_utf8_lossy(&info.stderr).lines().next().unwrap_or("failed")
                )),
                Err(error) => reasons.push(engine.explain(&error)),
            }
        }

        Err(CliError::new(format!("no program can build images here:\n  {}", reasons.join("\n  ")))
            .hint("install Docker, Podman or Buildah; or build elsewhere, and use `copepod image push`"))
    }

    /// Builds one image, and gives it the names of all these builds.
    async fn build(&mut self, alike: &[&ComposeBuild], staging: &ImageStaging) -> CliResult<BuiltImage> {
        let program = self.engine.program();
        let names = alike.iter().map(|build| build.image.as_str()).collect::<Vec<_>>().join(", ");
        eprintln!("building {names} with {program}");
        if cfg!(windows) {
            warn_of_line_ends(alike[0]);
        }

        let id_file = staging.store.dir().join("id");
        let tag = unique_name("copepod-build:build-").context("a temporary tag")?;
        let tag = (self.engine == ImageEngine::Docker).then(|| staging.temporary_tag(tag)).transpose()?;
        let _ = fs::remove_file(staging.index_path());

        let mut status = self.run(alike, staging, tag.as_ref(), &id_file).await?;
        if !status.success() && self.exports_layers && !can_export_layers(staging).await? {
            eprintln!("building {names} again, because this builder cannot export layers directly");
            self.exports_layers = false;
            status = self.run(alike, staging, tag.as_ref(), &id_file).await?;
        }
        if !status.success() {
            let message = format!("{program} failed to build {names} ({status}); nothing was pushed or applied");
            return Err(CliError::new(message));
        }

        let reference = match &tag {
            Some(tag) => tag.0.clone(),
            None => {
                let id =
                    fs::read_to_string(&id_file).context(format_args!("{program} did not write the image's ID"))?;
                format!("sha256:{}", id.trim().trim_start_matches("sha256:"))
            }
        };
        Ok(BuiltImage { reference, exported: staging.built_image().ok(), _tag: tag })
    }

    async fn run(
        &self,
        alike: &[&ComposeBuild],
        staging: &ImageStaging,
        tag: Option<&TemporaryTag>,
        id_file: &Path,
    ) -> CliResult<ExitStatus> {
        let mut command = Command::new(self.engine.program());
        command.arg("build").args(alike.iter().map(|build| format!("--tag={}", build.image)));
        command.arg(format!("--platform=linux/{}", staging.store.platform.architecture));

        if let Some(TemporaryTag(tag)) = tag {
            command.arg(format!("--tag={tag}"));
        } else {
            command.arg("--iidfile").arg(id_file);
            // Their default format drops the Dockerfile's `HEALTHCHECK`.
            command.env("BUILDAH_FORMAT", "docker");
        }

        if self.exports_layers {
            // The first is what `--load` means. The index of the layout names the result of the last output.
            command.args(["--output=type=docker", &layout_output(staging)]);
        } else if self.is_buildx {
            // A builder in a container otherwise keeps the result in its own cache.
            command.arg("--load");
        } else if self.engine == ImageEngine::Buildah {
            // With its cache, the same sources give the same digest, and so no rollout. The others have it on by default.
            command.arg("--layers");
        }

        command.args(&alike[0].arguments).stdout(io::stderr());
        run_with_input(command, alike[0].input.clone().unwrap_or_default()).await
    }
}

/// Returns the flag that writes a build's layers into the staging directory. Its value is a line of CSV.
fn layout_output(staging: &ImageStaging) -> String {
    let directory = staging.store.dir().display().to_string().replace('"', "\"\"");
    format!("--output=type=oci,tar=false,\"dest={directory}\"")
}

/// Builds an empty image, to find out whether a build has failed because of its outputs. BuildKit before 0.13 supports
/// only one, and a confined Docker may not write to the cache directory.
async fn can_export_layers(staging: &ImageStaging) -> CliResult<bool> {
    let mut command = Command::new("docker");
    command.args(["build", "--output=type=tar,dest=-", &layout_output(staging), "-"]);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    Ok(run_with_input(command, "FROM scratch\nLABEL empty=true\n".to_owned()).await?.success())
}

async fn run_with_input(mut command: Command, input: String) -> CliResult<ExitStatus> {
    let program = command.get_program().display().to_string();
    let mut child = command.stdin(Stdio::piped()).spawn().context(&program)?;

    let wait = detached(move || {
        // A builder that does not read it has failed, and says why.
        let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
        child.wait()
    });
    wait.await?.context(program)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_differ_only_in_their_image_share_a_build() {
        let build = |image: &str, context: &str, input: Option<&str>, architecture: Option<&str>| ComposeBuild {
            image: image.to_owned(),
            arguments: vec![context.to_owned()],
            input: input.map(str::to_owned),
            architecture: architecture.map(str::to_owned),
        };
        let builds = [
            build("web", ".", None, None),
            build("proxy", "proxy", None, None),
            build("worker", ".", None, None),
            build("inline", ".", Some("FROM scratch"), None),
            build("arm", ".", None, Some("arm64")),
        ];

        let names = |group: Vec<&ComposeBuild>| group.iter().map(|it| it.image.as_str()).collect::<Vec<_>>().join(" ");
        let groups: Vec<String> = group_alike(&builds).into_iter().map(names).collect();
        assert_eq!(groups, ["web worker", "proxy", "inline", "arm"]);
    }
}
