//! Watches on which ports the replicas of a Deployment listen, if they have no probes.
//!
//! A rollout waits for each new pod to open its ports, so a container is checked often at first, and less often as it ages.

use std::{path::PathBuf, sync::Arc, time::Duration};

use copepod_api::{Timestamp, listening_ports::ListeningPorts};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::mpsc;

use super::{PodWorker, WorkerMessage, WorkerParts};

const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The age at which a container is assumed to have opened all its ports.
const AGE_MAX: Duration = Duration::from_secs(600);

/// The watch that lasts while one container runs.
pub struct PortWatch {
    parts: Arc<WorkerParts>,
    messages: mpsc::UnboundedSender<WorkerMessage>,
    netns: PathBuf,
    started_at: Timestamp,
}

impl PodWorker {
    /// Returns the watch for a running container, or `None` if the pod needs none or its sockets cannot be seen.
    pub(super) fn port_watch(&self, container: &str) -> Option<PortWatch> {
        let (_, started_at) = self.observed.containers.get(container)?.running()?;
        if !is_watched(&self.pod) {
            return None;
        }

        let netns = self.parts.runtime.network_namespace(&self.current_sandbox())?;
        Some(PortWatch { parts: self.parts.clone(), messages: self.messages.clone(), netns, started_at })
    }
}

impl PortWatch {
    pub async fn ports(&self) -> Option<ListeningPorts> {
        self.parts.sandboxes.listening_ports(&self.netns).await
    }

    /// Sends the ports that remain without the container. Its next run would otherwise seem to listen when it starts.
    pub async fn report_after_exit(&self) {
        let ports = self.ports().await;
        let _ = self.messages.send(WorkerMessage::Listening(ports));
    }

    /// Sends the ports to the worker whenever they change.
    pub async fn run(&self) {
        let mut sent = None;
        let mut age = Timestamp::now().duration_since(self.started_at).unsigned_abs();
        loop {
            let ports = self.ports().await;
            if sent.as_ref() != Some(&ports) {
                let _ = self.messages.send(WorkerMessage::Listening(ports.clone()));
                sent = Some(ports);
            }
            if age >= AGE_MAX {
                return;
            }

            let interval = INTERVAL_MIN.max(age / 10);
            tokio::time::sleep(interval).await;
            age += interval;
        }
    }
}

fn is_watched(pod: &Pod) -> bool {
    let has_probe = |container: &Container| container.readiness_probe.is_some() || container.startup_probe.is_some();
    pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "ReplicaSet")
        && !pod.spec.iter().flat_map(|spec| &spec.containers).all(has_probe)
        && !spec::is_host_network(pod)
}
