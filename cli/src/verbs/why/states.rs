//! What an object waits for by its own spec and status, where no controller has anything to do and so gives no reason.

use serde_json::Value;

use super::text;

pub fn waits(plural: &str, object: &Value) -> Vec<String> {
    let (spec, status) = (&object["spec"], &object["status"]);
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    if !object["metadata"]["deletionTimestamp"].is_null() {
        return deletion(object).into_iter().collect();
    }
    let one = match plural {
        "pods" => return readiness_gates(object),
        "cronjobs" if spec["suspend"] == true => "Suspended: no Jobs are created".to_owned(),
        "deployments" if spec["paused"] == true => "its rollout is paused".to_owned(),
        "daemonsets" if count("observedGeneration") > 0 && count("desiredNumberScheduled") == 0 => {
            "no node is eligible to run its pods".to_owned()
        }
        "poddisruptionbudgets" if count("observedGeneration") > 0 && count("disruptionsAllowed") == 0 => {
            match count("expectedPods") {
                0 => "its selector matches no pod".to_owned(),
                all => format!(
                    "no pod may be evicted: {} of {all} are healthy, and the budget requires {}",
                    count("currentHealthy"),
                    count("desiredHealthy")
                ),
            }
        }
        _ => return Vec::new(),
    };
    vec![one]
}

fn deletion(object: &Value) -> Option<String> {
    let finalizers: Vec<&str> = items(&object["metadata"]["finalizers"]).map(text).collect();
    match text(&object["spec"]["nodeName"]) {
        _ if !finalizers.is_empty() => {
            Some(format!("it is terminating, but held by the finalizers {}", finalizers.join(", ")))
        }
        node if object["kind"] == "Pod" && !node.is_empty() => {
            Some(format!("it is terminating, and is removed when {node} reports that its containers have exited"))
        }
        _ => None,
    }
}

fn readiness_gates(pod: &Value) -> Vec<String> {
    let holds = |gate: &str| {
        items(&pod["status"]["conditions"]).any(|condition| condition["type"] == gate && condition["status"] == "True")
    };
    let gates = items(&pod["spec"]["readinessGates"]).map(|gate| text(&gate["conditionType"]));
    gates
        .filter(|gate| !holds(gate))
        .map(|gate| format!("it is not ready until its readiness gate {gate} is true"))
        .collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::verbs::why::hints;

    #[test]
    fn what_no_controller_works_on_is_told_with_a_hint() {
        let gated = |status: &str| json!({"spec": {"readinessGates": [{"conditionType": "a.b/c"}]}, "status": {"conditions": [{"type": "a.b/c", "status": status}]}});
        let budget = |allowed: i64| json!({"status": {"observedGeneration": 1, "disruptionsAllowed": allowed, "expectedPods": 3, "currentHealthy": 2, "desiredHealthy": 2}});
        let table = [
            ("pods", gated("False"), "its readiness gate a.b/c"),
            ("pods", gated("True"), ""),
            (
                "pods",
                json!({"kind": "Pod", "metadata": {"deletionTimestamp": "t"}, "spec": {"nodeName": "n1"}}),
                "when n1 reports",
            ),
            (
                "secrets",
                json!({"metadata": {"deletionTimestamp": "t", "finalizers": ["a/b", "c/d"]}}),
                "finalizers a/b, c/d",
            ),
            ("poddisruptionbudgets", budget(0), "2 of 3 are healthy, and the budget requires 2"),
            ("poddisruptionbudgets", budget(1), ""),
            ("daemonsets", json!({"status": {"observedGeneration": 1, "desiredNumberScheduled": 0}}), "no node"),
            ("daemonsets", json!({"status": {"desiredNumberScheduled": 0}}), ""),
            ("cronjobs", json!({"spec": {"suspend": true}}), "no Jobs are created"),
            ("deployments", json!({"spec": {"paused": true}}), "paused"),
        ];
        for (plural, object, words) in table {
            let told = waits(plural, &object);
            assert!(told.concat().contains(words) && told.is_empty() == words.is_empty(), "{object}: {told:?}");
            assert_eq!(hints::of(&told).len(), told.len(), "{told:?}");
        }
    }
}
