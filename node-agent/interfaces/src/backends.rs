//! The interfaces between the agent and its backends: container runtime, network and image store.
//!
//! `copepod_backends` implements them for real machines, and in memory for tests and benchmarks. The runtime's
//! trait and its types are those of `copepod_runtime`.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_host::Host;
use copepod_images::{Reference, StoredImage};
use k8s_openapi::{Metadata, api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use tokio::sync::watch;

use crate::network_state::ClusterNetworkState;

pub use copepod_images::{
    EnsureError as PullError, ImageFsSpace, ImageGcPolicy, ImageGcResult, ImageSummary, LayerDamage, PullProgress,
    RegistryAuthConfig, RegistryPullPolicy as ContainerPullPolicy,
};
pub use copepod_network::NetworkCondition;

pub use copepod_runtime::{
    AppArmor, AttachedProcess, BoxedReader, BoxedWriter, Capabilities, Cgroup, ContainerSpec, ContainerState,
    DeviceFile, ExecOutput, Exit, HostPort, Mount, PodRef, Propagation, Resources, RuntimeBackend, RuntimeError,
    SandboxNetwork, SandboxSpec, SandboxState, Seccomp, Selinux, StartError, State, StdioOptions, TerminalSize, Usage,
    UserAsked, UserIds, user_namespace::PodUserNamespace,
};

/// A message for people. It does not say what the caller was doing: the caller adds that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BackendError(pub String);

impl<T: Into<String>> From<T> for BackendError {
    fn from(text: T) -> BackendError {
        BackendError(text.into())
    }
}

/// The object that an event is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InvolvedObjectRef {
    pub api_version: String,
    pub kind: String,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
    /// `kubectl describe` finds events by it.
    pub uid: String,
}

impl InvolvedObjectRef {
    /// Like the kubelet, this takes the name for the uid.
    pub fn of_node(name: &str) -> InvolvedObjectRef {
        let (api_version, kind, name, uid) = ("v1".into(), "Node".into(), name.into(), name.into());
        InvolvedObjectRef { api_version, kind, namespace: String::new(), name, uid }
    }

    pub fn of<T: Metadata<Ty = ObjectMeta>>(object: &T) -> InvolvedObjectRef {
        let ObjectMeta { namespace, name, uid, .. } = object.metadata();
        let [namespace, name, uid] = [namespace, name, uid].map(|text| text.clone().unwrap_or_default());
        InvolvedObjectRef { api_version: T::API_VERSION.into(), kind: T::KIND.into(), namespace, name, uid }
    }
}

/// A Warning event. Repetitions are counted in one Event object, and sent with exponential backoff.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectWarning {
    pub object: InvolvedObjectRef,
    pub reason: &'static str,
    pub message: String,
}

/// A pod to attach to the network.
#[derive(Clone, Debug)]
pub struct PodNetworkRequest {
    pub pod: PodRef,
    /// The labels and named ports of the pod, which policies refer to.
    pub object: Arc<Pod>,
    pub host_ports: Vec<HostPort>,
    pub hostname: String,
    /// The content of `/etc/resolv.conf` in its containers.
    pub resolv_conf: String,
}

