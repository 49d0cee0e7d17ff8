//! Images from the store of this machine, which other agents and the command line may share.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use copepod_images::{EnsureError, ImageError, Puller, Reference, Snapshotter, Store, StoredImage};

use crate::{
    AgentConfig, AgentError,
    backends::interfaces::{
        BackendError, ContainerImageConfig, ContainerPullPolicy, ImageBackend, ImageFsSpace, ImageGcPolicy,
        ImageGcResult, ImageSummary, PodPullCredential, PodUserNamespace, PullError, PullProgressCallback,
    },
    images::pull_credentials::{self, NodeRegistryLogins},
    pods::etc_files,
};

pub struct EmbeddedImageBackend {
    store: Store,
    /// The modification time of the names at the last listing.
    listed: Mutex<Option<SystemTime>>,
    puller: Puller,
    containers: Arc<Snapshotter>,
    /// The directory with the mount points that every container needs, as the lowest layer.
    below: PathBuf,
}

impl EmbeddedImageBackend {
    /// The root file systems of containers are mounted below the agent's data directory.
    pub fn open(config: &AgentConfig) -> Result<EmbeddedImageBackend, AgentError> {
        let room = |reason: String| AgentError::Room { room: "image store", reason };
        let below = config.data_dir.join("mountpoints");
        etc_files::make_mount_points(&below).map_err(|error| room(format!("{}: {error}", below.display())))?;
        let logins = NodeRegistryLogins::new(&config.registries).map_err(room)?;
        let open = || {
            let store = Store::open(&config.images_dir)?;
            let containers = Snapshotter::new(store.clone(), config.data_dir.join("containers"))?;
            containers.clean()?;
            let puller = Puller::new(store.clone(), &config.mirrors, &config.registries, logins.to_ask())?;
            Ok(EmbeddedImageBackend { store, listed: Mutex::default(), puller, containers: containers.into(), below })
        };
        open().map_err(|error: ImageError| room(error.to_string()))
    }
}

#[tonic::async_trait]
impl ImageBackend for EmbeddedImageBackend {
    async fn ensure(
        &self,
        reference: &str,
        policy: ContainerPullPolicy,
        credentials: &[PodPullCredential],
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError> {
        let name: Reference =
            reference.parse().map_err(|error: ImageError| PullError::InvalidName(error.to_string()))?;
        let policy = match policy {
            ContainerPullPolicy::Always => copepod_images::RegistryPullPolicy::Always,
            ContainerPullPolicy::IfNotPresent => copepod_images::RegistryPullPolicy::IfNotPresent,
            ContainerPullPolicy::Never => copepod_images::RegistryPullPolicy::Never,
        };
        let logins = pull_credentials::for_images(credentials);
        let ensured = self.puller.ensure_with_progress(reference, policy, &logins, tell).await;
        let image = ensured.map_err(|error| match error {
            EnsureError::InvalidName(reason) => PullError::InvalidName(reason),
            EnsureError::NeverPull(reason) => PullError::NeverPull(reason),
            EnsureError::Failed(reason) => PullError::Failed(reason),
        })?;
        Ok(ContainerImageConfig::of(image, &name))
    }

    async fn rootfs(&self, image: &ContainerImageConfig, container_id: &str) -> Result<PathBuf, BackendError> {
        self.mount(image, container_id, Some(self.below.clone()), None).await
    }

    async fn rootfs_of(
        &self,
        image: &ContainerImageConfig,
        container_id: &str,
        users: &PodUserNamespace,
    ) -> Result<PathBuf, BackendError> {
        let PodUserNamespace { first, namespace } = users.clone();
        let users = copepod_images::RootfsIdMapping { first, namespace };
        self.mount(image, container_id, Some(self.below.clone()), Some(users)).await
    }

    async fn volume(&self, image: &ContainerImageConfig, id: &str) -> Result<PathBuf, BackendError> {
        self.mount(image, id, None, None).await
    }

    async fn release(&self, container_id: &str) -> Result<(), BackendError> {
        let (containers, container_id) = (self.containers.clone(), container_id.to_owned());
        blocking(move || containers.release(&container_id)).await
    }

    async fn collect(&self, retention: ImageGcPolicy, disk: ImageFsSpace) -> Result<ImageGcResult, BackendError> {
        let store = self.store.clone();
        blocking(move || store.collect_unused(&retention, disk)).await
    }

    async fn list(&self) -> Result<Option<Vec<ImageSummary>>, BackendError> {
        let changed = self.store.names_changed_at().map_err(failure)?;
        let last = || self.listed.lock().unwrap_or_else(PoisonError::into_inner);
        if *last() == Some(changed) {
            return Ok(None);
        }
        let store = self.store.clone();
        let images = blocking(move || store.list()).await?;
        *last() = Some(changed);
        Ok(Some(images))
    }
}

impl ContainerImageConfig {
    pub(crate) fn of(image: StoredImage, name: &Reference) -> ContainerImageConfig {
        ContainerImageConfig {
            id: image.repo_digest(name).to_string(),
            manifest: image.manifest.to_string(),
            entrypoint: image.config.entrypoint,
            command: image.config.cmd,
            env: image.config.env,
            working_dir: image.config.working_dir,
            user: image.config.user,
            stop_signal: image.config.stop_signal,
        }
    }
}

impl EmbeddedImageBackend {
    async fn mount(
        &self,
        image: &ContainerImageConfig,
        id: &str,
        below: Option<PathBuf>,
        users: Option<copepod_images::RootfsIdMapping>,
    ) -> Result<PathBuf, BackendError> {
        let manifest = image.manifest.parse().map_err(failure)?;
        let (containers, id) = (self.containers.clone(), id.to_owned());
        blocking(move || containers.rootfs_of(&manifest, &id, below.as_deref(), users.as_ref())).await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, BackendError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done.map_err(failure),
        Err(error) => Err(BackendError(format!("work on images ended early: {error}"))),
    }
}

fn failure(error: ImageError) -> BackendError {
    BackendError(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use copepod_images::{BuildContent, BuildSpec, ImageRunConfig};

    use super::*;

    #[tokio::test]
    async fn an_image_of_the_machines_store_becomes_a_root() {
        let dir = tempfile::tempdir().unwrap();
        let config = AgentConfig::in_directory("n1", dir.path().into());
        let images = EmbeddedImageBackend::open(&config).unwrap();
        let missing = images.ensure("app:1", ContainerPullPolicy::Never, &[], &|_| ()).await;
        assert!(matches!(missing, Err(PullError::NeverPull(_))));

        // As the command line does it while the agent runs.
        fs::write(dir.path().join("app"), "program").unwrap();
        let built = Store::open(&config.images_dir).unwrap().build(&BuildSpec {
            reference: "app:1".into(),
            contents: vec![BuildContent { source: dir.path().join("app"), target: "/bin/app".into() }],
            config: ImageRunConfig { cmd: vec!["/bin/app".into()], ..ImageRunConfig::default() },
            ..BuildSpec::default()
        });
        let image = images.ensure("app:1", ContainerPullPolicy::IfNotPresent, &[], &|_| ()).await.unwrap();
        let root = images.rootfs(&image, "c1").await.unwrap();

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
