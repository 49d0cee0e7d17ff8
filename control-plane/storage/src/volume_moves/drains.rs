//! Moves the local volumes of nodes whose drain asks for that, and reports each move in the drain's status.
//!
//! A move ends with the leader that runs it. The next leader finds the drain still in the state `MovingVolumes`, and
//! starts again with the volumes that are left.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    Key, Request, Timestamp,
    drain::{DrainFailure, DrainRequest, DrainState, DrainStatus},
    json::set_field,
    k8s_openapi::api::core::v1::Node,
    resource::NODES,
    volume_moves::{MoveReport, MoveRequest, PlannedMove},
};
use copepod_base::task;
use copepod_controllers::nodes::drain::DrainingNodes;
use copepod_store::View;
use serde_json::json;
use tokio::sync::mpsc;

use super::{OnBudgetRefusal, VolumeMoves, mover};

/// How long a move that cannot be planned is tried again. After a change of leader, the nodes have to reconnect, and the
/// interrupted move has to be cleaned up.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a drain without a timeout lets a disruption budget delay a move. Its pods get the same time.
const BUDGET_TIMEOUT: Duration = Duration::from_mins(10);

/// How often the progress of a copy is stored. Each report is a write to the Node.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How many reports of a move may wait for the store.
const REPORTS_AHEAD: usize = 64;

/// The drain of one node, as long as it has the same request and is moving volumes.
struct VolumeDrain<'a> {
    moves: &'a Arc<VolumeMoves>,
    node: String,
    request: String,
}

/// Runs on the leader until dropped.
pub async fn move_for_drains(moves: Arc<VolumeMoves>) {
    loop {
        let view = moves.store().view();
        let mut events = moves.store().watch(Some(NODES), view.revision());
        let next = next_drain(&moves, &view);
        drop(view);

        match next {
            Some(drain) => {
                // Dropping the work cancels the move that is in progress.
                tokio::select! {
                    () = drain.move_all() => {}
                    () = drain.until_over() => {}
                }
            }
            None => drop(events.next().await),
        }
    }
}

fn next_drain<'a>(moves: &'a Arc<VolumeMoves>, view: &View) -> Option<VolumeDrain<'a>> {
    DrainingNodes::of(view).cordoned(view).into_iter().find_map(|node| {
        let status = DrainStatus::current(&node.meta).filter(|status| status.state == DrainState::MovingVolumes)?;
        Some(VolumeDrain { moves, node: node.key.name().to_owned(), request: status.request })
    })
}

impl VolumeDrain<'_> {
    async fn move_all(&self) {
        let state = match self.move_each().await {
            Ok(()) => DrainState::MovingPods,
            Err(message) => DrainState::Failed {
                cause: DrainFailure::VolumeMoveFailed,
                message,
                hint: format!("the node stays cordoned; drain it again, or run `copepod uncordon {}`", self.node),
            },
        };

        // The time that the volumes took does not count as a stall of the pods.
        let now = Timestamp::now();
        self.update(|status| {
            status.state = state.clone();
            status.workloads.iter_mut().for_each(|entry| entry.progressed = now);
        })
        .await;
    }

    async fn move_each(&self) -> Result<(), String> {
        while let Some(planned) = self.next_move().await? {
            let outcome = self.carry_out(&planned).await;
            let label = planned.label();
            let done = outcome.map_err(|why| format!("failed to move {label}: {why}"))?;
            self.update(|status| status.volumes.moved.push(format!("{label} {done}"))).await;
        }
        Ok(())
    }

    /// Plans the next move, or returns `None` if the node has no volumes left.
    async fn next_move(&self) -> Result<Option<PlannedMove>, String> {
        let began = Instant::now();
        loop {
            let moves = self.moves.clone();
            let request = MoveRequest { nodes: vec![self.node.clone()], ..MoveRequest::default() };
            let planned = task::blocking("drain volume plan", move || moves.plan(&request)).await;
            let first = planned.map_err(|error| error.to_string())?.map(|moves| moves.into_iter().next());

            let problem = match first {
                Ok(None) => return Ok(None),
                Ok(Some(planned)) => match &planned.problem {
                    Some(why) => format!("{} cannot be moved: {why}", planned.label()),
                    None => return Ok(Some(planned)),
                },
                Err(why) => why,
            };
            if began.elapsed() > PLANNING_TIMEOUT {
                return Err(problem);
            }
            self.update(|status| status.volumes.progress.clone_from(&problem)).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Runs a move, and returns its last report.
    async fn carry_out(&self, planned: &PlannedMove) -> Result<String, String> {
        let moves = self.moves.clone();
        let request = planned.request();
        let on_refusal = match serde_json::from_str::<DrainRequest>(&self.request).map_err(|error| error.to_string())? {
            DrainRequest { disable_eviction: true, .. } => OnBudgetRefusal::DeletePods,
            DrainRequest { timeout_seconds: None, .. } => OnBudgetRefusal::FailAfter(BUDGET_TIMEOUT),
            DrainRequest { .. } => OnBudgetRefusal::Wait,
        };

        let (reports, mut received) = mpsc::channel(REPORTS_AHEAD);
        let running = task::blocking("drain volume move", move || moves.run(&request, on_refusal, &reports));

        let mut stored = Instant::now();
        while let Some(report) = received.recv().await {
            let line = match report {
                MoveReport::Step(line) => line,
                MoveReport::Progress(line) if stored.elapsed() >= PROGRESS_INTERVAL => line,
                _ => continue,
            };
            self.update(|status| status.volumes.progress = format!("{}: {line}", planned.label())).await;
            stored = Instant::now();
        }

        match running.await.map_err(|error| error.to_string())? {
            MoveReport::Done(line) => Ok(line),
            MoveReport::Failed(why) => Err(why),
            other => Err(format!("the move has ended with the report {other:?}")),
        }
    }

    /// Returns when the drain has ended, was replaced, or has moved on to its pods.
    async fn until_over(&self) {
        loop {
            let view = self.moves.store().view();
            let mut events = self.moves.store().watch(Some(NODES), view.revision());
            if self.status(&view).is_none() {
                return;
            }
            drop(view);
            drop(events.next().await);
        }
    }

    fn status(&self, view: &View) -> Option<DrainStatus> {
        let status = DrainStatus::current(&view.object(&self.key())?.meta)?;
        (status.request == self.request && status.state == DrainState::MovingVolumes).then_some(status)
    }

    /// Changes the stored status, unless the drain is over.
    async fn update(&self, change: impl Fn(&mut DrainStatus)) {
        loop {
            let view = self.moves.store().view();
            let Some((mut status, node)) = self.status(&view).zip(view.object(&self.key())) else { return };
            change(&mut status);

            let mut patch = status.to_patch();
            set_field(&mut patch, ["metadata", "resourceVersion"], json!(node.revision.to_string()));
            drop(view);

            let request = Request::merge::<Node>(&mover(), "", &self.node, patch);
            let Err(why) = self.moves.store().submit(vec![request]).await else { return };
            tracing::debug!(node = self.node, error = why.message(), "failed to store the status of a drain; retrying");
            tokio::time::sleep(if why.code() == 409 { RETRY_INTERVAL / 50 } else { RETRY_INTERVAL }).await;
        }
    }

    fn key(&self) -> Key {
        Key::new(NODES, "", self.node.as_str())
    }
}
