//! Moves the local volumes of nodes whose drain asks for that, and reports each move in the drain's status.
//!
//! One move runs at a time. Its operation identifies the drain, and is deleted in the transaction that reports its
//! outcome. So a new leader continues where the last one stopped, and reports nothing twice.

use std::{sync::Arc, time::Duration};

use copepod_api::{
    Object, Request,
    drain::{DrainFailure, DrainRequest, DrainState, DrainStatus},
    json::set_field,
    k8s_openapi::api::core::v1::Node,
    volume_moves::{MoveRequest, PlannedMove},
    volume_operations::{BudgetPolicy, OperationPhase, OperationSpec, OperationStatus, StoredOperation},
};
use copepod_controllers::nodes::drain::DrainingNodes;
use serde_json::json;

use crate::{
    cluster::failing_disk_advice,
    errors::settled,
    requests::{cancel_operation, create_operation_for, delete_operation, mover, operations},
    targets::plan_moves,
    tasks::Tasks,
    turn::Turn,
};

/// How long a move that cannot be planned is tried again. After a change of leader, the nodes have to reconnect.
const PLANNING_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often the progress of a copy is stored. Each report is a write to the Node.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// How `requested_by` begins in the moves of drains.
const DRAIN_REQUESTER: &str = "the drain of node/";

#[derive(Default)]
pub struct DrainMoves {
    /// A plan has failed. The pause before the next one also discards the answers of the nodes.
    is_resting: bool,
}

/// The drain of a node that is moving its volumes.
struct VolumeDrain<'a> {
    node: &'a Object,
    status: DrainStatus,
    budgets: BudgetPolicy,
    requester: String,
}

impl DrainMoves {
    pub fn run(&mut self, tasks: &mut Tasks<'_>) {
        tasks.run("drains", |turn| self.advance(turn));
    }

    fn advance(&mut self, turn: &mut Turn<'_>) {
        let view = turn.view;
        let drains = Vec::from_iter(DrainingNodes::of(view).cordoned(view).into_iter().filter_map(VolumeDrain::of));

        let mut current = None;
        let mut is_moving = false;
        for operation in operations(view, None).filter(|it| it.spec.requested_by.starts_with(DRAIN_REQUESTER)) {
            if let Some(drain) = drains.iter().find(|drain| drain.has_requested(&operation.spec)) {
                current = Some((drain, operation));
                continue;
            }
            if operation.can_be_cancelled() && !operation.spec.cancel {
                turn.submit([cancel_operation(&operation)]);
            }
            // The move of an earlier drain may still take its volumes back to a node that looks empty.
            let OperationStatus { phase, from, to, .. } = &operation.status;
            is_moving |= !phase.has_ended()
                && drains.first().is_some_and(|drain| [from.as_str(), to.as_str()].contains(&drain.node.key.name()));
        }

        if let Some((drain, operation)) = current {
            return drain.follow(turn, &operation);
        }
        match drains.first() {
            Some(drain) if is_moving => drain.show(turn, "waiting for the move of an earlier drain".to_owned()),
            Some(drain) => self.plan(turn, drain),
            None => self.is_resting = false,
        }
    }

    /// Starts the next move, or lets the drain continue with its pods if the node has no volumes left.
    fn plan(&mut self, turn: &mut Turn<'_>, drain: &VolumeDrain<'_>) {
        let is_overdue = turn.has_lasted(&drain.requester, PLANNING_TIMEOUT);
        if self.is_resting && !turn.has_lasted("rest", RETRY_INTERVAL) {
            return;
        }
        self.is_resting = false;

        let request = MoveRequest { nodes: vec![drain.node.key.name().to_owned()], ..MoveRequest::default() };
        let Ok(plans) = settled(plan_moves(turn, &request)) else { return };
        let refusal = turn.refusal().filter(|it| it.code() != 409).map(|it| it.message().to_owned());
        let problem = match plans.map(|plans| plans.into_iter().next()) {
            Ok(None) => return drain.end(turn, DrainState::MovingPods),
            Ok(Some(planned)) => match planned.problem.clone().or(refusal) {
                Some(why) => format!("{} cannot be moved: {why}", planned.label()),
                None => return drain.start(turn, &planned),
            },
            Err(error) => error.to_string(),
        };

        if is_overdue {
            let advice = failing_disk_advice(turn.view, drain.node.key.name());
            drain.fail(turn, problem + &advice.map(|advice| format!("; {advice}")).unwrap_or_default());
        } else {
            drain.show(turn, problem);
        }
        self.is_resting = true;
        turn.wake_after(Duration::ZERO);
    }
}

