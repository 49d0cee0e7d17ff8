//! The symptom of a workload whose pod a node has evicted.

use std::collections::BTreeMap;

use copepod_api::Timestamp;
use copepod_diagnosis::{RecentEviction, eviction_fix, recent_evictions};
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;

use super::{RECENT, Symptom};

pub(super) fn symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let mut by_workload: BTreeMap<FindingSubject, Vec<RecentEviction>> = BTreeMap::new();
    for eviction in recent_evictions(view, None, RECENT, now) {
        by_workload.entry(eviction.workload.clone()).or_default().push(eviction);
    }

    by_workload.into_values().filter_map(|evictions| symptom(view, &evictions)).collect()
}

/// Describes the latest of a workload's evictions, and counts the others.
fn symptom(view: &View, evictions: &[RecentEviction]) -> Option<Symptom> {
    let (latest, earlier) = evictions.split_first()?;
    let others = match earlier.len() {
        0 => String::new(),
        n => format!(", after {n} more within {} minutes", RECENT.as_mins()),
    };

    let message = format!("{} was evicted from node {}{others}: {}", latest.pod, latest.node, latest.message);
    let fix = eviction_fix(view, &latest.workload.key(), &latest.message);
    Some(Symptom::new(AlertRule::POD_EVICTED, latest.workload.clone(), message, fix))
}

#[cfg(test)]
mod tests {
    use copepod_api::Object;
    use serde_json::json;

    use super::*;
    use crate::tests::{at, object, view};

    const CAUSE: &str = "The node was low on resource: memory. The pod was using 300.0 MiB, and usually uses 2.0 MiB.";

    fn event(pod: &str, second: i64) -> Object {
        let event = json!({
            "metadata": {"creationTimestamp": at(second)}, "lastTimestamp": at(second),
            "reason": "Evicted", "message": CAUSE, "source": {"host": "n1"},
            "involvedObject": {"kind": "Pod", "name": pod, "uid": pod},
            "related": {"kind": "Deployment", "name": "web"},
        });
        object("Event", &format!("{pod}.1"), event)
    }

    fn pod(name: &str, second: i64) -> Object {
        let owner = json!({"kind": "ReplicaSet", "name": "web-1", "uid": "web-1", "controller": true});
        let unready = json!({"type": "Ready", "status": "False", "lastTransitionTime": at(second)});
        let pod = json!({
            "metadata": {"ownerReferences": [owner]}, "spec": {"nodeName": "n1", "containers": []},
            "status": {"phase": "Failed", "reason": "Evicted", "message": CAUSE, "conditions": [unready]},
        });
        object("Pod", name, pod)
    }

    fn described(objects: Vec<Object>, second: i64) -> Vec<String> {
        let describe = |symptom: Symptom| {
            let (message, cure) = symptom.text.unwrap();
            assert!(cure.contains("resources.limits.memory"), "{cure}");
            format!("{}: {message}", symptom.object)
        };
        symptoms(&view(objects), at(second)).into_iter().map(describe).collect()
    }

    #[test]
    fn the_pod_or_its_event_is_enough_and_both_count_once() {
        for records in [vec![pod("a", 100)], vec![event("a", 100)], vec![pod("a", 100), event("a", 100)]] {
            assert_eq!(described(records, 105), [format!("deployment/web: pod/a was evicted from node n1: {CAUSE}")]);
        }
    }

    #[test]
    fn a_workload_has_one_alert_until_ten_minutes_after_its_last_eviction() {
        let records = || vec![event("a", 100), pod("b", 200)];

        let both = format!("deployment/web: pod/b was evicted from node n1, after 1 more within 10 minutes: {CAUSE}");
        assert_eq!(described(records(), 205), [both]);
        assert_eq!(described(records(), 799).len(), 1);
        assert!(described(records(), 800).is_empty());
    }
}
