//! Reclaims resources before the machine runs out of disk, memory or process ids: removes unused images and old logs,
//! and finally evicts pods.
//!
//! `eviction` makes the decisions. This module reads the signals and carries the decisions out. On an idle node that
//! costs a few system calls now and then: directories are only walked if a pod has storage limits and may have exceeded
//! them (`storage_limits`), or if a pod must be evicted.

mod storage_limits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Quantity, Timestamp};
use copepod_cluster_client::EventRecorder;
use copepod_host::{
    Host, NodeInfo, cgroup_parent,
    disk_usage::{self, StorageDirectory},
    eviction::{
        EvictionCandidate, PodStorageUsage, REASON, StarvedResource, ThresholdTracker, eviction_failure, first,
        is_critical, is_limited,
    },
    machine,
    node_conditions::NodeConditions,
    signals,
    thresholds::PressureCondition,
};
use copepod_interfaces::{PodRef, RuntimeBackend, Usage};
use copepod_linux::stats::measure;
use copepod_pod_workers::{PodEviction, PodWorkers, WorkerHandle};
use copepod_pods::{PodFailure, qos::amount, spec};
use copepod_settings::ResourceSettings;
use k8s_openapi::api::core::v1::{Container, Pod};

use self::storage_limits::StorageLimitChecks;
use crate::disk_keeper::DiskKeeper;

/// The interval between checks, as in kubelets. Nothing could react in time to a program that fills a disk faster.
const LOOK: Duration = Duration::from_secs(10);

/// The interval while a threshold may be crossed soon.
const LOOK_CLOSELY: Duration = Duration::from_secs(1);

/// How long to wait for an evicted pod to end.
const GONE_MAX: Duration = Duration::from_secs(30);

/// The grace period at a hard threshold, as with kubelets.
const AT_ONCE_SECONDS: i64 = 1;

pub struct EvictionManager<'a> {
    pub node: &'a NodeInfo,
    pub settings: &'a ResourceSettings,
    pub workers: &'a PodWorkers,
    pub host: &'a dyn Host,
    pub runtime: &'a dyn RuntimeBackend,
    pub disks: &'a DiskKeeper<'a>,
    pub conditions: &'a NodeConditions,
    pub events: &'a EventRecorder,
}

/// A running pod that can be evicted.
struct EvictablePod {
    handle: WorkerHandle,
    pod: Arc<Pod>,
    reference: PodRef,
    /// The ids of its containers by name.
    containers: BTreeMap<String, String>,
}

