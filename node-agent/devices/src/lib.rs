//! Device plugins: programs on this machine that offer devices, and which container has which device.
//!
//! A device plugin finds the node's socket in a directory that both know, and registers a resource there, for example
//! `example.com/gpu`. The node then asks it for its devices, for as long as it lives, and for what a container needs to
//! use them. The protocol is that of kubelets (`plugins.proto`).

mod allocations;
mod authority;
mod plugin;
mod pod_resources;
#[allow(clippy::all, reason = "generated")]
mod proto;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_base::{lock, task};
use copepod_transport::grpc;
use serde::{Deserialize, Serialize};
use tokio::{net::UnixListener, sync::Notify};
use tokio_stream::{StreamExt, wrappers::UnixListenerStream};
use tonic::{
    Request, Response, Status, Streaming,
    transport::{Server, server::Router},
};

pub use self::pod_resources::{ActivePod, serve_pod_resources};
use self::{
    allocations::{DeviceAllocation, PodDevices},
    plugin::PluginConnection,
    proto::{
        Empty, ListAndWatchResponse, RegisterRequest,
        registration_server::{Registration, RegistrationServer},
    },
};

/// The name of the node's sockets, each in a directory of its own.
const SOCKET: &str = "kubelet.sock";

const VERSION: &str = "v1beta1";

/// The pause before the next attempt to open one.
const OPEN_AGAIN: Duration = Duration::from_secs(30);

/// What a container needs to use its devices.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRunOptions {
    pub env: BTreeMap<String, String>,
    pub mounts: Vec<PluginMount>,
    pub devices: Vec<PluginDeviceNode>,
    /// Annotations for the runtime.
    pub annotations: BTreeMap<String, String>,
    /// Qualified names of CDI devices.
    pub described: Vec<String>,
}

impl DeviceRunOptions {
    /// Whether a GPU is granted only by a variable for NVIDIA's own runtime. In another one, the container has no GPU.
    pub fn needs_nvidia_runtime(&self) -> bool {
        let granted =
            self.env.get("NVIDIA_VISIBLE_DEVICES").filter(|gpus| !["", "void", "none"].contains(&gpus.as_str()));
        let annotated =
            self.annotations.iter().filter(|(key, _)| key.starts_with("cdi.k8s.io/")).map(|(_, names)| names);
        let has_cdi_device = self.described.iter().chain(annotated).any(|name| name.contains("nvidia.com/"));
        // The second is the GPU of WSL.
        let is_gpu = |path: &str| path.starts_with("/dev/nvidia") || path == "/dev/dxg";
        granted.is_some()
            && !has_cdi_device
            && !self.devices.iter().any(|device| device.target.to_str().is_some_and(is_gpu))
    }

    fn add(&mut self, more: DeviceRunOptions) {
        self.env.extend(more.env);
        self.mounts.extend(more.mounts);
        self.devices.extend(more.devices);
        self.annotations.extend(more.annotations);
        self.described.extend(more.described);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginMount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginDeviceNode {
    pub source: PathBuf,
    pub target: PathBuf,
    /// Any of the letters `r` (read), `w` (write) and `m` (mknod).
    pub access: String,
}

/// The devices that a container asks for.
#[derive(Clone, Copy, Debug)]
pub struct ContainerDeviceRequest<'a> {
    pub pod: &'a str,
    pub container: &'a str,
    /// It is an init container that ends before others of its pod start.
    pub is_first: bool,
    /// The number of devices by resource. Resources that no plugin has ever registered are ignored.
    pub amounts: &'a BTreeMap<String, usize>,
}

/// The number of devices of a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceCounts {
    pub all: usize,
    /// The devices that can be used.
    pub healthy: usize,
}

/// Stores allocations, so that they survive a restart of the agent.
pub trait DeviceCheckpointStore: Send + Sync {
    fn all(&self) -> Vec<(String, Vec<u8>)>;
    fn put(&self, key: &str, value: Option<&[u8]>) -> io::Result<()>;
}

