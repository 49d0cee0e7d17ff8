//! What an object says of itself: the conditions in its status that are not as they should be.

use serde_json::Value;

/// Conditions that should hold, of built-in kinds, of those that follow Kubernetes' conventions, and of gateways.
const WANTED: &[&str] = &[
    "AbleToScale",
    "Accepted",
    "Available",
    "Established",
    "NamesAccepted",
    "Programmed",
    "Progressing",
    "Ready",
    "Reconciled",
    "ResolvedRefs",
    "ScalingActive",
    "Synced",
];

/// Conditions that should not hold.
const UNWANTED: &[&str] = &[
    "AssignmentsNotApplied",
    "Degraded",
    "Denied",
    "DiskPressure",
    "Failed",
    "MemoryPressure",
    "NetworkUnavailable",
    "NonStructuralSchema",
    "PIDPressure",
    "ReplicaFailure",
    "Stalled",
    "Suspended",
];

/// One sentence for each condition that is not as it should be, unless `told` has its message.
pub fn unmet(object: &Value, told: &[String]) -> Vec<String> {
    let conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let is_new = |condition: &&Value| match condition["message"].as_str().unwrap_or_default() {
        "" => true,
        message => !told.iter().any(|reason| reason.contains(message)),
    };
    conditions.filter(is_new).filter_map(sentence).collect()
}

fn sentence(condition: &Value) -> Option<String> {
    let text = |field: &str| condition[field].as_str().unwrap_or_default();
    let (kind, status) = (text("type"), text("status"));
    let how = match status {
        "True" if UNWANTED.contains(&kind) => kind.to_owned(),
        "False" if WANTED.contains(&kind) => format!("not {kind}"),
        "Unknown" if WANTED.contains(&kind) => format!("not known to be {kind}"),
        _ => return None,
    };
    Some(match (text("reason"), text("message")) {
        ("", "") => how,
        (why, "") | ("", why) => format!("{how}: {why}"),
        (reason, message) => format!("{how} ({reason}): {message}"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_is_not_as_it_should_be() {
        let condition = |kind: &str, status: &str, reason: &str, message: &str| json!({"type": kind, "status": status, "reason": reason, "message": message});
        let object = json!({"status": {"conditions": [
            condition("Failed", "True", "BackoffLimitExceeded", "Job has reached the specified backoff limit"),
            condition("Ready", "False", "DoesNotExist", ""),
            condition("Available", "Unknown", "", "nobody has looked"),
            condition("Complete", "False", "", ""),
            condition("Progressing", "True", "NewReplicaSetAvailable", "all is well"),
            condition("DiskPressure", "False", "KubeletHasNoDiskPressure", "all is well"),
        ]}});
        let told = [
            "Failed (BackoffLimitExceeded): Job has reached the specified backoff limit",
            "not Ready: DoesNotExist",
            "not known to be Available: nobody has looked",
        ];
        assert_eq!(unmet(&object, &[]), told);
        assert_eq!(unmet(&object, &["they say: nobody has looked".to_owned()]), told[..2]);
        assert_eq!(unmet(&json!({}), &[]), [""; 0]);
    }
}
