//! Distributes what the control plane sends.

mod left_out;

use std::{io, sync::Arc};

use copepod_api::persistent_volumes;
use copepod_assignments::{AssignmentChanges, Assignments, NodeViewReader};
use copepod_cluster_client::EventRecorder;
use copepod_host::NodeInfo;
use copepod_interfaces::PodRef;
use copepod_pod_workers::PodWorkers;
use copepod_proto::nodes::Delta;
use copepod_volume_manager::{LocalVolumes, NodeCsi};
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::data_path::DataPathLoop;

/// Passes each update from the session to the view, and from there to those who act on it.
pub struct Dispatcher {
    node: Arc<NodeInfo>,
    assignments: Arc<Assignments>,
    workers: Arc<PodWorkers>,
    data_path: Arc<DataPathLoop>,
    storage: Arc<LocalVolumes>,
    csi: Arc<NodeCsi>,
    events: Arc<EventRecorder>,
    view: NodeViewReader,
}

impl Dispatcher {
    pub fn new(
        node: Arc<NodeInfo>,
        assignments: Arc<Assignments>,
        workers: Arc<PodWorkers>,
        data_path: Arc<DataPathLoop>,
        storage: Arc<LocalVolumes>,
        csi: Arc<NodeCsi>,
        events: Arc<EventRecorder>,
    ) -> Dispatcher {
        let view = assignments.reader();
        Dispatcher { node, assignments, workers, data_path, storage, csi, events, view }
    }

    /// Every pod of the delta has its worker when this returns, so a later `release` cannot overtake it.
    pub fn apply(&self, delta: Delta) -> io::Result<()> {
        self.act_on(self.assignments.apply(delta)?);
        self.workers.stop_orphaned_pods(|_| true);
        Ok(())
    }

    pub fn release(&self, uid: &str) {
        self.workers.release(uid);
    }

    fn act_on(&self, AssignmentChanges { places, paths, warnings }: AssignmentChanges) {
        warnings.into_iter().for_each(|warning| self.events.warn(warning));
        self.workers.apply(&places);
        let view = self.view.current();
        self.remove_volumes(places.iter().filter_map(|place| view.at(place)));
        self.data_path.update(paths);
    }

    /// Called once the control plane has sent its assignments. Starts the pods that waited for that, removes released
    /// volumes, and unmounts those of drivers that no pod has, as when the journal was lost.
    pub fn confirm_assignments(&self) {
        self.workers.confirm_assignments();
        self.remove_volumes(self.view.current().all().map(|(_, volume)| volume));
        for uid in self.csi.pods().into_iter().filter(|uid| self.workers.get(uid).is_none()) {
            self.workers.remove_pod(PodRef { namespace: String::new(), name: uid.clone(), uid });
        }
    }

    /// Removes the files of those volumes that are released.
    fn remove_volumes(&self, volumes: impl Iterator<Item = Arc<PersistentVolume>>) {
        let own = volumes.filter(|volume| persistent_volumes::node_to_remove_files(volume) == Some(&self.node.name));
        own.for_each(|volume| self.storage.remove(Arc::unwrap_or_clone(volume)));
    }
}
