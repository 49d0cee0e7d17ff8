//! Carries what a session receives to the agent's main thread, in order.
//!
//! Applying an update writes to the disk, which the session must not wait for. Each session has a queue of its own, and
//! what it leaves there is dropped: the next session asks for everything since the last update that was applied.

use std::sync::{Arc, Mutex};

use copepod_api::Timestamp;
use copepod_assignments::NodeViewReader;
use copepod_base::lock;
use copepod_cluster_client::StatusManager;
use copepod_host::{node_conditions::NodeConditions, stalls::AgentWork};
use copepod_kubelet_api::TunnelOpener;
use copepod_proto::nodes::{Delta, HistoryMark, OpenTunnel};
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use crate::dispatcher::Dispatcher;

/// With this many updates waiting, the session stops reading, and the server later sends the difference.
const WAITING_MAX: usize = 256;

pub enum SessionUpdate {
    Delta(Delta),
    /// The uid of a pod to which no node sends traffic any more.
    Released(String),
    /// With the connection to the server, and the server's address.
    OpenTunnel(Box<(Channel, String, OpenTunnel)>),
    /// This machine is not the node any more. Nothing follows.
    StopPods,
}

/// What has come of the updates of one session.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UpdateProgress {
    /// Whether the first delta was applied, which says what is assigned to this node.
    pub has_assignments: bool,
    pub is_node_deleted: bool,
    /// Why a delta could not be applied. No update after it is.
    pub failure: Option<String>,
}

/// How far the node has come. It is a copy, because the view is locked while the journal is written.
#[derive(Clone, Copy, Default)]
pub struct AppliedPoint {
    /// The revision after which a new session continues; zero for everything.
    pub revision: u64,
    /// That of the last delta that was applied.
    pub mark: HistoryMark,
}

type OpenedQueue = (mpsc::Receiver<SessionUpdate>, watch::Sender<UpdateProgress>);

/// The sessions' end.
pub struct UpdateQueues {
    opened: mpsc::UnboundedSender<OpenedQueue>,
    applied_point: Arc<Mutex<AppliedPoint>>,
}

impl UpdateQueues {
    pub fn open(&self) -> (mpsc::Sender<SessionUpdate>, watch::Receiver<UpdateProgress>) {
        let (queue, updates) = mpsc::channel(WAITING_MAX);
        let (progress, watcher) = watch::channel(UpdateProgress::default());
        // If the agent is shutting down, the queue is closed at once.
        let _ = self.opened.send((updates, progress));
        (queue, watcher)
    }

    pub fn applied_point(&self) -> AppliedPoint {
        *lock(&self.applied_point)
    }

    /// Returns when all assigned pods have been told to stop.
    pub async fn stop_pods(&self) {
        let (queue, _) = self.open();
        let _ = queue.send(SessionUpdate::StopPods).await;
        queue.closed().await;
    }
}

/// The main thread's end.
pub struct UpdateApplier {
    pub view: NodeViewReader,
    pub dispatcher: Arc<Dispatcher>,
    pub tunnels: Arc<TunnelOpener>,
    pub statuses: Arc<StatusManager>,
    pub conditions: Arc<NodeConditions>,
}

impl UpdateApplier {
    /// Returns the sessions' end, and the loop that applies their updates for as long as the agent runs.
    pub fn connect(self) -> (UpdateQueues, impl Future<Output = ()>) {
        let (opened, mut queues) = mpsc::unbounded_channel::<OpenedQueue>();
        let applied_point = Arc::new(Mutex::new(self.applied_point(HistoryMark::default())));
        let published = applied_point.clone();
        let work = async move {
            while let Some((updates, progress)) = queues.recv().await {
                self.apply_all(updates, &progress, &published).await;
            }
            std::future::pending().await
        };
        (UpdateQueues { opened, applied_point }, work)
    }

    async fn apply_all(
        &self,
        mut updates: mpsc::Receiver<SessionUpdate>,
        progress: &watch::Sender<UpdateProgress>,
        applied_point: &Mutex<AppliedPoint>,
    ) {
        let mut now = UpdateProgress::default();
        while let Some(update) = updates.recv().await.filter(|_| !updates.is_closed()) {
            let is_last = matches!(update, SessionUpdate::StopPods);
            match update {
                SessionUpdate::Delta(delta) => self.apply_delta(delta, &mut now, applied_point),
                SessionUpdate::Released(uid) => self.dispatcher.release(&uid),
                SessionUpdate::OpenTunnel(tunnel) => {
                    let (channel, server, open) = *tunnel;
                    self.tunnels.clone().open(channel, server, open);
                }
                SessionUpdate::StopPods => {
                    if let Err(error) = self.dispatch(Delta { reset: true, ..Delta::default() }, applied_point) {
                        tracing::warn!(%error, "failed to stop the pods that are no longer this machine's");
                    }
                }
            }
            progress.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
            if is_last || now.failure.is_some() {
                return;
            }
        }
    }

    fn apply_delta(&self, delta: Delta, progress: &mut UpdateProgress, applied_point: &Mutex<AppliedPoint>) {
        let was_registered = self.is_registered();
        if let Err(error) = self.dispatch(delta, applied_point) {
            progress.failure = Some(format!("failed to apply an update: {error}"));
            return;
        }
        if was_registered != self.is_registered() {
            progress.is_node_deleted = was_registered;
        }
        if !progress.has_assignments {
            // Only now the agent knows which pods are still assigned to this node, and so may be reported and started.
            self.statuses.resend_all(std::time::Instant::now());
            self.dispatcher.confirm_assignments();
            self.conditions.succeeded(AgentWork::ApplyAssignments, Timestamp::now());
            progress.has_assignments = true;
        }
    }

    fn dispatch(&self, delta: Delta, applied_point: &Mutex<AppliedPoint>) -> std::io::Result<()> {
        // A session that begins meanwhile cannot know what the node will have.
        lock(applied_point).revision = 0;
        let mark = delta.mark.unwrap_or_default();
        let applied = self.dispatcher.apply(delta);
        let reached = self.applied_point(if applied.is_ok() { mark } else { HistoryMark::default() });
        *lock(applied_point) = reached;
        applied
    }

    fn applied_point(&self, mark: HistoryMark) -> AppliedPoint {
        AppliedPoint { revision: self.view.current().resume_revision(), mark }
    }

    /// Every node knows the routes of all nodes, its own included. If its own is removed, the node was deleted.
    fn is_registered(&self) -> bool {
        self.view.current().network().peers.own.is_some()
    }
}