/// The key of the registered resources. All other keys are uids of pods.
const RESOURCES: &str = "resources";

/// How long a plugin may take to register again after a restart of the agent, before it counts as uninstalled.
const REGISTRATION_GRACE: Duration = Duration::from_secs(300);

pub struct DeviceManager {
    memory: Box<dyn DeviceCheckpointStore>,
    resources: Mutex<BTreeMap<String, DeviceResource>>,
    /// The amounts of the resources that the agent offers itself. They need no allocation.
    own_resources: Mutex<BTreeMap<String, usize>>,
    started: Instant,
    changed: Notify,
    shares: Mutex<PodDevices>,
    /// Held during an allocation, so that there is one at a time.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct DeviceResource {
    /// Whether each device is healthy, by its id.
    devices: BTreeMap<String, bool>,
    /// The plugin while it is connected, with the number of its registration.
    plugin: Option<PluginConnection>,
    registration: u64,
}

impl DeviceResource {
    fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.iter().filter(|(_, is_healthy)| **is_healthy).map(|(id, _)| id)
    }
}

impl DeviceManager {
    pub fn new(memory: Box<dyn DeviceCheckpointStore>) -> DeviceManager {
        let mut shares = PodDevices::default();
        let mut known: Vec<String> = Vec::new();
        for (key, value) in memory.all() {
            if key == RESOURCES {
                match serde_json::from_slice(&value) {
                    Ok(names) => known = names,
                    Err(error) => {
                        tracing::warn!(%error, "the record of device resources is damaged; each returns when its plugin registers")
                    }
                }
            } else if let Ok(pod) = serde_json::from_slice(&value) {
                shares.0.insert(key, pod);
            }
        }
        DeviceManager {
            memory,
            resources: Mutex::new(known.into_iter().map(|name| (name, DeviceResource::default())).collect()),
            own_resources: Mutex::default(),
            started: Instant::now(),
            changed: Notify::new(),
            shares: Mutex::new(shares),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// The counts of all resources that were ever registered. Without its plugin, a resource has no healthy devices.
    pub fn amounts(&self) -> BTreeMap<String, DeviceCounts> {
        let of = |resource: &DeviceResource| DeviceCounts {
            all: resource.devices.len(),
            healthy: resource.healthy().count(),
        };
        let mut amounts: BTreeMap<String, DeviceCounts> =
            lock(&self.resources).iter().map(|(name, resource)| (name.clone(), of(resource))).collect();

        for (name, &all) in lock(&self.own_resources).iter() {
            amounts.insert(name.clone(), DeviceCounts { all, healthy: all });
        }
        amounts
    }

    /// Returns whether a plugin allocates the devices of a resource, or is expected to register again.
    pub fn has_plugin(&self, name: &str) -> bool {
        let is_expected = self.started.elapsed() < REGISTRATION_GRACE;
        lock(&self.resources).get(name).is_some_and(|resource| is_expected || !resource.devices.is_empty())
    }

    /// Sets the amount of a resource that has no plugin. The resource is listed once it has had an amount.
    pub fn offer_without_plugin(&self, name: &str, amount: usize) {
        let mut own = lock(&self.own_resources);
        if own.get(name).copied().unwrap_or(0) != amount {
            own.insert(name.to_owned(), amount);
            self.changed.notify_one();
        }
    }

    /// Returns when the result of `amounts` may have changed since the last call.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Allocates the devices of a container. A container that ran before keeps those that it has.
    pub async fn allocate(&self, wanted: ContainerDeviceRequest<'_>) -> Result<DeviceRunOptions, String> {
        let amounts: BTreeMap<String, usize> = {
            let resources = lock(&self.resources);
            let is_device = |(name, amount): &(&String, &usize)| **amount > 0 && resources.contains_key(*name);
            wanted.amounts.iter().filter(is_device).map(|(name, amount)| (name.clone(), *amount)).collect()
        };
        if amounts.is_empty() {
            return Ok(DeviceRunOptions::default());
        }
        let _turn = self.turn.lock().await;
        let kept =
            lock(&self.shares).of(wanted.pod, wanted.container).filter(|share| share.amounts() == amounts).cloned();
        let share = match kept {
            Some(share) => share,
            None => self.choose(wanted, amounts).await?,
        };
        for (resource, devices) in &share.devices {
            if let Some(plugin) = self.plugin(resource) {
                plugin
                    .prepare(devices)
                    .await
                    .map_err(|error| format!("{resource}: failed to prepare devices: {error}"))?;
            }
        }
        Ok(share.given)
    }

    fn plugin(&self, resource: &str) -> Option<PluginConnection> {
        lock(&self.resources).get(resource)?.plugin.clone()
    }

    async fn choose(
        &self,
        wanted: ContainerDeviceRequest<'_>,
        amounts: BTreeMap<String, usize>,
    ) -> Result<DeviceAllocation, String> {
        let mut share = DeviceAllocation { is_first: wanted.is_first, ..DeviceAllocation::default() };
        for (resource, amount) in amounts {
            let plugin =
                self.plugin(&resource).ok_or_else(|| format!("the device plugin for {resource} is not registered"))?;
            let healthy: BTreeSet<String> =
                lock(&self.resources).get(&resource).into_iter().flat_map(DeviceResource::healthy).cloned().collect();
            let choice = lock(&self.shares).choice(wanted.pod, wanted.container, &resource, &healthy);
            let there = choice.held.len() + choice.free.len();
            if there < amount {
                return Err(format!("{resource}: requested {amount}, but only {there} available"));
            }
            let must = choice.take(amount.min(choice.held.len()), &[]);
            let preferred = match must.len() < amount {
                true => plugin.prefer(&choice.free.union(&must).cloned().collect(), &must, amount).await,
                false => Vec::new(),
            };
            let devices = choice.take(amount, &preferred);
            let given = plugin.allocate(&devices).await;
            share
                .given
                .add(given.map_err(|error| format!("{resource}: the device plugin rejected the allocation: {error}"))?);
            share.devices.insert(resource, devices);
        }
        let mut shares = lock(&self.shares);
        let mut pod = shares.0.get(wanted.pod).cloned().unwrap_or_default();
        pod.insert(wanted.container.to_owned(), share.clone());
        let kept = serde_json::to_vec(&pod).map_err(io::Error::from);
        let kept = kept.and_then(|kept| self.memory.put(wanted.pod, Some(&kept)));
        kept.map_err(|error| format!("failed to checkpoint the pod's devices: {error}"))?;
        shares.0.insert(wanted.pod.to_owned(), pod);
        Ok(share)
    }

    /// Frees the devices of a pod.
    pub fn free(&self, pod: &str) {
        if lock(&self.shares).0.remove(pod).is_some()
            && let Err(error) = self.memory.put(pod, None)
        {
            tracing::warn!(pod, %error, "failed to checkpoint the release of a pod's devices");
        }
    }

    /// Frees the devices of all pods that no longer exist.
    pub fn keep(&self, is_there: impl Fn(&str) -> bool) {
        let pods: Vec<String> = lock(&self.shares).0.keys().filter(|pod| !is_there(pod)).cloned().collect();
        pods.iter().for_each(|pod| self.free(pod));
    }

    /// Serves registrations of plugins for as long as the agent runs.
    pub async fn serve(self: &Arc<Self>, directory: &Path) {
        let service =
            RegistrationServer::new(RegistrationService { devices: self.clone(), directory: directory.into() });
        let server = || Server::builder().add_service(service.clone());
        serve_socket(directory, server, "device plugins cannot register").await;
    }

    /// Records a plugin, and returns the number of its registration.
    fn register(&self, name: &str, plugin: PluginConnection) -> io::Result<u64> {
        // The session reads the resources, so they are not locked while the disk is written.
        let mut known: Vec<String> = lock(&self.resources).keys().cloned().collect();
        if !known.iter().any(|known| known == name) {
            known.push(name.to_owned());
            self.memory.put(RESOURCES, Some(&serde_json::to_vec(&known)?))?;
        }
        let mut resources = lock(&self.resources);
        let resource = resources.entry(name.to_owned()).or_default();
        resource.plugin = Some(plugin);
        resource.registration += 1;
        Ok(resource.registration)
    }

    /// Follows the device list of a plugin until the plugin is gone or another one has registered in its place.
    async fn follow(&self, name: &str, registration: u64, mut told: Streaming<ListAndWatchResponse>) {
        loop {
            let devices = told.message().await.ok().flatten();
            let is_gone = devices.is_none();
            {
                let mut resources = lock(&self.resources);
                let Some(resource) = resources.get_mut(name).filter(|now| now.registration == registration) else {
                    return;
                };
                match devices {
                    Some(ListAndWatchResponse { devices }) => {
                        let each = devices.into_iter().map(|device| (device.id, device.health == "Healthy"));
                        resource.devices = each.collect();
                    }
                    None => {
                        resource.plugin = None;
                        resource.devices.values_mut().for_each(|is_healthy| *is_healthy = false);
                    }
                }
            }
            self.changed.notify_one();
            if is_gone {
                return tracing::info!(resource = name, "device plugin disconnected");
            }
        }
    }
}

/// Serves at the node's socket in `directory`. While that fails, `consequence` is logged.
async fn serve_socket(directory: &Path, server: impl Fn() -> Router, consequence: &str) {
    loop {
        let socket = directory.join(SOCKET);
        let error = match open(directory, &socket) {
            Ok(listener) => {
                let _socket = SocketFile(socket);
                let clients = UnixListenerStream::new(listener).map(|client| client.map(authority::replaced));
                match grpc::serve(server(), Box::pin(clients)).await {
                    Ok(()) => return,
                    Err(error) => error.to_string(),
                }
            }
            Err(error) => error.to_string(),
        };
        tracing::warn!(directory = %directory.display(), error, "{consequence}");
        tokio::time::sleep(OPEN_AGAIN).await;
    }
}

/// Removes the socket's file when the server ends.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn open(directory: &Path, socket: &Path) -> io::Result<UnixListener> {
    fs::create_dir_all(directory)?;
    if std::os::unix::net::UnixStream::connect(socket).is_ok() {
        return Err(io::Error::other("another process is serving this socket, probably a kubelet"));
    }
    // A plugin registers again when its own socket is gone or the node's socket is new.
    for entry in fs::read_dir(directory)?.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_socket()) {
            fs::remove_file(entry.path())?;
        }
    }
    let listener = UnixListener::bind(socket)?;
    // Nobody authenticates here, so only root may connect, whatever the agent's umask is.
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// The gRPC service at which plugins register.
struct RegistrationService {
    devices: Arc<DeviceManager>,
    directory: PathBuf,
}