impl EvictionManager<'_> {
    /// Runs for as long as the agent does.
    pub async fn run(self) {
        tokio::join!(self.keep_room(), self.keep_reserved());
    }

    /// Enforces the reserved memory with a cgroup limit. Pods may use more than they requested, but not what is
    /// reserved.
    async fn keep_reserved(&self) {
        let capacity = Quantity::from_bytes(machine::memory().0);
        let cgroup = format!("copepod/{}", self.node.cgroup);
        let Some(limit) = self.settings.memory_limit(capacity) else {
            // An earlier agent with other settings may have set a limit.
            signals::limit_memory(&cgroup, u64::MAX);
            return;
        };
        // The cgroup exists from the first pod on. If pods already use more than the limit, setting it would kill some
        // at once.
        let fits = || measure(&cgroup).memory_working_set_bytes.is_none_or(|used| used < limit);
        while !fits() || !signals::limit_memory(&cgroup, limit) {
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn keep_room(&self) {
        let (mut watch, mut bounds) = (ThresholdTracker::default(), StorageLimitChecks::default());
        loop {
            let looked = watch.look(self.settings, &self.host.readings(), Instant::now());
            self.tell(&looked.conditions);
            let mut has_evicted = self.evict_beyond_bounds(&mut bounds).await;
            if let Some(starved) = looked.starved.first() {
                has_evicted |= self.reclaim(*starved, &mut watch).await;
            }
            // If no pod can be evicted, frequent checks would only add to the load.
            let is_idle = !has_evicted && !looked.starved.is_empty();
            tokio::time::sleep(if looked.is_near && !is_idle { LOOK_CLOSELY } else { LOOK }).await;
        }
    }

    fn tell(&self, conditions: &BTreeSet<PressureCondition>) {
        for condition in self.conditions.put(conditions, Timestamp::now()) {
            let now = condition.reason_and_message(conditions.contains(&condition)).0;
            self.events.of_node(
                "Normal",
                &format!("Node{now}"),
                format!("Node {} status is now: Node{now}", self.node.name),
            );
        }
    }

    /// Removes everything that is not in use. Returns the resource that is still starved, if one is.
    async fn clear(&self, watch: &mut ThresholdTracker) -> Option<StarvedResource> {
        self.disks.reclaim().await;
        watch.look(self.settings, &self.host.readings(), Instant::now()).starved.first().copied()
    }

    /// Reclaims a resource: by removing what is not in use, and if that does not suffice, by evicting a pod. Returns
    /// whether a pod was evicted.
    async fn reclaim(&self, starved: StarvedResource, watch: &mut ThresholdTracker) -> bool {
        let starved = match starved.signal.condition() {
            PressureCondition::Disk => self.clear(watch).await,
            _ => Some(starved),
        };
        let Some(starved) = starved else { return false };
        let resource = starved.signal.resource();
        let running: Vec<EvictablePod> =
            self.running().into_iter().filter(|running| !is_critical(&running.pod)).collect();
        if running.is_empty() {
            tracing::warn!(resource, "the node is low on a resource, and no pod can be evicted");
            return false;
        }
        let message = format!("Attempting to reclaim {resource}");
        self.events.of_node("Warning", "EvictionThresholdMet", message);
        let usage = self.runtime.usage().await;
        let places = running.iter().map(|running| self.places(running)).collect();
        let storage = match starved.signal.condition() {
            PressureCondition::Disk => disk_usage::count_pods(places).await,
            _ => vec![PodStorageUsage::default(); running.len()],
        };
        let candidates: Vec<EvictionCandidate> =
            running.iter().zip(storage).map(|(running, storage)| self.candidate(running, storage, &usage)).collect();
        let Some(leaving) = first(starved.signal, &candidates) else { return false };
        let Some(running) = running.iter().find(|running| running.reference.uid == leaving.uid) else { return false };
        let memory = |container: &str| used(&usage, &leaving.uid, Some(container));
        let verdict = eviction_failure(&running.pod, &starved, &leaving.storage, memory);
        let grace_seconds = match starved.is_hard {
            true => Some(AT_ONCE_SECONDS),
            false => {
                let max = self.settings.eviction_max_pod_grace_period;
                max.and_then(|max| i64::try_from(max.as_secs()).ok())
            }
        };
        self.workers.counters().1.evicts(starved.signal);
        evict(running, PodEviction { verdict, grace_seconds, is_disruption: true }).await;
        true
    }

    /// Evicts pods that exceed their storage limits.
    async fn evict_beyond_bounds(&self, bounds: &mut StorageLimitChecks) -> bool {
        let mut limited = self.running();
        limited.retain(|running| is_limited(&running.pod));
        let beyond = bounds.look(&self.node.data_dir, &limited, |running| self.places(running)).await;
        let leaving = limited.iter().filter_map(|running| Some((running, beyond.get(&running.reference.uid)?)));
        let evictions = leaving.map(|(running, message)| {
            let verdict = PodFailure::new(REASON, message.clone());
            evict(running, PodEviction { verdict, grace_seconds: Some(AT_ONCE_SECONDS), is_disruption: false })
        });
        futures::future::join_all(evictions).await;
        !beyond.is_empty()
    }

    /// The pods that can be evicted.
    fn running(&self) -> Vec<EvictablePod> {
        let handles = self.workers.handles().into_iter();
        let running = handles.filter_map(|handle| {
            let view = handle.view.borrow();
            let is_staying = view.sandbox.is_some() && !view.gone && view.spec.metadata.deletion_timestamp.is_none();
            let containers = view.runs.iter().map(|(name, run)| (name.clone(), run.id.clone())).collect();
            let (pod, reference) = (view.spec.clone(), view.pod.clone());
            drop(view);
            is_staying.then_some(EvictablePod { handle, pod, reference, containers })
        });
        running.collect()
    }

    /// The directories on disk to which a pod writes.
    fn places(&self, running: &EvictablePod) -> Vec<StorageDirectory> {
        let logs = self.node.log_dir(&running.reference);
        let containers = running.containers.iter().flat_map(|(name, id)| {
            let written = self.node.data_dir.join("containers").join(id).join("upper");
            let declared = copepod_volumes::declared_volumes_dir(&self.node.pod_dir(&running.reference.uid), name);
            [written, declared, logs.join(name)].map(|path| StorageDirectory::Container(name.clone(), path))
        });
        let volumes = copepod_volumes::on_disk(&self.node.pod_dir(&running.reference.uid), &running.pod);
        containers.chain(volumes.into_iter().map(|(name, path)| StorageDirectory::Volume(name, path))).collect()
    }

    fn candidate(&self, running: &EvictablePod, storage: PodStorageUsage, usage: &[Usage]) -> EvictionCandidate {
        let uid = running.reference.uid.clone();
        EvictionCandidate {
            priority: running.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            memory_requested: requested(&running.pod, "memory"),
            storage_requested: requested(&running.pod, "ephemeral-storage"),
            memory: used(usage, &uid, None),
            processes: signals::processes(&cgroup_parent(&self.node.cgroup, &running.pod)),
            storage,
            uid,
        }
    }
}

/// Evicts a pod, and waits until its resources are free.
async fn evict(running: &EvictablePod, eviction: PodEviction) {
    let (pod, namespace) = (&running.reference.name, &running.reference.namespace);
    tracing::warn!(pod, namespace, why = eviction.verdict.message, "evicting a pod");
    running.handle.evict(eviction);
    let mut view = running.handle.view.clone();
    let is_gone = view.wait_for(|view| view.sandbox.is_none());
    if tokio::time::timeout(GONE_MAX, is_gone).await.is_err() {
        tracing::warn!(pod, namespace, "the evicted pod has not terminated yet");
    }
}

/// The memory usage of a pod, or of one of its containers.
fn used(usage: &[Usage], uid: &str, container: Option<&str>) -> u64 {
    let own = usage.iter().filter(|usage| usage.pod_uid == uid);
    own.filter(|usage| container.is_none_or(|name| usage.container == name)).map(|usage| usage.memory_bytes).sum()
}

/// The request of a pod: its own, or the sum over its containers.
fn requested(pod: &Pod, name: &str) -> u64 {
    let whole = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let of = |container: &Container| {
        let resources = container.resources.as_ref();
        amount(resources, false, name).or_else(|| amount(resources, true, name))
    };
    let sidecars = spec::init_containers(pod).iter().filter(|container| spec::is_sidecar(container));
    let sum = || spec::containers(pod).iter().chain(sidecars).filter_map(of).sum::<Quantity>();
    amount(whole, false, name).unwrap_or_else(sum).value().max(0).unsigned_abs()
}
