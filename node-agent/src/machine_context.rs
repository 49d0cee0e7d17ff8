//! The state that all workers of an agent share.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use copepod_api::{
    FromJson, Resource,
    config_copies::{COPY_OF, ConfigPins},
    persistent_volumes,
    pod::sysctl,
    quantity::Quantity,
    resource::{CONFIG_MAPS, SECRETS},
};
use copepod_devices::DeviceManager;
use copepod_pods::{downward_api::DownwardApiValues, env, spec};
use copepod_volumes::{PreparedVolume, PreparedVolumes};
use k8s_openapi::{
    Metadata,
    api::{
        core::v1::{
            ConfigMap, ObjectFieldSelector, PersistentVolume, PersistentVolumeClaim, Pod, ResourceFieldSelector,
            Secret, Service,
        },
        node::v1::RuntimeClass,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    agent::references,
    backends::interfaces::{AgentBackends, ClusterNetworkState, PodRef},
    container_logs::directories,
    control_plane::{event_recorder::EventRecorder, status_manager::StatusManager},
    csi::NodeCsi,
    host::node_conditions::NodeConditions,
    images::{image_volumes::ImageVolumePaths, pushed::NodePushedImages},
    kubelet_api::KubeletApi,
    pods::{
        admission::NodeAdmission, host_ports::HostPortClaims, local_volumes::LocalVolumes,
        service_account_tokens::ServiceAccountTokens, start_limiter::StartLimiter, worker::pod_ref,
    },
    state::{
        assignments::{AssignedObjectKey, Assignments},
        journal::Journal,
        left_out::LeftOutFallback,
        pod_checkpoint,
    },
};

pub struct MachineContext {
    pub name: String,
    /// The domain of the cluster's DNS names.
    pub domain: String,
    pub cgroup: String,
    pub data_dir: PathBuf,
    /// The directory in which collectors look for container logs (`container_logs`).
    pub log_root: PathBuf,
    /// For what must not be on a disk.
    pub memory_dir: PathBuf,
    pub backends: AgentBackends,
    pub host_ips: Vec<String>,
    pub allocatable: BTreeMap<String, Quantity>,
    pub admission: NodeAdmission,
    /// The cluster's certificate authority; empty until it is known.
    pub authority: String,
    /// The state that survives a restart of the agent.
    pub journal: Arc<Journal>,
    pub assignments: Mutex<Assignments>,
    pub cluster: Mutex<ClusterNetworkState>,
    pub reports: StatusManager,
    pub events: EventRecorder,
    /// The conditions of the node.
    pub conditions: NodeConditions,
    pub tokens: ServiceAccountTokens,
    pub storage: Arc<LocalVolumes>,
    pub csi: NodeCsi,
    pub pushed: NodePushedImages,
    pub host_ports: HostPortClaims,
    /// The unsafe sysctls that pods may set.
    pub sysctls: sysctl::SysctlAllowlist,
    /// The limit of processes and threads for each new pod.
    pub pod_pids_limit: Option<u64>,
    pub gate: Arc<StartLimiter>,
    pub kubelet: KubeletApi,
    pub devices: Arc<DeviceManager>,
}

impl MachineContext {
    pub fn assignments(&self) -> MutexGuard<'_, Assignments> {
        // A panic cannot leave a partial change: every change is one insert or remove.
        self.assignments.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn cluster(&self) -> MutexGuard<'_, ClusterNetworkState> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pod_dir(&self, uid: &str) -> PathBuf {
        crate::config::pod_dir(&self.data_dir, uid)
    }

    /// The same in memory.
    pub fn pod_memory(&self, uid: &str) -> PathBuf {
        self.memory_dir.join("pods").join(uid)
    }

    /// The directory of a pod's logs, or a link to the one in `/var/log/pods`. Both have this name (`container_logs`).
    pub fn log_dir(&self, pod: &PodRef) -> PathBuf {
        self.data_dir.join("logs").join(directories::pod_directory_name("", pod))
    }

    pub fn log_path(&self, pod: &PodRef, container: &str, attempt: u32) -> PathBuf {
        self.log_dir(pod).join(container).join(format!("{attempt}.log"))
    }

    pub fn facts(&self, pod_ips: &[String]) -> DownwardApiValues {
        DownwardApiValues {
            host_ips: self.host_ips.clone(),
            pod_ips: pod_ips.to_vec(),
            allocatable: self.allocatable.clone(),
        }
    }

    /// The services in the environment of a pod in this namespace.
    pub fn services_for(&self, namespace: &str) -> Vec<Arc<Service>> {
        let (cluster, prefix) = (self.cluster(), format!("{namespace}/"));
        let own = cluster.services.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        let api = cluster.services.get("default/kubernetes").filter(|_| namespace != "default");
        api.into_iter().chain(own.map(|(_, service)| service)).map(|service| service.0.clone()).collect()
    }

    pub fn object<T: FromJson>(&self, plural: &str, namespace: &str, name: &str) -> Option<T> {
        let bytes: Bytes = self.assignments().get(&AssignedObjectKey::new(plural, namespace, name))?.clone();
        T::from_json(&bytes)
            .map_err(|error| tracing::warn!(plural, namespace, name, %error, "failed to decode an object; ignoring it"))
            .ok()
    }

    /// The volume that a claim is bound to. To ask this prepares nothing, and says nothing of who may use it.
    pub fn bound_volume(&self, namespace: &str, claim: &str) -> Option<PersistentVolume> {
        let claim: PersistentVolumeClaim = self.object("persistentvolumeclaims", namespace, claim)?;
        let volume = self.object("persistentvolumes", "", claim.spec.as_ref()?.volume_name.as_deref()?)?;
        persistent_volumes::is_bound_to(&claim, &volume).then_some(volume)
    }

    /// Fails if a ConfigMap or Secret of the pod exists and this node has no version of it. A container must not start
    /// without it then, even if the reference is optional.
    pub fn check_configuration(&self, pod: &Pod) -> Result<(), String> {
        let assignments = self.assignments();
        if assignments.left_out().is_empty() {
            return Ok(());
        }
        references::configuration(pod).iter().try_for_each(|place| match assignments.left_out().get(place) {
            Some(left) if left.fallback == LeftOutFallback::Nothing => Err(left.message(&self.name, place)),
            _ => Ok(()),
        })
    }

    pub fn runtime_class(&self, name: &str) -> Option<RuntimeClass> {
        self.object("runtimeclasses", "", name)
    }

    pub fn secret(&self, namespace: &str, name: &str) -> Option<Secret> {
        self.configuration(&SECRETS, namespace, name, &ConfigPins::default())
    }

    /// The ConfigMap or Secret of a name, or the copy that it is pinned to. A copy cannot be had by its own name: policies
    /// that keep a pod from the original do not know that one.
    fn configuration<T: FromJson + Metadata<Ty = ObjectMeta>>(
        &self,
        resource: &Resource,
        namespace: &str,
        name: &str,
        pins: &ConfigPins,
    ) -> Option<T> {
        let copy = pins.copy(resource, name);
        let stored = copy.as_deref().unwrap_or(name);
        if self.assignments().is_gateway_only(&AssignedObjectKey::new(&resource.plural, namespace, stored)) {
            return None;
        }
        let found: T = self.object(&resource.plural, namespace, stored)?;
        let original = found.metadata().annotations.as_ref().and_then(|annotations| annotations.get(COPY_OF));
        (original.map(String::as_str) == copy.map(|_| name)).then_some(found)
    }
}