#[tonic::async_trait]
impl Registration for RegistrationService {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let RegisterRequest { version, endpoint, resource_name: name } = request.into_inner();
        if version != VERSION {
            return Err(Status::invalid_argument(format!("unsupported version {version:?}: expected {VERSION:?}")));
        }
        if !is_extended(&name) {
            let why = "must have a vendor domain, such as example.com/gpu";
            return Err(Status::invalid_argument(format!("the resource {name:?} {why}")));
        }
        if endpoint.is_empty() || endpoint.contains('/') {
            return Err(Status::invalid_argument(format!(
                "endpoint {endpoint:?}: must be a file name in the device plugin directory"
            )));
        }
        let plugin = PluginConnection::connect(&self.directory.join(endpoint)).await.map_err(Status::unavailable)?;
        let told = plugin.devices().await.map_err(Status::unavailable)?;
        let registered = self.devices.register(&name, plugin);
        let registration = registered.map_err(|error| Status::internal(error.to_string()))?;
        tracing::info!(resource = name, "device plugin registered");
        let devices = self.devices.clone();
        task::isolated("device plugin watch", async move { devices.follow(&name, registration, told).await });
        Ok(Response::new(Empty {}))
    }
}

/// Whether the name is that of an extended resource: neither one of the node itself nor one of Kubernetes.
fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.")
}