impl<'a> VolumeDrain<'a> {
    fn of(node: &'a Arc<Object>) -> Option<VolumeDrain<'a>> {
        let status = DrainStatus::current(&node.meta).filter(|status| status.state == DrainState::MovingVolumes)?;
        if status.is_waiting_for_jobs() {
            return None;
        }

        let budgets = match serde_json::from_str(&status.request).ok()? {
            DrainRequest { disable_eviction: true, .. } => BudgetPolicy::DeletePods,
            DrainRequest { timeout_seconds: None, .. } => BudgetPolicy::TimeOut,
            DrainRequest { .. } => BudgetPolicy::Wait,
        };
        let requester = format!("{DRAIN_REQUESTER}{} at {}", node.key.name(), status.started);
        Some(VolumeDrain { node, status, budgets, requester })
    }

    fn has_requested(&self, spec: &OperationSpec) -> bool {
        spec.requested_by == self.requester && spec.budgets == self.budgets
    }

    fn start(&self, turn: &mut Turn<'_>, planned: &PlannedMove) {
        let spec = OperationSpec {
            budgets: self.budgets,
            requested_by: self.requester.clone(),
            ..OperationSpec::of_move(&planned.request())
        };
        turn.submit(create_operation_for(turn.view, self.node, &planned.namespace, &spec));

        // The write to the Node keeps a second move from starting for the same state of the drain.
        let mut status = self.status.clone();
        status.volumes.progress = format!("{}: moving to {}", planned.label(), planned.to);
        self.store(turn, &status);
    }

    fn follow(&self, turn: &mut Turn<'_>, operation: &StoredOperation) {
        let OperationStatus { phase, message, progress, n_steps, .. } = &operation.status;
        let claims = operation.spec.claims.iter().map(|claim| format!("{}/{claim}", operation.metadata.namespace));
        let label = format!("PVC {}", Vec::from_iter(claims).join(", "));

        if phase.has_ended() {
            turn.submit([delete_operation(operation)]);
            if *phase != OperationPhase::Done {
                return self.fail(turn, format!("failed to move {label}: {message}"));
            }
            let mut status = self.status.clone();
            status.volumes.moved.push(format!("{label} {message}"));
            return self.store(turn, &status);
        }

        let is_step_shown = turn.has_lasted(&format!("step {n_steps}"), PROGRESS_INTERVAL);
        if is_step_shown && *phase == OperationPhase::Fill && !progress.is_empty() {
            if turn.has_lasted(&self.status.volumes.progress, PROGRESS_INTERVAL) {
                self.show(turn, format!("{label}: {progress}"));
            }
        } else if !message.is_empty() {
            self.show(turn, format!("{label}: {message}"));
        }
    }

    fn show(&self, turn: &mut Turn<'_>, progress: String) {
        if self.status.volumes.progress != progress {
            let mut status = self.status.clone();
            status.volumes.progress = progress;
            self.store(turn, &status);
        }
    }

    fn fail(&self, turn: &mut Turn<'_>, message: String) {
        let name = self.node.key.name();
        let hint = match failing_disk_advice(turn.view, name) {
            Some(_) => {
                format!("repair its disk first; the node stays cordoned until you run `copepod uncordon {name}`")
            }
            None => format!("the node stays cordoned; drain it again, or run `copepod uncordon {name}`"),
        };
        self.end(turn, DrainState::Failed { cause: DrainFailure::VolumeMoveFailed, message, hint });
    }

    fn end(&self, turn: &mut Turn<'_>, state: DrainState) {
        let mut status = DrainStatus { state, ..self.status.clone() };
        // The time that the volumes took does not count as a stall of the pods.
        status.workloads.iter_mut().for_each(|entry| entry.progressed = turn.now);
        self.store(turn, &status);
    }

    fn store(&self, turn: &mut Turn<'_>, status: &DrainStatus) {
        let mut patch = status.to_patch();
        set_field(&mut patch, ["metadata", "resourceVersion"], json!(self.node.revision.to_string()));
        turn.submit([Request::merge::<Node>(&mover(), "", self.node.key.name(), patch)]);
    }
}
