//! How a release stands that the release controller does not follow, by one verdict on each of its workloads.
//!
//! Only one that is seen to work may be offered as a way back.

use copepod_api::{
    Key, PodPhase, Timestamp,
    json::list_at,
    releases::{ReleasePhase, ReleasedObject},
    rollouts::{
        HELD_CONDITION,
        workloads::{judge, pods_of_present_template, rollout_failure},
    },
};
use copepod_store::View;

/// Returns the phase and the message of a release with these members.
pub fn outcome(view: &View, namespace: &str, members: &[ReleasedObject], now: Timestamp) -> (ReleasePhase, String) {
    let problems = members.iter().filter_map(|member| problem(view, &member.key(namespace), now));
    problems.min_by_key(|(phase, _)| *phase != ReleasePhase::Failed).unwrap_or((ReleasePhase::Succeeded, String::new()))
}

fn problem(view: &View, key: &Key, now: Timestamp) -> Option<(ReleasePhase, String)> {
    let workload = view.object(key)?;
    let pods = pods_of_present_template(view, workload)?;
    let mut verdict = judge(view, key, now)?;

    // One ready or finished pod shows that a template works. The others may only be missing a node.
    let works = pods.is_empty() || pods.iter().any(|it| it.facts().is_ready || it.facts().phase == PodPhase::Succeeded);
    let is_held = list_at(workload.value(), "status.conditions").iter().any(|it| it["type"] == HELD_CONDITION);
    if works && !is_held && rollout_failure(workload).is_none() {
        return None;
    }

    let is_crashing = !verdict.container.is_empty();
    if is_crashing && !verdict.has_failed() {
        verdict.reason = format!("container {} of pod {} keeps crashing", verdict.container, verdict.pod);
    }
    let has_failed = is_crashing || verdict.has_failed();
    Some((if has_failed { ReleasePhase::Failed } else { ReleasePhase::Superseded }, verdict.to_string()))
}
