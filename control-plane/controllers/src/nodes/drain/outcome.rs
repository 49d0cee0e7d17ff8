//! Says what a finished move has done to its workload.

use std::collections::BTreeSet;

use copepod_api::{
    drain::{MoveMethod, MoveState},
    k8s_openapi::api::batch::v1::Job,
};
use copepod_store::View;

use super::{assessment::ActiveMove, workload::Replacer};
use crate::workloads::pod_moves;

/// Kubernetes' default for a Job's `backoffLimit`.
const DEFAULT_BACKOFF_LIMIT: i32 = 6;

/// The final state of a move, and a predicate whose subject is the workload.
pub fn describe(view: &View, active: &ActiveMove<'_>) -> (MoveState, String) {
    let entry = &active.entry;
    let drained = active.nodes.join(", ");
    let until = format!("until {drained} {} back", if active.nodes.len() == 1 { "is" } else { "are" });

    // Pods stay if their template or another program binds them to the node, or if the drain has not selected them.
    let placed = &active.pods.placed;
    let n_staying = placed.iter().filter(|pod| active.nodes.contains(&pod.node.as_deref().unwrap_or(""))).count();
    if n_staying > 0 {
        let state = if n_staying == placed.len() { MoveState::Down } else { MoveState::Reduced };
        let reason = if active.pods.is_pinned() { format!(": {}", entry.reason) } else { String::new() };
        return (state, format!("keeps pods on {drained}, which stop if their machine does{reason}"));
    }

    match active.pods.replacer {
        Replacer::Nobody => return (MoveState::Lost, format!("is deleted, and {}", entry.reason)),
        Replacer::Job if !entry.is_evicted => {
            return (MoveState::Moved, format!("has ended its run on {drained} without interruption"));
        }
        Replacer::Job if has_failed(active) => {
            return (MoveState::Lost, "is interrupted and fails, because it has no attempts left".to_owned());
        }
        Replacer::Job if entry.method == MoveMethod::Stop => {
            return (MoveState::Down, format!("is interrupted, and cannot start again {until}: {}", entry.reason));
        }
        Replacer::Job => return (MoveState::Restarted, "is interrupted, and restarts on another node".to_owned()),
        Replacer::Operator if entry.stranded > 0 && entry.method != MoveMethod::Stop => {
            return (MoveState::Unknown, "has its pods evicted; its operator decides what follows".to_owned());
        }
        Replacer::Operator | Replacer::Set => {}
    }

    let n_before = entry.placed_before.min(active.pods.wanted);
    let n_left = n_before.saturating_sub(entry.stranded);
    if entry.stranded > 0 && n_left == 0 {
        return (MoveState::Down, format!("is down {until}: {}", entry.reason));
    }
    if entry.stranded > 0 {
        return (MoveState::Reduced, format!("runs {n_left} of {n_before} replicas {until}: {}", entry.reason));
    }

    let targets: BTreeSet<&str> = active.replacements().filter_map(|pod| pod.node.as_deref()).collect();
    let targets = Vec::from_iter(targets).join(", ");
    if targets.is_empty() {
        return (MoveState::Moved, format!("leaves {drained}, and needs no replacement"));
    }
    if entry.ready_before == 0 {
        return (MoveState::Restarted, format!("restarts on {targets}; it was not ready before the drain"));
    }
    match entry.method {
        MoveMethod::StartFirst => (MoveState::Moved, format!("moves to {targets} without downtime")),
        MoveMethod::StopFirst if n_before > 1 => {
            let pace = if shares_a_claim(view, active) { "all replicas together" } else { "one replica at a time" };
            (MoveState::Restarted, format!("restarts on {targets}, {pace}, because {}", entry.reason))
        }
        MoveMethod::StopFirst => (MoveState::Restarted, format!("restarts on {targets}, because {}", entry.reason)),
        MoveMethod::Stop => (MoveState::Restarted, format!("restarts on {targets}")),
    }
}

/// Whether several replicas use a PVC that only one node can attach, so that none starts before all have stopped.
fn shares_a_claim(view: &View, active: &ActiveMove<'_>) -> bool {
    let mut seen = BTreeSet::new();
    let mut claims = active.pods.placed.iter().flat_map(|pod| pod_moves::single_node_claims(view, pod));
    claims.any(|claim| !seen.insert(claim))
}

/// Whether a Job has failed, which an eviction causes if it uses up the last attempt.
fn has_failed(active: &ActiveMove<'_>) -> bool {
    let Some(job) = active.pods.object.and_then(|object| object.typed::<Job>().ok()) else { return false };
    let limit = job.spec.as_ref().and_then(|spec| spec.backoff_limit).unwrap_or(DEFAULT_BACKOFF_LIMIT);
    job.status.as_ref().and_then(|status| status.failed).unwrap_or(0) > limit
}