#[tonic::async_trait]
pub trait NetworkBackend: Send + Sync + 'static {
    /// Connects a pod to the network, and returns its addresses. A repeated call returns the same ones.
    async fn attach(&self, pod: &PodNetworkRequest, netns: &Path) -> Result<Vec<IpAddr>, BackendError>;
    async fn detach(&self, pod: &PodRef) -> Result<(), BackendError>;
    /// Keeps the addresses and host ports of a pod that was attached by an earlier agent.
    async fn adopt(&self, pod: &PodNetworkRequest, addresses: &[IpAddr]) -> Result<(), BackendError>;
    /// The addresses that `attach` has returned for a pod, also to an earlier agent. Empty if they are not known.
    fn addresses(&self, _pod: &PodRef) -> Vec<IpAddr> {
        Vec::new()
    }
    /// Configures the data path. When this returns, every new connection on this node follows `cluster`: the agent then
    /// acknowledges the revision, and pods elsewhere stop because of that. After an error, the agent calls it again.
    async fn apply(&self, cluster: &ClusterNetworkState) -> Result<(), BackendError>;
    /// What is left out of the data path at present, and why. The agent records these after every `apply`.
    async fn warnings(&self) -> Vec<ObjectWarning> {
        Vec::new()
    }
    fn resolv_conf(&self, pod: &Pod) -> String;
    /// Watches and repairs the network. The agent runs this for as long as it lives, and cancels it by dropping the
    /// future.
    async fn keep(&self) {
        std::future::pending().await
    }
    /// Waits for the gateway's next `DemandReport`, as JSON; `None` if there never is one. May be cancelled without loss.
    async fn gateway_demand(&self) -> Option<String> {
        None
    }
    /// What the gateway has counted, in Prometheus' text format. Empty while there is none.
    async fn gateway_metrics(&self) -> String {
        String::new()
    }
    /// The annotation with which a node with this address joins the WireGuard mesh.
    fn mesh_annotation(&self, _address: IpAddr) -> Option<String> {
        None
    }
    /// How the pods of each other node are reached: the kubelet API's `/network/peers`.
    async fn peers(&self) -> serde_json::Value {
        serde_json::json!({"peers": []})
    }
    /// The state of the network, for a condition of the node.
    fn condition(&self) -> Option<watch::Receiver<NetworkCondition>> {
        None
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerImageConfig {
    /// The `imageID` of the status: `docker.io/library/nginx@sha256:…`, as registries know it.
    pub id: String,
    /// The digest by which the image store finds the files. Empty if the runtime stores the images.
    pub manifest: String,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    pub working_dir: String,
    /// `user`, `uid`, `user:group`, `uid:gid`; empty for root.
    pub user: String,
    /// Further groups, by their names in the image.
    pub groups: Vec<String>,
    pub stop_signal: Option<String>,
}

impl ContainerImageConfig {
    pub fn of(image: StoredImage, name: &Reference) -> ContainerImageConfig {
        ContainerImageConfig {
            id: image.repo_digest(name).to_string(),
            manifest: image.manifest.to_string(),
            entrypoint: image.config.entrypoint,
            command: image.config.cmd,
            env: image.config.env,
            working_dir: image.config.working_dir,
            user: image.config.user,
            groups: Vec::new(),
            stop_signal: image.config.stop_signal,
        }
    }
}

#[tonic::async_trait]
pub trait ImageBackend: Send + Sync + 'static {
    /// Resolves the reference, and pulls the image if it is not here. `tell` is called with the progress.
    ///
    /// A pod without the credentials that an image was pulled with must not get it, unless the registry or the node's
    /// settings allow that.
    async fn ensure(
        &self,
        reference: &str,
        policy: ContainerPullPolicy,
        credentials: &[RegistryAuthConfig],
        tell: PullProgressCallback<'_>,
    ) -> Result<ContainerImageConfig, PullError>;
    /// Mounts a root file system for a container, and returns its path. The path is empty if the runtime does that
    /// itself. In a pod with a user namespace, its `users` own the files.
    async fn rootfs(
        &self,
        image: &ContainerImageConfig,
        id: &str,
        users: Option<PodUserNamespace>,
    ) -> Result<PathBuf, BackendError>;
    /// Mounts an image for an image volume, without a writable layer.
    async fn volume(&self, image: &ContainerImageConfig, id: &str) -> Result<PathBuf, BackendError> {
        self.rootfs(image, id, None).await
    }
    async fn release(&self, container_id: &str) -> Result<(), BackendError>;
    /// Compares the files of an image with its archives, and unpacks damaged layers again. This reads the whole image,
    /// so layers that were compared a short while ago are skipped.
    async fn verify(&self, _image: &ContainerImageConfig) -> Result<Vec<LayerDamage>, BackendError> {
        Ok(Vec::new())
    }
    /// Does the same for the images that were in use when the machine last went down.
    async fn verify_after_reboot(&self) {}
    /// Removes images that no container uses, as far as `retention` requires it. `disk` is the state of the file system
    /// with the images.
    async fn collect(&self, _retention: ImageGcPolicy, _disk: ImageFsSpace) -> Result<ImageGcResult, BackendError> {
        Ok(ImageGcResult::default())
    }
    /// All images with their names; `None` if they have not changed since the last call.
    async fn list(&self) -> Result<Option<Vec<ImageSummary>>, BackendError> {
        Ok(None)
    }
}

/// Called with the progress of a pull, which the agent reports as events.
pub type PullProgressCallback<'a> = &'a (dyn Fn(PullProgress) + Send + Sync);

/// The backends of an agent.
#[derive(Clone)]
pub struct AgentBackends {
    pub runtime: Arc<dyn RuntimeBackend>,
    pub network: Arc<dyn NetworkBackend>,
    pub images: Arc<dyn ImageBackend>,
    pub host: Arc<dyn Host>,
}
