//! Images from the store of this machine, which other agents and the command line may share.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use copepod_api::{compose::lifecycle::ImageMetadata, pod::obstacles::PullFailureKind, pulled_images::StoredTag};
use copepod_base::{lock, task};
use copepod_host::MemoryOverflow;
use copepod_images::{
    Digest, ImageError, LayerDamage, LayerVerifier, Puller, Reference, Registries, Snapshotter, Store,
};
use copepod_interfaces::{
    AgentError, BackendError, ContainerImageConfig, ContainerPullPolicy, ImageBackend, ImageGcRequest, ImageGcResult,
    ImageSummary, PodUserNamespace, PullError, PullProgressCallback, PulledLayerConsumer, RegistryAuthConfig,
};

use crate::node_credentials::NodeRegistryLogins;

/// After a reboot, pods have the disk to themselves for this long.
const VERIFY_AFTER_REBOOT: Duration = Duration::from_secs(60);

const CONTAINERS: &str = "containers";

pub struct EmbeddedImageBackend {
    store: Store,
    /// The modification time of the names at the last listing.
    listed: Mutex<Option<SystemTime>>,
    puller: Puller,
    containers: Arc<ContainerRoots>,
    /// The directory with the mount points that every container needs, as the lowest layer.
    below: PathBuf,
    /// Verifies one image at a time.
    verifier: Arc<tokio::sync::Mutex<LayerVerifier>>,
    /// The manifests of the images that were mounted when the machine went down.
    used_before_reboot: BTreeSet<Digest>,
}

impl EmbeddedImageBackend {
    /// The root file systems of containers are mounted below the agent's data directory.
    pub fn open(
        data_dir: &Path,
        memory_dir: &Path,
        images_dir: &Path,
        mirrors: &[(String, String)],
        registries: &Registries,
    ) -> Result<EmbeddedImageBackend, AgentError> {
        let room = |reason: String| AgentError::Room { room: "image store", reason };
        let below = data_dir.join("mountpoints");
        make_mount_points(&below).map_err(|error| room(format!("{}: {error}", below.display())))?;
        let logins = NodeRegistryLogins::new(registries).map_err(room)?;
        let open = || {
            let store = Store::open(images_dir)?;
            let on_disk = Snapshotter::new(store.clone(), data_dir.join(CONTAINERS))?;
            let used_before_reboot = on_disk.clean()?;
            let overflow = MemoryOverflow::new(data_dir, memory_dir);
            let containers = ContainerRoots { store: store.clone(), on_disk, overflow };
            let puller = Puller::new(store.clone(), mirrors, registries, logins.to_ask())?;
            Ok(EmbeddedImageBackend {
                verifier: Arc::new(LayerVerifier::new(store.clone()).into()),
                store,
                listed: Mutex::default(),
                puller,
                containers: containers.into(),
                below,
                used_before_reboot,
            })
        };
        open().map_err(|error: ImageError| room(error.to_string()))
    }
}