/// The objects that one pod may refer to.
pub struct PodSources<'a> {
    pub machine: &'a MachineContext,
    pub pod: &'a Pod,
    pub pod_ips: &'a [String],
    /// The directories of the pod's image volumes.
    pub images: &'a ImageVolumePaths,
    /// The volumes that are prepared already.
    pub volumes: &'a PreparedVolumes,
}

impl PodSources<'_> {
    fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }
}

impl PodSources<'_> {
    /// Another pod of this node that uses the claim: one that runs, or one that is older.
    fn holder_beside(&self, claim: &str) -> Option<String> {
        let runs = |pod: &Pod| {
            let said = pod_checkpoint::saved_status(self.machine, &pod_ref(pod));
            said.is_some_and(|said| said.phase.as_deref() == Some("Running"))
        };
        if runs(self.pod) {
            return None;
        }
        let others: Vec<Pod> = {
            let assignments = self.machine.assignments();
            let assigned = assignments.of("pods").map(|(_, bytes)| bytes);
            let all = assigned.chain(assignments.leaving().values());
            all.filter_map(|bytes| Pod::from_json(bytes).ok()).collect()
        };
        let age = |pod: &Pod| (pod.metadata.creation_timestamp.as_ref().map(|time| time.0), pod.metadata.uid.clone());
        let mut holders = others.into_iter().filter(|other| {
            other.metadata.uid != self.pod.metadata.uid
                && other.metadata.namespace == self.pod.metadata.namespace
                && spec::final_phase(other).is_none()
                && persistent_volumes::claims(other).any(|(_, name, _)| name == claim)
                && (runs(other) || age(other) < age(self.pod))
        });
        holders.next()?.metadata.name
    }
}

