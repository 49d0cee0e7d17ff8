//! The interface of a worker for the rest of the agent.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::CollectMap;
use copepod_interfaces::PodRef;
use copepod_volumes::PreparedVolumes;
use k8s_openapi::api::core::v1::Pod;
use tokio::{
    sync::{mpsc, watch},
    task::AbortHandle,
};

use super::{
    PodWorker,
    message::{PodEviction, WorkerMessage},
};

/// Sends messages to a worker, and has its view.
#[derive(Clone)]
pub struct WorkerHandle {
    pub(crate) messages: mpsc::UnboundedSender<WorkerMessage>,
    pub view: watch::Receiver<PodView>,
    pub(crate) task: AbortHandle,
}

impl WorkerHandle {
    pub fn evict(&self, eviction: PodEviction) {
        self.send(WorkerMessage::Evict(Box::new(eviction)));
    }

    /// The machine shuts down, and the pod's containers have this many seconds to end.
    pub fn shut_down(&self, seconds: i64) {
        self.send(WorkerMessage::NodeShutdown(seconds));
    }

    /// A worker that has ended needs no message.
    pub(crate) fn send(&self, message: WorkerMessage) {
        let _ = self.messages.send(message);
    }
}

/// What tunnels need to know about a pod.
#[derive(Clone, Default)]
pub struct PodView {
    pub pod: PodRef,
    pub spec: Arc<Pod>,
    pub ips: Vec<String>,
    /// The id of the sandbox, if it is ready.
    pub sandbox: Option<String>,
    /// The newest run of each container.
    pub runs: BTreeMap<String, RunView>,
    /// Its volumes are prepared, so a container may start at any moment.
    pub has_volumes: bool,
    pub volumes: PreparedVolumes,
    pub gone: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunView {
    pub id: String,
    pub attempt: u32,
    pub running: bool,
}

impl PodWorker {
    pub(super) fn show(&self) {
        let runs = self.observed.containers.iter().filter_map(|(name, seen)| {
            let run = seen.run.as_ref()?;
            let running = seen.running().is_some();
            Some((name.clone(), RunView { id: run.id.clone(), attempt: run.attempt, running }))
        });
        let runs: BTreeMap<String, RunView> = runs.collect_map();
        let ips = self.ips();
        let gone = self.observed.gone;
        let has_volumes = matches!(self.observed.volumes, copepod_pods::VolumeSetup::Done);
        let sandbox = Some(self.current_sandbox()).filter(|id| !id.is_empty());
        self.view.send_if_modified(|view| {
            let changed = view.runs != runs
                || view.ips != ips
                || view.gone != gone
                || view.has_volumes != has_volumes
                || view.volumes != self.volumes
                || view.sandbox != sandbox
                || !Arc::ptr_eq(&view.spec, &self.pod);
            if changed {
                *view = PodView {
                    pod: self.pod_ref.clone(),
                    spec: self.pod.clone(),
                    ips,
                    sandbox,
                    runs,
                    has_volumes,
                    volumes: self.volumes.clone(),
                    gone,
                };
            }
            changed
        });
    }
}
