//! Evicts pods before the machine runs out of memory or process ids, or of disk space that `disk_keeper` cannot free.
//!
//! `eviction` makes the decisions. This module reads the signals and carries the decisions out. On an idle node that
//! costs a few system calls now and then: directories are only walked if a pod has storage limits and may have exceeded
//! them (`storage_limits`), or if a shortage may have become one that an eviction can end (`shortages`). Memory has a
//! loop of its own (`memory`), which never waits for a disk.

mod memory;
mod shortages;
mod storage_limits;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use copepod_api::{CollectMap, Quantity, Timestamp};
use copepod_cluster_client::EventRecorder;
use copepod_host::{
    Host, NodeInfo,
    disk_usage::StorageDirectory,
    eviction::{EvictionCandidate, REASON, StarvedResource, eviction_failure, is_limited},
    node_conditions::NodeConditions,
    thresholds::PressureCondition,
    workload_of,
};
use copepod_interfaces::{PodRef, RuntimeBackend};
use copepod_pod_workers::{PodEviction, PodWorkers, WorkerHandle};
use copepod_pods::{PodFailure, qos::amount};
use copepod_settings::ResourceSettings;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

use self::storage_limits::StorageLimitChecks;
use crate::disk_keeper::DiskKeeper;

/// The interval between checks, as in kubelets. Nothing could react in time to a program that fills a disk faster.
const LOOK: Duration = Duration::from_secs(10);

/// The interval while a threshold may be crossed soon.
const LOOK_CLOSELY: Duration = Duration::from_secs(1);

/// How long to wait for an evicted pod to end.
const GONE_MAX: Duration = Duration::from_secs(30);

/// The grace period at a hard threshold, as with kubelets, and that of a preview at any threshold.
const AT_ONCE_SECONDS: i64 = 1;

