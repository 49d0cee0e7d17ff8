//! The agent independent of its sessions: distributes what the control plane sends to the pods' workers and the data
//! path.

mod data_path;
mod left_out;
pub(crate) mod references;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use copepod_api::{FromJson, Timestamp, persistent_volumes};
use copepod_proto::nodes::Delta;
use copepod_routes::ROUTE_ENTRIES;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, Pod},
    storage::v1::VolumeAttachment,
};
use tokio::sync::{Notify, watch};

use self::data_path::DataPathTarget;
use crate::{
    backends::{
        interfaces::{PodRef, SandboxState},
        network_state::ClusterNetworkState,
    },
    config::AgentError,
    host::stalls::AgentWork,
    machine_context::MachineContext,
    pods::{
        static_pods::MirrorPod,
        worker::{self, PodView, WorkerHandle, WorkerMessage},
    },
    state::{
        assignments::{AssignedObjectKey, AssignmentChanges},
        pod_checkpoint,
    },
};

/// The backoff after assignments could not be written to disk.
const WRITE_AGAIN: Duration = Duration::from_secs(2);

/// How fast endpoints and routes may be written to disk. A few changes are written as they come. Many wait until the
/// time that the last write stands for has passed, and are written together.
const WRITE_BYTES_A_SECOND: f64 = 4.0 * 1024.0;

/// A restarted agent begins with what is on disk, so changes are written before they are applied. In a cluster with
/// more nodes than this, they are applied first and written a second later: every node gets such an update at the same
/// time, and writing it first would delay all of them.
const MANY: usize = 500;
const ACT_FIRST: Duration = Duration::from_secs(1);

/// The pause between writes of routes alone: those of a new node matter only when endpoints refer to its pods. Where
/// many nodes join, each of them hears of all others.
const PEERS_PAUSE: Duration = Duration::from_secs(4);

pub struct NodeAgent {
    pub machine: Arc<MachineContext>,
    /// Signalled when something is not on disk yet.
    unwritten: Notify,
    /// When it may be written.
    writes_at: Mutex<NextWrites>,
    /// Signalled when an object is left out.
    has_left_out: Notify,
    workers: Mutex<BTreeMap<String, WorkerHandle>>,
    /// Sandboxes that the agent found at its start and whose pods it does not know. They stay until the control plane
    /// has sent its assignments, because the journal may have been lost.
    orphaned_sandboxes: Mutex<Vec<SandboxState>>,
    /// The mirror pods in the API that show this machine's static pods (`static_pods`).
    pub mirrors: watch::Sender<BTreeMap<AssignedObjectKey, MirrorPod>>,
    /// The revision that the data path must reach.
    wanted: watch::Sender<DataPathTarget>,
    /// The revision that the data path has reached.
    applied_revision: watch::Sender<u64>,
}

/// When the next write may happen. A restarted agent begins with the endpoints on disk, so they only wait for the time
/// that the last write stands for.
#[derive(Clone, Copy)]
struct NextWrites {
    endpoints: Instant,
    rest: Instant,
}

impl NodeAgent {
    /// Takes over the running containers.
    pub async fn start(machine: Arc<MachineContext>) -> Result<Arc<NodeAgent>, AgentError> {
        let found = machine
            .backends
            .runtime
            .list()
            .await
            .map_err(|error| AgentError::Room { room: "container runtime", reason: error.0 })?;
        pod_checkpoint::remove_legacy_volumes(&machine.data_dir.join("pods"), &found);
        let revision = machine.assignments().revision();
        let agent = Arc::new(NodeAgent {
            machine,
            unwritten: Notify::new(),
            has_left_out: Notify::new(),
            writes_at: Mutex::new(NextWrites { endpoints: Instant::now(), rest: Instant::now() }),
            workers: Mutex::default(),
            orphaned_sandboxes: Mutex::new(found),
            mirrors: watch::Sender::default(),
            wanted: watch::Sender::new(DataPathTarget { revision, version: 1 }),
            applied_revision: watch::Sender::new(0),
        });
        let places: BTreeSet<AssignedObjectKey> = {
            let assignments = agent.machine.assignments();
            ["services", "networkpolicies", "namespaces", "neighbours", "topology", ROUTE_ENTRIES]
                .iter()
                .flat_map(|plural| assignments.of(plural).map(|(place, _)| place.clone()).collect::<Vec<_>>())
                .collect()
        };
        agent.data_path(&places);
        agent.sync_pods(None);
        let is_orphaned = |uid: &str| agent.orphaned_sandboxes().iter().any(|sandbox| sandbox.spec.pod.uid == uid);
        agent.machine.devices.keep(|uid| agent.workers().contains_key(uid) || is_orphaned(uid));
        Ok(agent)
    }

