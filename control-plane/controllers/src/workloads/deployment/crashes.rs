//! Counts the crashes of a ReplicaSet's containers after its rollout.
//!
//! The restart count of a container includes exits with status 0, and its status has only the last exit codes. So the
//! Deployment's controller records each crash that it sees in an annotation of the set.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Timestamp,
    k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod},
    pod::status,
    resource::PODS,
};
use copepod_store::View;
use serde_json::json;

use crate::{planned_outages::PlannedOutage, pods};

/// The annotation of a ReplicaSet that has its `CrashRecord`.
pub const CRASHES: &str = "copepod.io/crashes";

/// How many crashes of one container fail a completed rollout.
const REPEATED_CRASHES: usize = 3;

/// Limits the size of the annotation. The containers with the most restarts are kept.
const CONTAINERS_MAX: usize = 50;

/// The numbers of the runs that crashed, by `POD/CONTAINER`.
#[derive(Default)]
pub struct CrashRecord(BTreeMap<String, BTreeSet<i32>>);

impl CrashRecord {
    /// Reads the annotation. If somebody has damaged it, the count starts again.
    pub fn parse(annotation: Option<&str>) -> CrashRecord {
        CrashRecord(annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default())
    }

    pub fn to_annotation(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| json!(self.0).to_string())
    }

    /// Adds the crashes that the pods of a set report now, unless a planned outage explains them. Forgets deleted pods.
    pub fn updated(mut self, view: &View, set_uid: &str, outage: PlannedOutage, now: Timestamp) -> CrashRecord {
        let own = view.dependents(set_uid).filter(|it| it.key.resource == PODS && !it.meta.is_terminating());

        let mut crashed = Vec::new();
        for object in own.filter(|pod| !pods::is_ready(pod) || pod.facts().restarts > 0) {
            let Ok(pod) = object.decoded::<Pod>() else { continue };
            for container in status::all_containers(&pod) {
                let name = format!("{}/{}", object.key.name(), container.name);
                let mut runs = self.0.remove(&name).unwrap_or_default();
                if runs.len() < REPEATED_CRASHES {
                    let unexplained = crashed_runs(container).filter(|(_, end)| !outage.explains_exit(end, now));
                    runs.extend(unexplained.map(|(run, _)| run));
                }
                if !runs.is_empty() {
                    crashed.push((container.restart_count, name, runs));
                }
            }
        }

        crashed.sort();
        CrashRecord(crashed.into_iter().rev().take(CONTAINERS_MAX).map(|(_, name, runs)| (name, runs)).collect_map())
    }

    pub fn keeps_crashing(&self, pod: &str, container: &str) -> bool {
        self.0.get(&format!("{pod}/{container}")).is_some_and(|runs| runs.len() >= REPEATED_CRASHES)
    }
}

/// Returns the number and the end of each run that a status reports as crashed.
fn crashed_runs(container: &ContainerStatus) -> impl Iterator<Item = (i32, &ContainerStateTerminated)> {
    // While a container waits for its restart, `lastState` describes the current run.
    let current = container.restart_count;
    let last = if status::waiting(container).is_some() { current } else { current.saturating_sub(1) };

    let ends = [(current, status::terminated(container)), (last, status::last_terminated(container))];
    ends.into_iter()
        .filter_map(|(run, end)| Some((run, end?)))
        .filter(|(_, end)| end.exit_code != 0 && !status::is_interruption(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reboot_is_no_crash() {
        for (reason, expected) in [("Unknown", 0), ("ContainerStatusUnknown", 0), ("OOMKilled", 1), ("Error", 1)] {
            let mut container = ContainerStatus { restart_count: 1, ..Default::default() };
            let end = ContainerStateTerminated { exit_code: 137, reason: Some(reason.into()), ..Default::default() };
            container.last_state.get_or_insert_default().terminated = Some(end);
            assert_eq!(crashed_runs(&container).count(), expected, "{reason}");
        }
    }
}
