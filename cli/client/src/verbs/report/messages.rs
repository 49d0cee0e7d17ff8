//! Events and alerts without the messages that may quote users' programs: probes, hooks, webhooks, drivers and operators.
//!
//! The `Redactor` cannot make those safe. A pod may print a value that its Secret no longer has, or print it encoded.

use serde_json::Value;

use crate::output::{text, unquoted};

const LEFT_OUT: &str = "[left out]";

/// Reasons of events whose messages Copepod writes alone. Any other reason may be a program's own.
const OWN_REASONS: [&str; 12] = [
    "BackOff",
    "Evicted",
    "FailedCreatePodSandBox",
    "FailedScheduling",
    "FilesInMemory",
    "ImageDamaged",
    "InternalError",
    "OOMKilled",
    "ResizeError",
    "SecurityOptionIgnored",
    "VolumeNotKept",
    "VolumeNotUpdated",
];

pub fn event_lines(events: &[Value]) -> String {
    let line = |event: &Value| {
        let [kind, namespace, name] = ["kind", "namespace", "name"].map(|field| text(&event["involvedObject"][field]));
        let [time, reason] = ["lastTimestamp", "reason"].map(|field| unquoted(&event[field]));
        let is_from_agent = kind == "Node" && event["source"]["component"] == "kubelet";
        let is_own = is_from_agent || OWN_REASONS.contains(&text(&event["reason"]));
        let message = if is_own { text(&event["message"]) } else { LEFT_OUT };
        format!("{time} {kind} {namespace}/{name} {reason}: {message}\n")
    };
    let mut lines: Vec<String> = events.iter().map(line).collect();
    lines.sort();
    lines.concat()
}

/// The message of an alert in a namespace comes from a diagnosis, which quotes conditions and refusals.
pub fn alerts(mut answer: Value) -> String {
    for alert in answer.get_mut("alerts").and_then(Value::as_array_mut).into_iter().flatten() {
        let is_in_namespace = alert["object"]["namespace"].as_str().is_some_and(|namespace| !namespace.is_empty());
        if is_in_namespace && let Some(message) = alert.get_mut("message") {
            *message = LEFT_OUT.into();
        }
    }
    format!("{answer:#}\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_events_with_known_reasons_keep_their_messages() {
        let line = |reason: &str| {
            let pod = json!({"kind": "Pod", "namespace": "shop", "name": "db"});
            event_lines(&[json!({"involvedObject": pod, "reason": reason, "message": "printed"})])
        };
        for reason in ["Unhealthy", "ProbeWarning", "FailedPreStopHook", "FailedBackupHook", "Failed", "OfAnOperator"] {
            assert!(line(reason).ends_with(&format!("Pod shop/db {reason}: [left out]\n")), "{reason}");
        }
        assert!(line("FailedScheduling").ends_with("FailedScheduling: printed\n"));
    }

    #[test]
    fn only_alerts_outside_namespaces_keep_their_messages() {
        let alert = |namespace: &str, message: &str| json!({"object": {"namespace": namespace}, "message": message});
        let shown = alerts(json!({"alerts": [alert("shop", "printed"), alert("", "disk full")]}));
        assert!(!shown.contains("printed") && shown.contains("disk full"), "{shown}");
    }
}
