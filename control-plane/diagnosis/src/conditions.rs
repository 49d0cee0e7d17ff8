//! What an object says of itself: the conditions in its status that are not as they should be.

use copepod_api::{ClusterLevel, Object, rollouts::ROLLED_BACK};
use serde_json::Value;

use crate::{
    finding::{Cause, Finding},
    inquiry::{INTERNAL_ERROR, Inquiry, REPORT_BUG, items, refusal, text},
};

/// Conditions that should hold, of built-in kinds, of those that follow Kubernetes' conventions, and of gateways.
const WANTED: &[&str] = &[
    "AbleToScale",
    "Accepted",
    "Available",
    "BackedUp",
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

/// Conditions that should not hold. On a Node, that is every condition but `Ready`.
const UNWANTED: &[&str] =
    &["Degraded", "Denied", "Failed", "NonStructuralSchema", "ReplicaFailure", "Stalled", "Suspended"];

const PROBES_UNANSWERED: &str = "ProbesUnanswered";

pub fn condition<'a>(object: &'a Value, type_: &str) -> &'a Value {
    items(&object["status"]["conditions"]).iter().find(|it| it["type"] == type_).unwrap_or(&Value::Null)
}

/// Whether a condition of an object of this kind is not as it should be.
pub fn is_unhealthy(kind: &str, condition: &Value) -> bool {
    match (text(&condition["type"]), text(&condition["status"])) {
        (type_, status) if WANTED.contains(&type_) => status != "True",
        (type_, status) => status == "True" && (kind == "Node" || UNWANTED.contains(&type_)),
    }
}

pub fn explain(inquiry: &mut Inquiry<'_>, object: &Object, value: &Value) {
    let kind = text(&value["kind"]);
    // No alert, because the neighbours may be off; but whoever asks about the node is told.
    let is_told = |it: &&Value| is_unhealthy(kind, it) || kind == "Node" && it["reason"] == PROBES_UNANSWERED;
    for condition in items(&value["status"]["conditions"]).iter().filter(is_told) {
        let [type_, reason, message] = ["type", "reason", "message"].map(|field| text(&condition[field]));
        // The first follows from the state of its pods, and the other from spec.suspend.
        if matches!((kind, type_), ("Deployment", "Available") | ("Job", "Suspended")) {
            continue;
        }
        let message = match object.key.namespace() {
            // No namespace is foreign to a BackupSchedule, say.
            "" => message.to_owned(),
            own => inquiry.without_other_namespaces(message, own),
        };
        let state = match text(&condition["status"]) {
            "True" => type_.to_owned(),
            "False" => format!("not {type_}"),
            _ => format!("not known to be {type_}"),
        };
        let sentence = match (reason, message.as_str()) {
            ("", "") => state,
            (PROBES_UNANSWERED, message) => message.to_owned(),
            (why, "") | ("", why) => format!("{state}: {why}"),
            (reason, message) => format!("{state} ({reason}): {message}"),
        };
        let (cause, mut cure) = classify(value, (type_, reason), &message);
        let is_first_version = text(&value["status"]["nodeInfo"]["kubeletVersion"]).ends_with("+copepod.0.1.0");
        if matches!(cause, Cause::NodeNotReady) && is_first_version && inquiry.view.level() > ClusterLevel::ONE {
            cure = "it last ran Copepod 0.1.0, which the servers refuse since the upgrade was finalized; install their \
                    version on it";
        }
        let mut finding = match cause {
            Cause::Refused => refusal(object, &message),
            _ => Finding::new(cause, object, sentence),
        };
        let name = match object.key.namespace() {
            "" => object.key.name().to_owned(),
            namespace => format!("{} -n {namespace}", object.key.name()),
        };
        finding.cures.extend((!cure.is_empty()).then(|| cure.replace("NAME", &name)));
        inquiry.findings.push(finding);
    }
}

/// The cause that a condition stands for, and its cure unless the message has one. `NAME` stands for the object.
fn classify(object: &Value, (type_, reason): (&str, &str), message: &str) -> (Cause, &'static str) {
    let is_scheduled = items(&object["metadata"]["ownerReferences"]).iter().any(|owner| owner["kind"] == "CronJob");
    let is_first_revision = object["metadata"]["annotations"]["deployment.kubernetes.io/revision"] == "1";
    match (text(&object["kind"]), type_, reason) {
        (_, "ReplicaFailure", _) => (Cause::Refused, ""),
        ("Deployment", "Progressing", _) if message.contains(ROLLED_BACK) => {
            (Cause::RolledBack, "apply a fix, or try again with `copepod rollout restart deployment/NAME`")
        }
        ("Deployment", "Progressing", "ProgressDeadlineExceeded") if is_first_revision => {
            (Cause::RolloutStuck, "apply a fix; there is no earlier revision to go back to")
        }
        ("Deployment", "Progressing", "ProgressDeadlineExceeded") => {
            (Cause::RolloutStuck, "apply a fix, or go back with `copepod rollout undo deployment/NAME`")
        }
        ("Job", "Failed", "DeadlineExceeded") => {
            (Cause::JobFailed, "raise activeDeadlineSeconds, and run the Job again")
        }
        ("Job", "Failed", _) if is_scheduled => {
            (Cause::JobFailed, "fix the error in the container's log; the CronJob starts a new Job at its next time")
        }
        ("Job", "Failed", _) => {
            (Cause::JobFailed, "fix the error in the container's log, then delete the Job and apply it again")
        }
        ("Node", "Ready", _) => (
            Cause::NodeNotReady,
            "check that the machine is on and reaches the servers, and run `copepod agent status` on it. If it is gone \
             for good: copepod delete node NAME, or with its local volumes: copepod restore BACKUP --lost-node NAME",
        ),
        ("Node", "AddressConflict", _) | ("Node", _, PROBES_UNANSWERED) => {
            (Cause::NodeUnhealthy, "compare the nodes' addresses in `copepod get nodes -o wide`")
        }
        ("Node", INTERNAL_ERROR, _) => (Cause::InternalError, REPORT_BUG),
        ("Node", "DiskPressure", _) => (Cause::NodeUnhealthy, "free disk space on the node; it evicts pods until then"),
        ("Node", "MemoryPressure" | "PIDPressure", _) => (
            Cause::NodeUnhealthy,
            "find the cause with `copepod top pods -A` and set limits; the node evicts pods until then",
        ),
        ("Node", ..) => (Cause::NodeUnhealthy, "run `copepod agent status` on the node, and read the agent's log"),
        ("HorizontalPodAutoscaler", _, "FailedGetResourceMetric") => {
            (Cause::Condition, "utilization is a percentage of the request, so every container needs a request")
        }
        ("BackupSchedule", ..) => {
            (Cause::Condition, "fix what the message names; the next scheduled backup tries again")
        }
        _ => (Cause::Condition, ""),
    }
}