impl env::EnvSources for PodSources<'_> {
    fn config_map(&self, name: &str) -> Option<ConfigMap> {
        self.machine.configuration(&CONFIG_MAPS, self.namespace(), name, &ConfigPins::of_pod(self.pod))
    }

    fn secret(&self, name: &str) -> Option<Secret> {
        self.machine.configuration(&SECRETS, self.namespace(), name, &ConfigPins::of_pod(self.pod))
    }

    fn file(&self, volume: &str, path: &str) -> Result<Option<String>, String> {
        copepod_volumes::read_file(self.volumes, volume, path).map_err(|error| error.to_string())
    }
}

impl copepod_volumes::VolumeSources for PodSources<'_> {
    fn config_map(&self, name: &str) -> Option<ConfigMap> {
        env::EnvSources::config_map(self, name)
    }

    fn secret(&self, name: &str) -> Option<Secret> {
        env::EnvSources::secret(self, name)
    }

    fn field(&self, selector: &ObjectFieldSelector) -> Result<String, String> {
        copepod_pods::downward_api::field(self.pod, &selector.field_path, &self.machine.facts(self.pod_ips))
    }

    fn resource(&self, selector: &ResourceFieldSelector) -> Result<String, String> {
        copepod_pods::downward_api::resource(self.pod, "", selector, &self.machine.facts(self.pod_ips))
    }

    fn service_account_token(&self, audience: &str, expiration_seconds: i64) -> Option<String> {
        let uid = self.pod.metadata.uid.as_deref().unwrap_or_default();
        self.machine.tokens.get(uid, audience, expiration_seconds)
    }

    fn is_token_issuer_unreachable(&self) -> bool {
        self.machine.tokens.is_issuer_unreachable()
    }

    fn persistent_volume(&self, claim: &str) -> Result<PersistentVolume, String> {
        let found = self.machine.object::<PersistentVolumeClaim>("persistentvolumeclaims", self.namespace(), claim);
        let found = found.ok_or_else(|| format!("persistentvolumeclaim {claim:?} not found"))?;
        let uid = self.pod.metadata.uid.as_deref().unwrap_or_default();
        if persistent_volumes::ephemeral_claim_names(self.pod).any(|own| own == claim)
            && !persistent_volumes::is_owned_by_pod(&found, uid)
        {
            return Err(format!("persistentvolumeclaim {claim:?} was not created for this pod"));
        }
        spec::check_volume_mode(self.pod, &found)?;
        if persistent_volumes::is_single_pod(&found)
            && let Some(other) = self.holder_beside(claim)
        {
            let why = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            return Err(format!("{why}: {other} uses persistentvolumeclaim {claim:?}"));
        }
        let volume = self.machine.bound_volume(self.namespace(), claim);
        let volume = volume.ok_or_else(|| format!("persistentvolumeclaim {claim:?} is not bound yet"))?;
        let saved = pod_checkpoint::saved_status(self.machine, &pod_ref(self.pod));
        let has_run = saved.is_some_and(|status| status.phase.as_deref() == Some("Running"));
        self.machine.storage.admit(&found, &volume, has_run).map(|()| volume)
    }

    fn image(&self, volume: &str) -> Option<PathBuf> {
        self.images.get(volume).cloned()
    }

    fn published(&self, volume: &str) -> Option<PreparedVolume> {
        self.volumes.get(volume).cloned()
    }

    fn host_path(&self, named: &Path) -> io::Result<PathBuf> {
        self.machine.csi.host_path(named)
    }

    fn storage_dir(&self) -> PathBuf {
        self.machine.storage.dir().to_owned()
    }

    fn authority(&self) -> Option<String> {
        (!self.machine.authority.is_empty()).then(|| self.machine.authority.clone())
    }
}
