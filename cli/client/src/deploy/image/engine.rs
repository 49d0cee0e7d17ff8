//! Runs the commands of Docker, Podman and Buildah that export an image.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufReader},
    pin::pin,
    process::{Command, Output, Stdio},
    time::Duration,
};

use clap::ValueEnum;
use copepod_oci::{BlobStore, Digest, StoredImage};
use serde::Deserialize;
use tokio::time::timeout;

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

/// A tag in Docker that is removed when it is dropped.
pub struct TemporaryTag(pub String);

impl Drop for TemporaryTag {
    fn drop(&mut self) {
        // The image keeps its other tags. After a failed build there is nothing to remove.
        let _ = Command::new("docker").args(["rmi", "--no-prune", &self.0]).output();
    }
}

/// A part of the output of `docker image inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedImage {
    id: Digest,
    repo_tags: Option<Vec<String>>,
    #[serde(rename = "RootFS")]
    root_fs: InspectedLayers,
    /// Only the containerd store has it.
    descriptor: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedLayers {
    #[serde(default)]
    layers: BTreeSet<Digest>,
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
        self.output(arguments).await.ok().filter(|output| output.status.success()).map(|output| output.stdout)
    }

    /// Has the engine push the layers that the cluster is missing into `staging`. Returns `None` if that does not work,
    /// usually because the engine runs on another machine or in another network namespace.
    pub async fn push_into(
        self,
        staging: &ImageStaging,
        image: &str,
        pass_on: impl Fn(BlobPiece) + Send + 'static,
    ) -> CliResult<Option<StoredImage>> {
        let Ok(registry) = LoopbackRegistry::open(staging.store.clone(), pass_on).await else { return Ok(None) };

        let mut expected = ExpectedPush::default();
        let mut _tag = None;
        if self == ImageEngine::Docker {
            // Docker would delete an image whose only tag is the temporary one.
            let inspected = self.inspect(image).await.filter(|it| it.repo_tags.iter().flatten().next().is_some());
            let Some(inspected) = inspected else { return Ok(None) };

            _tag = Some(TemporaryTag(registry.image.clone()));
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
        let Some(root) = self.push_once(&registry, image, expected).await? else { return Ok(None) };
        let exported = staging.exported_image(&root, image).map_err(|error| CliError::new(error.to_string()))?;

        let unread = staging.unread_layers(&exported);
        if unread.is_empty() {
            return Ok(Some(exported));
        }

        // The engine has skipped layers that turn out to be needed.
        let expected = ExpectedPush { only: Some(unread.into_iter().collect()), n_in_cluster };
        let Some(root) = self.push_once(&registry, image, expected).await? else { return Ok(None) };
        Ok(staging.exported_image(&root, image).ok().filter(|exported| staging.unread_layers(exported).is_empty()))
    }

    async fn inspect(self, image: &str) -> Option<InspectedImage> {
        serde_json::from_slice(&self.try_run(&["image", "inspect", "--format={{json .}}", image]).await?).ok()
    }

    /// Returns the manifest or index that the engine has pushed.
    async fn push_once(
        self,
        registry: &LoopbackRegistry,
        image: &str,
        expected: ExpectedPush,
    ) -> CliResult<Option<Digest>> {
        let destination = format!("docker://{}", registry.image);
        let arguments = match self {
            ImageEngine::Docker => vec!["push", "--quiet", &registry.image],
            _ => vec!["push", "--quiet", "--tls-verify=false", image, &destination],
        };

        registry.expect(expected);
        let mut push = pin!(self.try_run(&arguments));
        let has_succeeded = match timeout(REACH_TIMEOUT, &mut push).await {
            Ok(output) => output.is_some(),
            Err(_) => registry.was_reached() && push.await.is_some(),
        };

        let root = registry.received().context(format_args!("failed to read {image} from {}", self.program()))?;
        Ok(root.filter(|_| has_succeeded))
    }

    /// Has the engine write the complete image to a pipe, and keeps the layers that the cluster is missing. The outer
    /// error is a fault of the image.
    pub async fn save_into(self, staging: &ImageStaging, image: &str) -> CliResult<EngineLookup> {
        let (store, image) = (staging.store.clone(), image.to_owned());
        detached(move || self.save(&store, &image)).await?
    }

    fn save(self, store: &BlobStore, image: &str) -> CliResult<EngineLookup> {
        let program = self.program();
        let complaints = store.dir().join("complaints");
        let errors = fs::File::create(&complaints).context(complaints.display())?;

        let mut command = Command::new(program);
        match self {
            ImageEngine::Buildah => command.args(["push", "--quiet", image, "docker-archive:/dev/stdout"]),
            _ => command.args(["save", image]),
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
            let said = fs::read_to_string(&complaints).unwrap_or_default();
            return Ok(Err(format!("{program} save ({status}): {}", said.trim())));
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
