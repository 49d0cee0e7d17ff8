//! Runs the commands of Docker, Podman and Buildah that export an image.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufReader},
    process::{Command, Output, Stdio},
    time::Duration,
};

use clap::ValueEnum;
use copepod_oci::{BlobStore, Digest, StoredImage};
use futures::future;
use serde::Deserialize;
use tokio::time::timeout;
use tracing::debug;

use super::{
    detached,
    loopback_registry::{ExpectedPush, LoopbackRegistry},
    pieces::BlobPiece,
    staging::ImageStaging,
};
use crate::error::{CliError, CliResult, ErrorContext};

/// How long an engine has to reach the loopback address. One that cannot usually fails at once.
const REACH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ImageEngine {
    Docker,
    Podman,
    Buildah,
}

/// The error says why an engine has no such image.
pub type EngineLookup = Result<StoredImage, String>;

/// A part of the output of `docker image inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedImage {
    id: Digest,
    repo_tags: Option<Vec<String>>,
    #[serde(rename = "RootFS", default)]
    root_fs: InspectedLayers,
    /// Only the containerd store has it, and only from API 1.48, where `push` and `save` both have `--platform`.
    descriptor: Option<serde::de::IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedLayers {
    #[serde(default)]
    layers: BTreeSet<Digest>,
}

/// An image in an engine, as `image inspect` of Docker and Podman describes it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineImage {
    /// Its names in the registries that it was pulled from or pushed to.
    pub repo_digests: Option<Vec<String>>,
    pub architecture: String,
    #[serde(rename = "RootFS")]
    pub root_fs: EngineLayers,
}

#[derive(Clone, Debug, Default, Deserialize)]
pub struct EngineLayers {
    /// The uncompressed digests, from the lowest layer to the uppermost.
    #[serde(rename = "Layers", alias = "diff_ids", default)]
    pub diff_ids: Vec<String>,
}

/// A part of the output of `buildah inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BuildahImage {
    from_image: String,
    from_image_digest: String,
    #[serde(rename = "OCIv1")]
    configuration: BuildahConfiguration,
}

#[derive(Deserialize)]
struct BuildahConfiguration {
    architecture: String,
    rootfs: EngineLayers,
}