pub struct EvictionManager<'a> {
    pub node: &'a NodeInfo,
    pub settings: &'a ResourceSettings,
    /// Whether images are on the same file system as the files of pods.
    pub has_one_disk: bool,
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
        tokio::join!(self.keep_room(), self.keep_memory());
    }

    /// Reports which of the `watched` conditions are true. The others stay as they are.
    fn tell(&self, watched: &[PressureCondition], holding: &BTreeSet<PressureCondition>) {
        let mut conditions = self.conditions.holding();
        conditions.retain(|condition| !watched.contains(condition));
        conditions.extend(watched.iter().filter(|condition| holding.contains(condition)));

        for condition in self.conditions.put(&conditions, Timestamp::now()) {
            let now = condition.reason_and_message(conditions.contains(&condition)).0;
            self.events.of_node(
                "Normal",
                &format!("Node{now}"),
                format!("Node {} status is now: Node{now}", self.node.name),
            );
        }
    }

    /// Evicts a pod because of a starved resource. `used_by` returns how much of the resource a container uses.
    /// Returns whether the pod is gone.
    async fn evict_for(
        &self,
        starved: &StarvedResource,
        running: &EvictablePod,
        victim: &EvictionCandidate,
        used_by: impl Fn(&str) -> u64,
    ) -> bool {
        let message = format!("Attempting to reclaim {}", starved.signal.resource());
        self.events.of_node("Warning", "EvictionThresholdMet", message);

        let verdict = eviction_failure(&running.pod, starved, victim, used_by);
        let grace_seconds = match starved.is_hard || victim.is_of_preview {
            true => Some(AT_ONCE_SECONDS),
            false => {
                let max = self.settings.eviction_max_pod_grace_period;
                max.and_then(|max| i64::try_from(max.as_secs()).ok())
            }
        };
        self.workers.counters().1.evicts(starved.signal);
        evict(running, PodEviction { verdict, grace_seconds, is_disruption: true }).await
    }

    /// Evicts pods that exceed their storage limits.
    async fn evict_beyond_bounds(&self, bounds: &mut StorageLimitChecks) {
        let mut limited = self.running();
        limited.retain(|running| is_limited(&running.pod));
        let beyond = bounds.look(&self.node.data_dir, &limited, |running| self.places(running)).await;
        let leaving = limited.iter().filter_map(|running| Some((running, beyond.get(&running.reference.uid)?)));
        let evictions = leaving.map(|(running, message)| {
            let verdict = PodFailure::new(REASON, message.clone());
            evict(running, PodEviction { verdict, grace_seconds: Some(AT_ONCE_SECONDS), is_disruption: false })
        });
        futures::future::join_all(evictions).await;
    }

    /// The pods that can be evicted.
    fn running(&self) -> Vec<EvictablePod> {
        let handles = self.workers.handles().into_iter();
        let running = handles.filter_map(|handle| {
            let view = handle.view.borrow();
            let is_staying = view.sandbox.is_some() && !view.gone && view.spec.metadata.deletion_timestamp.is_none();
            let containers = view.runs.iter().map(|(name, run)| (name.clone(), run.id.clone())).collect_map();
            let (pod, reference) = (view.spec.clone(), view.pod.clone());
            drop(view);
            is_staying.then_some(EvictablePod { handle, pod, reference, containers })
        });
        running.collect()
    }

    /// The directories on disk to which a pod writes.
    fn places(&self, running: &EvictablePod) -> Vec<StorageDirectory> {
        let logs = self.node.log_dir(&running.reference);
        let logs = running.containers.keys().map(|name| StorageDirectory::Container(name.clone(), logs.join(name)));
        let pod_dir = self.node.pod_dir(&running.reference.uid);
        logs.chain(self.temporary_places(running, &pod_dir)).collect()
    }

    /// The directories whose removal frees disk space. A pod that has started on a full disk has its own in memory.
    fn reclaimable_places(&self, running: &EvictablePod) -> Vec<StorageDirectory> {
        self.temporary_places(running, &self.node.pod_dir_on_disk(&running.reference.uid))
    }

    /// The directories that are removed when a pod is evicted. Its logs stay.
    fn temporary_places(&self, running: &EvictablePod, pod_dir: &Path) -> Vec<StorageDirectory> {
        let containers = running.containers.iter().flat_map(|(name, id)| {
            let written = self.node.data_dir.join("containers").join(id).join("upper");
            let declared = copepod_volumes::declared_volumes_dir(pod_dir, name);
            [written, declared].map(|path| StorageDirectory::Container(name.clone(), path))
        });
        let volumes = copepod_volumes::on_disk(pod_dir, &running.pod);
        containers.chain(volumes.into_iter().map(|(name, path)| StorageDirectory::Volume(name, path))).collect()
    }
}

impl EvictablePod {
    fn priority(&self) -> i32 {
        self.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
    }

    /// Returns a name that is the same for the pods that replace each other.
    fn workload(&self) -> String {
        match workload_of(&self.pod) {
            Some(workload) => format!("{}/{}/{}", self.reference.namespace, workload.kind, workload.name),
            None => format!("{}/Pod/{}", self.reference.namespace, self.reference.name),
        }
    }
}

/// Evicts a pod, and waits until its resources are free. Returns whether the pod is gone.
async fn evict(running: &EvictablePod, eviction: PodEviction) -> bool {
    let (pod, namespace) = (&running.reference.name, &running.reference.namespace);
    tracing::warn!(pod, namespace, why = eviction.verdict.message, "evicting a pod");
    running.handle.evict(eviction);
    let mut view = running.handle.view.clone();
    let is_gone = view.wait_for(|view| view.sandbox.is_none());
    if tokio::time::timeout(GONE_MAX, is_gone).await.is_err() {
        tracing::warn!(pod, namespace, "the evicted pod has not terminated yet");
        return false;
    }
    true
}

/// Returns a request, which is equal to the limit if only that is set. A request of zero is none.
fn requested(resources: Option<&ResourceRequirements>, name: &str) -> Option<u64> {
    let request = amount(resources, false, name).or_else(|| amount(resources, true, name))?;
    (request > Quantity::ZERO).then(|| request.value().unsigned_abs())
}