#[tonic::async_trait]
impl ImageBackend for EmbeddedImageBackend {
    async fn ensure(
        &self,
        namespace: &str,
        reference: &str,
        policy: ContainerPullPolicy,
        credentials: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError> {
        let name: Reference =
            reference.parse().map_err(|error: ImageError| PullError::new(PullFailureKind::InvalidName, error))?;
        let image = self.puller.ensure_with_progress(namespace, reference, policy, credentials, tell).await?;
        Ok(copepod_images::container_config(image, &name))
    }

    async fn metadata(&self, reference: &str, credentials: &[RegistryAuthConfig]) -> Result<ImageMetadata, PullError> {
        self.puller.metadata(reference, credentials).await
    }

    async fn resolve(&self, reference: &str, credentials: &[RegistryAuthConfig]) -> Result<String, PullError> {
        self.puller.resolve(reference, credentials).await
    }

    async fn pull_layers(
        &self,
        namespace: &str,
        reference: &str,
        credentials: &[RegistryAuthConfig],
        consumer: Arc<dyn PulledLayerConsumer>,
    ) -> Result<(), PullError> {
        self.puller.pull_layers(namespace, reference, credentials, consumer).await
    }

    async fn find(&self, reference: &str, credentials: &[RegistryAuthConfig]) -> Result<Option<StoredTag>, PullError> {
        self.puller.find(reference, credentials).await
    }

    async fn rootfs(
        &self,
        image: &ContainerImageConfig,
        id: &str,
        users: Option<PodUserNamespace>,
    ) -> Result<PathBuf, BackendError> {
        let users =
            users.map(|PodUserNamespace { first, namespace }| copepod_images::RootfsIdMapping { first, namespace });
        self.mount(image, id, Some(self.below.clone()), users).await
    }

    async fn volume(&self, image: &ContainerImageConfig, id: &str) -> Result<PathBuf, BackendError> {
        self.mount(image, id, None, None).await
    }

    async fn release(&self, container_id: &str) -> Result<(), BackendError> {
        let (containers, container_id) = (self.containers.clone(), container_id.to_owned());
        blocking(move || containers.release(&container_id)).await
    }

    async fn verify(&self, image: &ContainerImageConfig) -> Result<Vec<LayerDamage>, BackendError> {
        self.verify_manifest(image.manifest.parse().map_err(failure)?).await
    }

    async fn verify_after_reboot(&self) {
        if self.used_before_reboot.is_empty() {
            return;
        }
        tokio::time::sleep(VERIFY_AFTER_REBOOT).await;
        let verifier = self.verifier.clone().lock_owned().await;
        if let Err(error) = blocking(move || verifier.remove_replaced()).await {
            tracing::warn!(%error, "failed to remove a damaged image layer that was replaced");
        }
        for manifest in &self.used_before_reboot {
            // The outcome is in the log.
            let _ = self.verify_manifest(manifest.clone()).await;
        }
    }

    async fn collect(&self, request: ImageGcRequest) -> Result<ImageGcResult, BackendError> {
        let store = self.store.clone();
        blocking(move || store.collect_unused(&request)).await
    }

    async fn unused_bytes(&self) -> Result<u64, BackendError> {
        let store = self.store.clone();
        blocking(move || store.unused_bytes()).await
    }

    async fn list(&self) -> Result<Option<Vec<ImageSummary>>, BackendError> {
        let changed = self.store.names_changed_at().map_err(failure)?;
        let last = || lock(&self.listed);
        if *last() == Some(changed) {
            return Ok(None);
        }
        let store = self.store.clone();
        let images = blocking(move || store.list()).await?;
        *last() = Some(changed);
        Ok(Some(images))
    }
}

impl EmbeddedImageBackend {
    async fn verify_manifest(&self, manifest: Digest) -> Result<Vec<LayerDamage>, BackendError> {
        let mut verifier = self.verifier.clone().lock_owned().await;
        let image = manifest.to_string();
        let verified = blocking(move || verifier.verify(&manifest)).await;
        match &verified {
            Ok(found) => found.iter().for_each(|damage| tracing::warn!(image, "{damage}")),
            Err(error) => tracing::warn!(image, %error, "failed to verify the layers of an image"),
        }
        verified
    }