impl ImageEngine {
    pub fn program(self) -> &'static str {
        match self {
            ImageEngine::Docker => "docker",
            ImageEngine::Podman => "podman",
            ImageEngine::Buildah => "buildah",
        }
    }

    /// Runs a command of this engine, and kills it if the future is dropped.
    pub async fn output(self, arguments: &[&str]) -> io::Result<Output> {
        let mut command = tokio::process::Command::new(self.program());
        command.args(arguments).stdin(Stdio::null()).kill_on_drop(true).output().await
    }

    /// Returns the standard output of a command, if the command succeeds.
    pub async fn try_run(self, arguments: &[&str]) -> Option<Vec<u8>> {
        let output = self.output(arguments).await.ok()?;
        if !output.status.success() {
            debug!(engine = self.program(), ?arguments, stderr = %String::from_utf8_lossy(&output.stderr), "a command failed");
            return None;
        }
        Some(output.stdout)
    }

    /// Has the engine push the layers that the cluster is missing into `staging`. Returns `None` if that does not work,
    /// usually because the engine runs on another machine or in another network namespace.
    pub async fn push_into(
        self,
        staging: &ImageStaging,
        image: &str,
        forward: impl Fn(BlobPiece) + Send + 'static,
    ) -> CliResult<Option<StoredImage>> {
        let Ok(registry) = LoopbackRegistry::open(staging.store.clone(), forward).await else { return Ok(None) };

        let (is_reachable, inspected) = future::join(self.can_reach(&registry), self.inspect(image)).await;
        if !is_reachable {
            debug!(engine = self.program(), "the engine cannot reach the loopback address");
            return Ok(None);
        }

        let mut expected = ExpectedPush::default();
        let platform = platform_flag(inspected.as_ref(), staging);
        let mut _tag = None;
        if self == ImageEngine::Docker {
            // Docker would delete an image whose only tag is the temporary one.
            let inspected = inspected.filter(|it| it.repo_tags.iter().flatten().next().is_some());
            let Some(inspected) = inspected else { return Ok(None) };

            _tag = Some(staging.temporary_tag(registry.image.clone())?);
            if self.try_run(&["tag", &inspected.id.to_string(), &registry.image]).await.is_none() {
                return Ok(None);
            }

            expected.n_in_cluster = inspected.root_fs.layers.iter().filter(|it| staging.is_in_cluster(it)).count();
            if expected.n_in_cluster > 0 && inspected.descriptor.is_none() {
                // In the classic store, the ID is the digest of the configuration.
                expected.only = Some(BTreeSet::from([inspected.id]));
            }
        }

        let n_in_cluster = expected.n_in_cluster;
        let platform = platform.as_deref();
        let Some(root) = self.push_once(&registry, image, platform, expected).await? else { return Ok(None) };
        let exported = staging.exported_image(&root, image).map_err(|error| CliError::new(error.to_string()))?;

        let unread = staging.unread_layers(&exported);
        if unread.is_empty() {
            return Ok(Some(exported));
        }

        // The engine has skipped layers that turn out to be needed.
        let expected = ExpectedPush { only: Some(unread.into_iter().collect()), n_in_cluster };
        let Some(root) = self.push_once(&registry, image, platform, expected).await? else { return Ok(None) };
        Ok(staging.exported_image(&root, image).ok().filter(|exported| staging.unread_layers(exported).is_empty()))
    }

    /// A remote engine must not try a push, because somebody else may listen on that port of its machine.
    async fn can_reach(self, registry: &LoopbackRegistry) -> bool {
        match self {
            ImageEngine::Docker => {
                // The registry serves nothing, so the pull fails in any case.
                let _ = timeout(REACH_TIMEOUT, self.output(&["pull", "--quiet", &registry.image])).await;
                registry.was_reached()
            }
            ImageEngine::Podman => {
                let is_remote = self.try_run(&["info", "--format={{.Host.ServiceIsRemote}}"]).await;
                is_remote.is_some_and(|text| text.trim_ascii() == b"false")
            }
            ImageEngine::Buildah => true,
        }
    }

    /// Returns whether this engine is Docker, and has an image of this name.
    pub async fn has_docker_image(self, image: &str) -> bool {
        self.inspect(image).await.is_some()
    }

    /// Returns `None` unless the engine has this image for this architecture.
    pub async fn describe(self, image: &str, architecture: &str) -> Option<EngineImage> {
        let described = if self == ImageEngine::Buildah {
            let output = self.try_run(&["inspect", "--type=image", "--", image]).await?;
            let BuildahImage { from_image, from_image_digest, configuration } = serde_json::from_slice(&output).ok()?;
            let name = from_image.split('@').next().unwrap_or_default();
            EngineImage {
                repo_digests: Some(vec![format!("{name}@{from_image_digest}")]),
                architecture: configuration.architecture,
                root_fs: configuration.rootfs,
            }
        } else {
            let output = self.try_run(&["image", "inspect", "--", image]).await?;
            serde_json::from_slice::<Vec<EngineImage>>(&output).ok()?.pop()?
        };
        (described.architecture == architecture).then_some(described)
    }

    /// Only Docker's images are inspected. The other engines ask for each layer by its uncompressed digest.
    async fn inspect(self, image: &str) -> Option<InspectedImage> {
        if self != ImageEngine::Docker {
            return None;
        }
        serde_json::from_slice(&self.try_run(&["image", "inspect", "--format={{json .}}", image]).await?).ok()
    }

    /// Returns the manifest or index that the engine has pushed.
    async fn push_once(
        self,
        registry: &LoopbackRegistry,
        image: &str,
        platform: Option<&str>,
        expected: ExpectedPush,
    ) -> CliResult<Option<Digest>> {
        let destination = format!("docker://{}", registry.image);
        let arguments: Vec<&str> = match self {
            ImageEngine::Docker => {
                ["push", "--quiet"].into_iter().chain(platform).chain([registry.image.as_str()]).collect()
            }
            // Other formats, which the user may have configured, drop the image's `HEALTHCHECK`.
            _ => vec![
                "push",
                "--quiet",
                "--tls-verify=false",
                "--format=v2s2",
                "--compression-format=gzip",
                image,
                &destination,
            ],
        };

        registry.expect(expected);
        let has_succeeded = self.try_run(&arguments).await.is_some();

        let root = registry.received().context(format_args!("failed to read {image} from {}", self.program()))?;
        Ok(root.filter(|_| has_succeeded))
    }

    /// Has the engine write the complete image to a pipe, and keeps the layers that the cluster is missing. The outer
    /// error is a fault of the image.
    pub async fn save_into(self, staging: &ImageStaging, image: &str) -> CliResult<EngineLookup> {
        let platform = platform_flag(self.inspect(image).await.as_ref(), staging);
        let store = staging.store.clone();
        let image = image.to_owned();

        detached(move || match self.save(&store, &image, platform.as_deref())? {
            // If the image has only another platform, an export without the flag shows which one.
            Err(reason) if platform.is_some() => Ok(self.save(&store, &image, None)?.or(Err(reason))),
            found => Ok(found),
        })
        .await?
    }

    fn save(self, store: &BlobStore, image: &str, platform: Option<&str>) -> CliResult<EngineLookup> {
        let program = self.program();
        let stderr_path = store.dir().join("stderr");
        let errors = fs::File::create(&stderr_path).context(stderr_path.display())?;

        let mut command = Command::new(program);
        match self {
            ImageEngine::Buildah => command.args(["push", "--quiet", image, "docker-archive:/dev/stdout"]),
            _ => command.arg("save").args(platform).arg(image),
        };
        let mut child = match command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors).spawn() {
            Ok(child) => child,
            Err(error) => return Ok(Err(self.explain(&error))),
        };
        let Some(output) = child.stdout.take() else {
            return Ok(Err(format!("failed to read the output of {program}")));
        };

        let mut output = BufReader::with_capacity(128 << 10, output);
        let imported = store.import_from(&mut output, &format!("{program}'s {image}"), Some("saved"));
        // The program fails if nobody reads its last bytes.
        let _ = io::copy(&mut output, &mut io::sink());

        let status = child.wait().context(program)?;
        if !status.success() {
            let stderr = fs::read_to_string(&stderr_path).unwrap_or_default();
            return Ok(Err(format!("{program} save ({status}): {}", stderr.trim())));
        }

        let saved = imported.map_err(|error| CliError::new(error.to_string()))?.pop();
        Ok(saved.map(|(_, image)| image).ok_or_else(|| format!("{program} has saved no image")))
    }

    /// Describes the failure to start this engine's program.
    pub fn explain(self, error: &io::Error) -> String {
        match error.kind() {
            io::ErrorKind::NotFound => format!("{} is not installed", self.program()),
            _ => format!("{}: {error}", self.program()),
        }
    }
}

/// Returns the flag that exports an image for the cluster. Without it, Docker's containerd store exports the engine's own
/// platform, or fails if it has only another. The other stores have one platform for each name.
fn platform_flag(inspected: Option<&InspectedImage>, staging: &ImageStaging) -> Option<String> {
    let has_platforms = inspected.is_some_and(|image| image.descriptor.is_some());
    has_platforms.then(|| format!("--platform=linux/{}", staging.store.platform.architecture))
}
