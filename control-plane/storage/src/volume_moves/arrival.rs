//! Judges whether the pods of a move have come back to work.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use copepod_api::{Key, NodeReadiness, Object, k8s_openapi::api::core::v1::Pod, resource::NODES};
use copepod_forecast::VolumeGroup;
use copepod_store::View;

/// A Deployment's default `progressDeadlineSeconds`. A database may have a long recovery before it.
const READY_MAX: Duration = Duration::from_secs(600);

/// How long a pod has to stay ready. Without a readiness probe, it is ready for a moment even if it crashes at once.
const STEADY_MIN: Duration = Duration::from_secs(3);

/// How long a pod may be unable to start. A volume or a registry that is late takes a few retries of ten seconds.
const STUCK_MAX: Duration = Duration::from_secs(45);

/// Containers that have failed so often do not wait for something that is about to come.
const RESTARTS_MAX: i32 = 3;

/// How long controllers get to create the replacements. A workload may also have been scaled down meanwhile.
const REPLACEMENT_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ArrivalFailure {
    /// The pods do not work on this node.
    #[error("{0}")]
    OnNode(String),
    /// Something has happened that going back would not mend.
    #[error("{0}")]
    Unknown(String),
}

/// The uid of a pod, and how often it has restarted.
type PodRun = (String, i32);

/// Since when each of the pods that are ready has been so.
#[derive(Default)]
struct ReadySpells(BTreeMap<PodRun, Duration>);

impl ReadySpells {
    /// Takes all that are ready now, and returns how many of them have been so for long enough.
    fn count_steady(&mut self, ready: impl Iterator<Item = PodRun>, now: Duration) -> usize {
        let before = std::mem::take(&mut self.0);
        for run in ready {
            let since = before.get(&run).copied().unwrap_or(now);
            self.0.insert(run, since);
        }
        self.0.values().filter(|since| now.saturating_sub(**since) >= STEADY_MIN).count()
    }
}

pub(super) struct ArrivalWatch {
    /// How many pods with a controller were ready before, or could not be scheduled, as after a drain of their node.
    n_expected: usize,
    spells: ReadySpells,
    stuck_since: Option<Duration>,
    complete_since: Option<Duration>,
}

impl ArrivalWatch {
    pub fn of(before: &VolumeGroup) -> ArrivalWatch {
        let counts = |pod: &&Arc<Object>| {
            let is_job = pod.meta.controller().map(|owner| owner.kind == "Job");
            let is_stranded = pod.node.is_none() && pod.value()["spec"]["schedulingGates"][0].is_null();
            (pod.facts().is_ready || is_stranded) && !pod.meta.is_terminating() && is_job == Some(false)
        };
        ArrivalWatch {
            n_expected: before.pods.values().filter(counts).count(),
            spells: ReadySpells::default(),
            stuck_since: None,
            complete_since: None,
        }
    }

    /// What the move still waits for, `elapsed` after its switch.
    pub fn look(
        &mut self,
        view: &View,
        group: &VolumeGroup,
        elapsed: Duration,
    ) -> Result<Option<String>, ArrivalFailure> {
        let pods = group.pods.values().filter(|pod| !pod.meta.is_terminating());
        let (ready, late): (Vec<_>, Vec<_>) = pods.partition(|pod| pod.facts().is_ready);
        let runs = ready.iter().map(|pod| (pod.meta.uid.clone(), pod.facts().restarts));
        if self.spells.count_steady(runs, elapsed) >= self.n_expected {
            return Ok(None);
        }
        if ready.len() >= self.n_expected && elapsed <= READY_MAX + STEADY_MIN {
            self.complete_since = None;
            return Ok(Some("checking that its pods stay ready".to_owned()));
        }
        let node = view.object(&Key::new(NODES, "", group.node.as_str()));
        if node.is_none_or(|node| node.node_facts().health == NodeReadiness::Unknown) {
            return Err(ArrivalFailure::Unknown(format!("node {} has stopped reporting", group.node)));
        }
        let obstacle =
            late.iter().find_map(|pod| Some(format!("pod {} cannot start: {}", pod.key.name(), obstacle(pod)?)));
        let has_lasted = |since: &mut Option<Duration>, holds: bool, max: Duration| {
            *since = holds.then(|| since.unwrap_or(elapsed));
            since.is_some_and(|since| elapsed.saturating_sub(since) > max)
        };
        let is_stuck = has_lasted(&mut self.stuck_since, obstacle.is_some(), STUCK_MAX);
        let is_complete = has_lasted(&mut self.complete_since, late.is_empty(), REPLACEMENT_MAX);
        if let Some(pod) = late.iter().find(|pod| pod.facts().restarts >= RESTARTS_MAX) {
            return Err(ArrivalFailure::OnNode(format!("pod {} keeps crashing", pod.key.name())));
        }
        match (late.first().map(|pod| pod.key.name()), obstacle) {
            (_, Some(why)) if is_stuck => Err(ArrivalFailure::OnNode(why)),
            (Some(pod), _) if elapsed > READY_MAX => Err(ArrivalFailure::OnNode(format!(
                "pod {pod} is not ready after {} minutes",
                READY_MAX.as_secs() / 60
            ))),
            (Some(pod), _) => Ok(Some(format!("waiting for pod {pod} to become ready"))),
            (None, _) if is_complete && ready.is_empty() => {
                Err(ArrivalFailure::Unknown("no pod has replaced the evicted".to_owned()))
            }
            (None, _) if is_complete => Ok(None),
            (None, _) => Ok(Some("waiting for its pods to be replaced".to_owned())),
        }
    }
}

/// A container that is only being created, or whose image is being pulled, waits without a message.
fn obstacle(pod: &Object) -> Option<String> {
    let status = pod.decoded::<Pod>().ok()?.status?;
    let unplaced =
        status.conditions.into_iter().flatten().find(|it| it.type_ == "PodScheduled" && it.status == "False");
    let containers = status.init_container_statuses.into_iter().chain(status.container_statuses).flatten();
    let waiting = containers.filter_map(|container| container.state?.waiting?.message);
    unplaced.and_then(|unplaced| unplaced.message).into_iter().chain(waiting).find(|why| !why.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_counts_once_it_has_stayed_ready_without_a_restart() {
        let mut spells = ReadySpells::default();
        let mut count = |second: u64, ready: &[(&str, i32)]| {
            let runs = ready.iter().map(|(uid, restarts)| ((*uid).to_owned(), *restarts));
            spells.count_steady(runs, Duration::from_secs(second))
        };
        assert_eq!(count(10, &[("steady", 0), ("restarts", 0), ("flaps", 0)]), 0);
        assert_eq!(count(12, &[("steady", 0), ("restarts", 0)]), 0);
        assert_eq!(count(13, &[("steady", 0), ("restarts", 1), ("flaps", 0)]), 1);
        assert_eq!(count(16, &[("steady", 0), ("restarts", 1), ("flaps", 0)]), 3);
    }
}