    pub fn workers(&self) -> MutexGuard<'_, BTreeMap<String, WorkerHandle>> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn worker(&self, uid: &str) -> Option<WorkerHandle> {
        let workers = self.workers();
        let shown = || workers.get(&self.machine.reports.pod_of_mirror(uid)?);
        workers.get(uid).or_else(shown).filter(|handle| !handle.messages.is_closed()).cloned()
    }

    /// The worker of a pod by name, for requests without a uid.
    pub fn worker_named(&self, namespace: &str, name: &str) -> Option<WorkerHandle> {
        let named = |pod: &PodRef| pod.namespace == namespace && pod.name == name;
        self.workers().values().find(|handle| named(&handle.view.borrow().pod)).cloned()
    }

    /// The handles of all workers.
    pub fn handles(&self) -> Vec<WorkerHandle> {
        self.workers().values().cloned().collect()
    }

    /// The views of all pods.
    pub fn views(&self) -> Vec<PodView> {
        self.workers().values().map(|handle| handle.view.borrow().clone()).collect()
    }

    /// Aborts the workers, whatever they are doing. Their containers run on.
    pub fn stop(&self) {
        for handle in std::mem::take(&mut *self.workers()).into_values() {
            handle.task.abort();
        }
    }

    pub fn applied_revision(&self) -> watch::Receiver<u64> {
        self.applied_revision.subscribe()
    }

    /// Applies a delta from the control plane, without the objects that are left out. After an error, the next session
    /// requests everything.
    pub fn take(&self, delta: Delta) -> io::Result<()> {
        let revision = delta.revision;
        let (changed, is_written, acts_first) = {
            let mut assignments = self.machine.assignments();
            let ClusterNetworkState { slices, peers, .. } = &mut *self.machine.cluster();
            (assignments.apply(delta, slices, peers)?, assignments.is_written(), peers.others.len() >= MANY)
        };
        if !is_written && !acts_first && Instant::now() >= self.writes_at() {
            self.write();
        } else if !is_written {
            self.unwritten.notify_one();
        }
        self.act_on(&changed, revision);
        self.stop_orphaned_pods(|_| true);
        if !self.machine.assignments().left_out().is_empty() {
            self.has_left_out.notify_one();
        }
        Ok(())
    }

    fn act_on(&self, changed: &AssignmentChanges, revision: u64) {
        let data_path = self.data_path(&changed.places) | changed.paths;
        self.sync_pods(Some(&changed.places));
        self.notify_config_changes(&changed.places);
        self.remove_volumes(Some(&changed.places));
        self.wanted.send_modify(|wanted| {
            wanted.revision = revision;
            wanted.version += u64::from(data_path);
        });
    }

    pub fn released(&self, uid: &str) {
        if let Some(worker) = self.worker(uid) {
            let _ = worker.messages.send(WorkerMessage::Released);
        }
    }

    /// Starts missing workers, and sends each worker the newest object of its pod: for all assigned pods or for those
    /// in `changed`, and for all terminating ones.
    fn sync_pods(&self, changed: Option<&BTreeSet<AssignedObjectKey>>) {
        let (assigned, leaving) = {
            let assignments = self.machine.assignments();
            let assigned: Vec<Pod> = assignments
                .of("pods")
                .filter(|(place, _)| changed.is_none_or(|changed| changed.contains(*place)))
                .filter_map(|(place, bytes)| decode(place, bytes))
                .collect();
            let leaving: Vec<Pod> = assignments
                .leaving()
                .iter()
                .filter_map(|(uid, bytes)| decode(&AssignedObjectKey::new("pods", "", uid), bytes))
                .collect();
            (assigned, leaving)
        };
        let (mirrors, assigned): (Vec<Pod>, Vec<Pod>) = assigned.into_iter().partition(MirrorPod::is_mirror_pod);
        let (former, leaving): (Vec<Pod>, Vec<Pod>) = leaving.into_iter().partition(MirrorPod::is_mirror_pod);
        self.take_mirrors(changed, &mirrors, &former);
        let mut workers = self.workers();
        workers.retain(|_, handle| !handle.messages.is_closed());
        for (pod, wanted) in
            assigned.into_iter().map(|pod| (pod, true)).chain(leaving.into_iter().map(|pod| (pod, false)))
        {
            let Some(uid) = pod.metadata.uid.clone() else { continue };
            let pod = Arc::new(pod);
            match workers.get(&uid) {
                Some(handle) if wanted => {
                    let same = handle.view.borrow().spec.metadata.resource_version == pod.metadata.resource_version;
                    if !same && copepod_pods::is_marked_node_lost(&pod) {
                        self.machine.reports.resend(&uid, Instant::now());
                    }
                    if !same {
                        let _ = handle.messages.send(WorkerMessage::Pod(pod));
                    }
                }
                Some(handle) => drop(handle.messages.send(WorkerMessage::Vanished)),
                // A new worker would not know how the pod ended, and report that it never ran.
                None if wanted && self.machine.reports.is_gone(&uid) => {
                    self.machine.reports.resend(&uid, Instant::now())
                }
                None => {
                    let found = self.claim(&uid);
                    let handle = worker::spawn(self.machine.clone(), pod, wanted, found);
                    if !wanted {
                        let _ = handle.messages.send(WorkerMessage::Vanished);
                    }
                    workers.insert(uid, handle);
                }
            }
        }
    }

    /// Mirror pods are assigned to this node like others, but must not run.
    fn take_mirrors(&self, changed: Option<&BTreeSet<AssignedObjectKey>>, told: &[Pod], former: &[Pod]) {
        for uid in former.iter().filter_map(|pod| pod.metadata.uid.as_deref()) {
            if let Err(error) = self.machine.assignments().is_gone(uid) {
                tracing::warn!(uid, %error, "failed to remove a deleted mirror pod from the journal");
            }
        }
        self.mirrors.send_if_modified(|mirrors| {
            let n_before = mirrors.len();
            mirrors.retain(|place, _| changed.is_some_and(|changed| !changed.contains(place)));
            let is_less = mirrors.len() < n_before;
            mirrors.extend(told.iter().map(MirrorPod::read));
            is_less || !told.is_empty()
        });
    }

    /// Starts a static pod, unless it runs already. Returns false while another pod with its name still exists.
    pub fn run_own(&self, pod: &Arc<Pod>) -> bool {
        let own = worker::pod_ref(pod);
        let is_named = |other: &PodRef| (&other.namespace, &other.name) == (&own.namespace, &own.name);
        self.stop_orphaned_pods(|found| is_named(found) && found.uid != own.uid);
        let mut workers = self.workers();
        workers.retain(|_, handle| !handle.messages.is_closed());
        if workers.contains_key(&own.uid) {
            return true;
        }
        if workers.values().any(|handle| is_named(&handle.view.borrow().pod)) {
            return false;
        }
        let found = self.claim(&own.uid);
        workers.insert(own.uid, worker::spawn(self.machine.clone(), pod.clone(), true, found));
        true
    }

    fn orphaned_sandboxes(&self) -> MutexGuard<'_, Vec<SandboxState>> {
        self.orphaned_sandboxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the sandboxes that the agent found at its start for a pod.
    fn claim(&self, uid: &str) -> Vec<SandboxState> {
        self.orphaned_sandboxes().extract_if(.., |sandbox| sandbox.spec.pod.uid == uid).collect()
    }

    /// Stops pods that run here without being assigned. Called once the control plane has sent its assignments.
    fn stop_orphaned_pods(&self, which: impl Fn(&PodRef) -> bool) {
        loop {
            let is_left_out = |pod: &PodRef| {
                let place = AssignedObjectKey::new("pods", &pod.namespace, &pod.name);
                self.machine.assignments().left_out().contains_key(&place)
            };
            let orphans: Vec<PodRef> = self.orphaned_sandboxes().iter().map(|found| found.spec.pod.clone()).collect();
            let orphan = orphans.into_iter().find(|pod| which(pod) && !is_left_out(pod));
            let Some(pod) = orphan else { return };
            tracing::warn!(
                pod = pod.name,
                namespace = pod.namespace,
                uid = pod.uid,
                "stopping a pod that is not assigned to this node"
            );
            self.remove_pod(pod);
        }
    }

    /// Unmounts the volumes of drivers that no pod has, as when the journal was lost. Called once the control plane has
    /// sent its assignments.
    pub fn unmount_orphaned_volumes(&self) {
        for uid in self.machine.csi.pods().into_iter().filter(|uid| self.worker(uid).is_none()) {
            self.remove_pod(PodRef { namespace: String::new(), name: uid.clone(), uid });
        }
    }

    /// Removes what is left of a pod whose object is not known.
    fn remove_pod(&self, pod: PodRef) {
        let found = self.claim(&pod.uid);
        let mut object = Pod::default();
        object.metadata.name = Some(pod.name);
        object.metadata.namespace = Some(pod.namespace);
        object.metadata.uid = Some(pod.uid.clone());
        let handle = worker::spawn(self.machine.clone(), Arc::new(object), false, found);
        let _ = handle.messages.send(WorkerMessage::Vanished);
        self.workers().insert(pod.uid, handle);
    }

    /// Removes the files of released volumes: of all, or of those in `changed`.
    pub fn remove_volumes(&self, changed: Option<&BTreeSet<AssignedObjectKey>>) {
        let assignments = self.machine.assignments();
        let told = assignments.of("persistentvolumes");
        let volumes = told.filter(|(place, _)| changed.is_none_or(|changed| changed.contains(*place)));
        let volumes = volumes.filter_map(|(place, bytes)| decode::<PersistentVolume>(place, bytes));
        let is_own =
            |volume: &PersistentVolume| persistent_volumes::node_to_remove_files(volume) == Some(&self.machine.name);
        volumes.filter(is_own).for_each(|volume| self.machine.storage.remove(volume));
    }

    fn notify_config_changes(&self, places: &BTreeSet<AssignedObjectKey>) {
        const NAMED_BY_PODS: [&str; 5] =
            ["configmaps", "secrets", "persistentvolumeclaims", "csidrivers", "pushedimages"];
        if places.iter().any(|place| place.plural == "pushedimages") {
            self.machine.pushed.changed.notify_one();
        }
        if places.iter().any(|place| place.plural == "volumeattachments") {
            self.machine.csi.attachments.send_replace(());
        }
        let claims: Vec<AssignedObjectKey> = places.iter().filter_map(|place| self.claim_behind(place)).collect();
        let named = places.iter().filter(|place| NAMED_BY_PODS.contains(&place.plural.as_str()));
        let named: Vec<&AssignedObjectKey> = named.chain(&claims).collect();
        if named.is_empty() {
            return;
        }
        for handle in self.workers().values() {
            let pod = handle.view.borrow().spec.clone();
            if references::refers_to_any(&pod, &named) {
                let _ = handle.messages.send(WorkerMessage::Configuration);
            }
        }
    }

    /// The claim by which pods know a volume, or the attachment of one.
    fn claim_behind(&self, place: &AssignedObjectKey) -> Option<AssignedObjectKey> {
        let volume = match place.plural.as_str() {
            "persistentvolumes" => place.name.clone(),
            "volumeattachments" => {
                let attachment: VolumeAttachment = self.machine.object(&place.plural, "", &place.name)?;
                attachment.spec.source.persistent_volume_name?
            }
            _ => return None,
        };
        let claim = persistent_volumes::claim_of_volume(&self.machine.object("persistentvolumes", "", &volume)?)?;
        Some(AssignedObjectKey::new("persistentvolumeclaims", claim.namespace(), claim.name()))
    }

    /// Writes what was not written as it came. Runs for as long as the agent does.
    pub async fn keep_written(&self) {
        loop {
            self.unwritten.notified().await;
            let is_one_of_many = self.machine.cluster().peers.others.len() >= MANY;
            let acted = Instant::now() + if is_one_of_many { ACT_FIRST } else { Duration::ZERO };
            loop {
                tokio::select! {
                    () = tokio::time::sleep_until(self.writes_at().max(acted).into()) => break,
                    // What came now may be more urgent.
                    () = self.unwritten.notified() => (),
                }
            }
            self.write();
        }
    }

    fn writes_at(&self) -> Instant {
        let at = *self.writes_at.lock().unwrap_or_else(PoisonError::into_inner);
        if self.machine.assignments().has_unwritten_slices() { at.endpoints } else { at.rest }
    }

    /// Writes what is not on disk yet.
    pub fn write(&self) {
        let mut assignments = self.machine.assignments();
        let cluster = self.machine.cluster().clone();
        match assignments.write(&cluster.slices, &cluster.peers) {
            Ok(n_bytes) => {
                let took = Duration::from_secs_f64(n_bytes as f64 / WRITE_BYTES_A_SECOND);
                let now = Instant::now();
                let at = NextWrites { endpoints: now + took, rest: now + took.max(PEERS_PAUSE) };
                *self.writes_at.lock().unwrap_or_else(PoisonError::into_inner) = at;
                self.machine.conditions.succeeded(AgentWork::StoreAssignments, Timestamp::now());
            }
            Err(error) => {
                tracing::warn!(%error, "failed to write the node's assignments to disk; they apply, will retry");
                self.machine.conditions.failed(AgentWork::StoreAssignments, &error.to_string(), Timestamp::now());
                let again = Instant::now() + WRITE_AGAIN;
                *self.writes_at.lock().unwrap_or_else(PoisonError::into_inner) =
                    NextWrites { endpoints: again, rest: again };
                self.unwritten.notify_one();
            }
        }
    }

    /// Wakes workers to renew the tokens in volumes before they expire. Runs for as long as the agent does.
    pub async fn keep_tokens(&self) {
        loop {
            for uid in self.machine.tokens.due().await {
                match self.worker(&uid) {
                    Some(worker) => drop(worker.messages.send(WorkerMessage::RefreshVolumes)),
                    None => self.machine.tokens.forget(&uid),
                }
            }
        }
    }

    /// Runs the network's own checks, and reports its condition. Runs for as long as the agent does.
    pub async fn keep_network(&self) {
        let network = &self.machine.backends.network;
        let told = async {
            let Some(mut condition) = network.condition() else { return };
            loop {
                let now = condition.borrow_and_update().clone();
                self.machine.conditions.put_network(now, Timestamp::now());
                if condition.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::join!(network.keep(), told);
    }
}

fn decode<T: FromJson>(place: &AssignedObjectKey, bytes: &bytes::Bytes) -> Option<T> {
    T::from_json(bytes).map_err(|error| tracing::warn!(?place, %error, "failed to decode an object; ignoring it")).ok()
}