    async fn mount(
        &self,
        image: &ContainerImageConfig,
        id: &str,
        below: Option<PathBuf>,
        users: Option<copepod_images::RootfsIdMapping>,
    ) -> Result<PathBuf, BackendError> {
        let manifest = image.manifest.parse().map_err(failure)?;
        let (containers, id) = (self.containers.clone(), id.to_owned());
        blocking(move || containers.for_mounting(&id)?.rootfs_of(&manifest, &id, below.as_deref(), users.as_ref()))
            .await
    }
}

/// The root file systems of containers. One that is mounted while the disk is full has its writable layer in memory.
struct ContainerRoots {
    store: Store,
    on_disk: Snapshotter,
    overflow: MemoryOverflow,
}

impl ContainerRoots {
    /// Returns the place that has a container's root, or that is to get it.
    fn for_mounting(&self, id: &str) -> Result<Snapshotter, ImageError> {
        if self.is_in_memory(id) {
            return self.in_memory();
        }
        if self.on_disk.is_mounted(id)? || !self.overflow.prepare_if_needed().unwrap_or(false) {
            return Ok(self.on_disk.clone());
        }

        tracing::warn!(id, "the disk is full; a new container has its writable layer in memory");
        self.in_memory()
    }

    fn release(&self, id: &str) -> Result<(), ImageError> {
        if self.is_in_memory(id) {
            self.in_memory()?.release(id)?;
        }
        self.on_disk.release(id)
    }

    fn is_in_memory(&self, id: &str) -> bool {
        self.overflow.dir().join(CONTAINERS).join(id).exists()
    }

    fn in_memory(&self) -> Result<Snapshotter, ImageError> {
        Snapshotter::new(self.store.clone(), self.overflow.dir().join(CONTAINERS))
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, BackendError> {
    match task::blocking("image store", work).await {
        Ok(done) => done.map_err(failure),
        Err(error) => Err(BackendError(format!("work on images ended early: {error}"))),
    }
}

fn failure(error: ImageError) -> BackendError {
    BackendError(error.to_string())
}

/// Creates the mount points that every container needs, for images without them.
fn make_mount_points(dir: &Path) -> io::Result<()> {
    for name in ["", "dev", "etc", "proc", "sys"] {
        let path = dir.join(name);
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    let make = |name| fs::File::create(dir.join("etc").join(name))?.set_permissions(fs::Permissions::from_mode(0o644));
    ["hosts", "resolv.conf", "hostname"].into_iter().try_for_each(make)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use copepod_images::{BuildContent, BuildSpec, ImageRunConfig};

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_image_of_the_machines_store_becomes_a_root() {
        let dir = tempfile::tempdir().unwrap();
        let images_dir = dir.path().join("images");
        let images =
            EmbeddedImageBackend::open(dir.path(), dir.path(), &images_dir, &[], &Registries::default()).unwrap();
        let missing = images.ensure("default", "app:1", ContainerPullPolicy::Never, &[], &|_| ()).await;
        assert_eq!(missing.unwrap_err().kind, PullFailureKind::NeverPull);

        // As the command line does it while the agent runs.
        fs::write(dir.path().join("app"), "program").unwrap();
        let built = Store::open(&images_dir).unwrap().build(&BuildSpec {
            reference: "app:1".into(),
            contents: vec![BuildContent { source: dir.path().join("app"), target: "/bin/app".into() }],
            config: ImageRunConfig { cmd: vec!["/bin/app".into()], ..ImageRunConfig::default() },
            ..BuildSpec::default()
        });
        let image = images.ensure("default", "app:1", ContainerPullPolicy::IfNotPresent, &[], &|_| ()).await.unwrap();
        let root = images.rootfs(&image, "c1", None).await.unwrap();

        assert_eq!(
            (image.id.clone(), image.command.clone()),
            (format!("docker.io/library/app@{}", built.unwrap().manifest), vec!["/bin/app".to_owned()])
        );
        assert_eq!(fs::read_to_string(root.join("bin/app")).unwrap(), "program");
        assert!(
            root.join("proc").is_dir() && root.join("etc/hosts").is_file(),
            "what is mounted everywhere has a place"
        );
        let volume = images.volume(&image, "v.1").await.unwrap();
        assert_eq!(fs::read_dir(&volume).unwrap().count(), 1, "a volume shows the image and nothing else");
        images.release("v.1").await.unwrap();
        images.release("c1").await.unwrap();
        images.release("c1").await.unwrap();
        assert!(!root.exists());
    }
}
