//! Turns agents' reports into requests for the store.
//!
//! The agent owns the status of its pods: a report replaces the stored status, except for conditions that others wrote.
//! A report about a pod that has been replaced meanwhile (another uid under the same name) is dropped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use copepod_api::{
    CollectMap, DeleteOptions, Key, Object, Patch, Request, RequestAction, User,
    json::{self, set_field},
    k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod},
    node::cloud_provider::{PROVIDED_NODE_IP, has_cloud_provider},
    node::machine_checks::{CIDR_OVERLAP, PODS_CANNOT_START, TRIAL_FAILED},
    node::restriction::{label_command, may_node_set_label},
    pod::obstacles::is_obstacle_condition,
    resource::{NODES, PERSISTENT_VOLUMES, PODS},
};
use copepod_proto::nodes::PodStatus;
use copepod_store::View;
use serde_json::{Map, Value, json};

use crate::{
    agent_duties::{is_condition_of_agent, volume_cleanup_node},
    health::lag::Lag,
};

/// Fields of a pod's status that the agent may not set: a node may read the claims that they name.
const FIELDS_OF_OTHERS: [&str; 2] = ["extendedResourceClaimStatus", "resourceClaimStatuses"];

/// Conditions of a node that its agent decides. Others may write more, as programs that look for broken hardware do.
const CONDITIONS_OF_NODE: [&str; 7] =
    ["MemoryPressure", "DiskPressure", "PIDPressure", "InternalError", "SlowDisk", PODS_CANNOT_START, CIDR_OVERLAP];

/// The agent decides this condition if the network is its own. Elsewhere the network's programs do.
const CONDITION_NETWORK: &str = "NetworkUnavailable";

/// The condition of a node whose only writer is the leader, which gets the heartbeats.
const CONDITION_READY: &str = "Ready";

/// The reasons with which an agent sets `CONDITION_NETWORK` even if the network is not its own.
const REASONS_OF_AGENT: [&str; 2] = ["AssignmentsNotApplied", "NetworkRulesNotApplied"];

/// The leader's condition for a node that does not acknowledge updates. Nodes that never were behind do not have it.
const CONDITION_BEHIND: &str = "AssignmentsNotApplied";

/// Its reason while the agent is refused for its version. It ends like any lag, when an agent acknowledges an update.
const AGENT_REFUSED: &str = "AgentVersionRefused";

/// The requests for a pod's report; none if it says nothing new.
pub fn of_pod(view: &View, user: &User, node: &str, report: &PodStatus) -> Vec<Request> {
    let pod = view.object(&Key::new(PODS, report.namespace.as_str(), report.name.as_str()));
    let Some(pod) = pod.filter(|pod| pod.meta.uid == report.uid && pod.node.as_deref() == Some(node)) else {
        return Vec::new();
    };
    // Also of a pod that is gone: those who watch it learn how it ended.
    let status = pod_status_request(pod, user, report);
    let end = report.gone.then(|| {
        let options =
            DeleteOptions { grace_period_seconds: Some(0), uid: Some(report.uid.clone()), ..DeleteOptions::default() };
        Request::delete::<Pod>(user, &report.namespace, &report.name, options)
    });
    status.into_iter().chain(end).collect()
}

/// The request that sets a pod's status to what its agent reports.
fn pod_status_request(pod: &Object, user: &User, report: &PodStatus) -> Option<Request> {
    let Ok(Value::Object(mut status)) = serde_json::from_slice::<Value>(&report.status) else {
        tracing::warn!(pod = %pod.key, "ignored a pod status that is not a JSON object");
        return None;
    };
    if !status.contains_key("phase") {
        // The report says only that the pod is gone.
        return None;
    }
    let current = self::status(pod);
    // An agent that has removed a pod no longer knows how it ended.
    if pod.meta.is_terminating() && pod.facts().has_ended() && current.get("phase") != status.get("phase") {
        return None;
    }
    keep_conditions(&current, &mut status, |kind| !is_condition_of_agent(kind));
    if !report.obstacle_conditions.is_empty()
        && let Some(Value::Array(conditions)) = status.get_mut("conditions")
    {
        match serde_json::from_slice::<Vec<Value>>(&report.obstacle_conditions) {
            Ok(reported) => {
                conditions.extend(reported.into_iter().filter(|it| is_obstacle_condition(json::text(&it["type"]))))
            }
            Err(error) => tracing::warn!(pod = %pod.key, %error, "ignored invalid conditions in a pod status"),
        }
    }
    // The scheduler sets this condition, and the node keeps its generation up to date, as a kubelet does.
    if let Some(generation) = status.get("observedGeneration").cloned() {
        let conditions = status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten();
        conditions
            .filter(|it| it["type"] == "PodScheduled")
            .for_each(|it| set_field(it, ["observedGeneration"], generation.clone()));
    }
    if !status.contains_key("qosClass") {
        status.extend(current.get("qosClass").map(|class| ("qosClass".to_owned(), class.clone())));
    }
    for field in FIELDS_OF_OTHERS {
        status.remove(field);
        status.extend(current.get(field).map(|value| (field.to_owned(), value.clone())));
    }
    let patch = replacing(&current, status)?;
    // `json!` would copy what it is given.
    let patch = Map::from_iter([("metadata".to_owned(), json!({"uid": report.uid})), ("status".to_owned(), patch)]);
    let action = RequestAction::Patch { patch: Patch::Merge(Value::Object(patch)) };
    Some(Request::of::<Pod>(user, &report.namespace, &report.name, "status", action))
}

/// The request that releases a volume, after its node has reported that the files are removed.
pub fn of_removed_volume(view: &View, user: &User, node: &str, name: &str) -> Option<Request> {
    let volume = view.object(&Key::new(PERSISTENT_VOLUMES, "", name))?;
    volume_cleanup_node(volume).filter(|remover| remover == node)?;
    let patch = json!({"metadata": {"uid": volume.meta.uid, "finalizers": []}});
    Some(Request::of::<PersistentVolume>(user, "", name, "", RequestAction::Patch { patch: Patch::Merge(patch) }))
}

/// Labels that a node reports and may not give itself, with their values. Those that the node already has are left out,
/// because an administrator has set them.
pub fn refused_labels(view: &View, name: &str, reported_node: &Value) -> BTreeMap<String, String> {
    let node = view.object(&Key::new(NODES, "", name));
    let has = |key: &str, value: &str| node.is_some_and(|node| node.meta.labels.get(key) == Some(value));
    let refused = labels(reported_node).filter(|(key, value)| !may_node_set_label(key) && !has(key, value));
    refused.map(|(key, value)| (key.to_owned(), value.to_owned())).collect_map()
}

/// The event that reports these labels, for people who look at the node and not into its log.
pub fn refused_labels_event(view: &View, name: &str, refused: &BTreeMap<String, String>, now: &str) -> Value {
    let how: Vec<String> = refused.iter().map(|(key, value)| label_command(name, key, value)).collect();
    let message = format!(
        "the agent is configured with labels that a node may not set on itself, so they were ignored; an \
         administrator can set them: {}",
        how.join("; "),
    );
    warning(view, name, ("LabelsRefused", "labels-refused"), &message, now)
}

/// A Warning event about a node. There is one for each node and suffix, however often its agent comes back.
pub fn warning(view: &View, name: &str, (reason, suffix): (&str, &str), message: &str, now: &str) -> Value {
    let uid = view.object(&Key::new(NODES, "", name)).map(|node| node.meta.uid.clone());
    json!({
        "apiVersion": "v1", "kind": "Event", "type": "Warning", "reason": reason, "count": 1, "message": message,
        "metadata": {"name": format!("{name}.{suffix}"), "namespace": "default"},
        "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid},
        "firstTimestamp": now, "lastTimestamp": now,
        "source": {"component": "kubelet", "host": name},
        "reportingComponent": "kubelet", "reportingInstance": name,
    })
}

/// The labels in an agent's report.
fn labels(reported_node: &Value) -> impl Iterator<Item = (&str, &str)> {
    let labels = reported_node.pointer("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
    labels.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
}

/// The requests that bring a Node object in line with its agent's report: one to create it if it is absent, one for its
/// labels, one for its status.
pub fn of_node(view: &View, user: &User, name: &str, reported_node: &Value) -> Vec<Request> {
    requests(view, user, name, reported_node, None)
}

/// The same, and the node is marked as ready. Each session begins with these requests, in one transaction.
pub fn node_registration(view: &View, user: &User, name: &str, reported_node: &Value, now: &str) -> Vec<Request> {
    let stored = view.object(&Key::new(NODES, "", name)).map(|node| conditions(node)).unwrap_or_default();
    let reported = reported_node.pointer("/status/conditions").and_then(Value::as_array).unwrap_or(&stored);
    let ready = condition(Readiness::Alive, reported, now);
    let lives = (!has_ready(&stored, &ready)).then_some(ready);
    requests(view, user, name, reported_node, lives)
}

fn requests(view: &View, user: &User, name: &str, reported_node: &Value, ready: Option<Value>) -> Vec<Request> {
    let mut requests = Vec::new();
    let reported_labels = labels(reported_node).filter(|(key, _)| may_node_set_label(key));
    let labels = Value::Object(reported_labels.map(|(key, value)| (key.to_owned(), value.into())).collect_map());
    let mut annotations = reported_node.pointer("/metadata/annotations").cloned().unwrap_or_else(|| json!({}));
    let current = view.object(&Key::new(NODES, "", name));
    let had_cloud_provider = current.is_some_and(|node| has_cloud_provider(&node.meta));
    // Only the first report of a session has metadata.
    let has_cloud_provider = match reported_node.get("metadata") {
        Some(_) => annotations.get(PROVIDED_NODE_IP).is_some(),
        None => had_cloud_provider,
    };
    if had_cloud_provider && !has_cloud_provider {
        set_field(&mut annotations, [PROVIDED_NODE_IP], Value::Null);
    }
    match current {
        None => {
            // The agent may set taints only when the node is created.
            let taints =
                reported_node.pointer("/spec/taints").and_then(Value::as_array).filter(|taints| !taints.is_empty());
            let spec = taints.map_or_else(|| json!({}), |taints| json!({"taints": taints}));
            let node = json!({
                "apiVersion": "v1", "kind": "Node",
                "metadata": {"name": name, "labels": labels, "annotations": annotations},
                "spec": spec,
            });
            requests.push(Request::of::<Node>(user, "", name, "", RequestAction::Create { object: node }));
        }
        Some(node) => {
            let stored = node.to_value();
            let is_stored = |field: &str, of: &Value| {
                let has = stored.pointer(&format!("/metadata/{field}"));
                of.as_object().into_iter().flatten().all(|(key, value)| has.and_then(|has| has.get(key)) == Some(value))
            };
            if !is_stored("labels", &labels) || !is_stored("annotations", &annotations) {
                let patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
                requests.push(Request::merge::<Node>(user, "", name, patch));
            }
        }
    }
    let before = &current.map(|node| self::status(node)).unwrap_or_default();
    let reported_status = reported_node.get("status").and_then(Value::as_object);
    if reported_status.is_some() || ready.is_some() {
        // A report without a status leaves the stored status as it is.
        let mut status = reported_status.unwrap_or(before).clone();
        let mut conditions = status.get("conditions").and_then(Value::as_array).into_iter().flatten();
        let judges_network = conditions.any(|condition| condition["type"] == CONDITION_NETWORK);
        // An agent that has restarted since it set the condition does not know of it any more.
        let mut stored = before.get("conditions").and_then(Value::as_array).into_iter().flatten();
        let judges_network = judges_network
            || stored
                .any(|it| it["type"] == CONDITION_NETWORK && REASONS_OF_AGENT.iter().any(|own| it["reason"] == *own));
        let is_agents =
            |kind: &str| CONDITIONS_OF_NODE.contains(&kind) || (judges_network && kind == CONDITION_NETWORK);
        keep_conditions(before, &mut status, |kind| !is_agents(kind));
        if let Some(ready) = ready {
            put_ready(&mut status, ready);
        }
        if has_cloud_provider && before.contains_key("addresses") {
            status.remove("addresses");
        }
        status.retain(|field, value| before.get(field) != Some(value));
        if !status.is_empty() {
            requests.push(status_patch(user, name, Value::Object(status)));
        }
    }
    requests
}

/// The request that sets the `Ready` condition of a node; `None` if it is so already.
pub fn ready(view: &View, user: &User, name: &str, ready: Readiness, now: &str) -> Option<Request> {
    let node = view.object(&Key::new(NODES, "", name))?;
    let conditions = conditions(node);
    let ready = condition(ready, &conditions, now);
    if has_ready(&conditions, &ready) {
        return None;
    }
    let mut status = Map::from_iter([("conditions".to_owned(), Value::Array(conditions))]);
    put_ready(&mut status, ready);
    Some(status_patch(user, name, Value::Object(status)))
}

/// The request that says whether a node is behind; `None` if it says so already.
pub fn lag(view: &View, user: &User, name: &str, lag: Lag, max: Duration, now: &str) -> Option<Request> {
    let node = view.object(&Key::new(NODES, "", name))?;
    let was_behind = conditions(node).iter().any(|it| it["type"] == CONDITION_BEHIND && it["status"] == "True");
    let (status, reason, message) = match (lag, was_behind) {
        (Lag::Behind, _) if !was_behind || is_refused(node) => {
            let seconds = max.as_secs();
            let message = format!(
                "the agent is connected but has not applied the pods and network rules it was sent for {seconds}s, so \
                 the node gets no new pods; the agent's log has the cause"
            );
            ("True", "UpdatesNotAcknowledged", message)
        }
        (Lag::UpToDate, true) => ("False", "UpdatesAcknowledged", "the agent applies updates".to_owned()),
        _ => return None,
    };
    Some(behind_request(node, user, [status, reason, &message], now))
}

/// The request that says why a node's agent is refused; `None` if it says so already.
pub fn refused_agent(node: &Object, user: &User, why: &str, now: &str) -> Option<Request> {
    let is_stored = conditions(node).iter().any(|it| it["reason"] == AGENT_REFUSED && it["message"] == why);
    (!is_stored).then(|| behind_request(node, user, ["True", AGENT_REFUSED, why], now))
}

/// Whether the node's conditions say that its agent is refused for its version.
fn is_refused(node: &Object) -> bool {
    conditions(node).iter().any(|it| it["type"] == CONDITION_BEHIND && it["reason"] == AGENT_REFUSED)
}

fn behind_request(node: &Object, user: &User, [status, reason, message]: [&str; 3], now: &str) -> Request {
    let mut conditions = conditions(node);
    conditions.retain(|condition| condition["type"] != CONDITION_BEHIND);
    conditions.push(json!({
        "type": CONDITION_BEHIND, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    }));
    // The agent reports the cause at about the same time, and that must not be overwritten.
    let patch =
        json!({"metadata": {"resourceVersion": node.revision.0.to_string()}, "status": {"conditions": conditions}});
    Request::of::<Node>(user, "", node.key.name(), "status", RequestAction::Patch { patch: Patch::Merge(patch) })
}

/// `others` are the node's other conditions.
fn condition(ready: Readiness, others: &[Value], now: &str) -> Value {
    let is_unfit = others.iter().any(|it| it["type"] == PODS_CANNOT_START && it["reason"] == TRIAL_FAILED);
    let (status, reason, message) = match ready {
        Readiness::Alive if is_unfit => ("False", TRIAL_FAILED, "the node agent cannot start a trial container"),
        Readiness::Alive => ("True", "AgentReady", "the node agent is sending heartbeats"),
        Readiness::Silent => ("Unknown", "NodeStatusUnknown", "the node agent has stopped sending heartbeats"),
    };
    json!({
        "type": CONDITION_READY, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    })
}

/// Whether the stored `Ready` condition says that the node is alive.
pub fn is_alive(node: &Object) -> bool {
    let is_alive = |ready: &Value| ready["status"] == "True" || ready["reason"] == TRIAL_FAILED;
    conditions(node).iter().any(|condition| condition["type"] == CONDITION_READY && is_alive(condition))
}

/// Whether the `Ready` condition among `conditions` has the status of `ready`.
fn has_ready(conditions: &[Value], ready: &Value) -> bool {
    conditions.iter().any(|condition| condition["type"] == CONDITION_READY && condition["status"] == ready["status"])
}

/// Replaces the stored `Ready` condition.
fn put_ready(status: &mut Map<String, Value>, ready: Value) {
    if let Some(conditions) = status.entry("conditions").or_insert_with(|| json!([])).as_array_mut() {
        conditions.retain(|condition| condition["type"] != CONDITION_READY);
        conditions.push(ready);
    }
}

/// The conditions of a node, decoded without caching the result: there are many nodes.
fn conditions(node: &Object) -> Vec<Value> {
    let status = status(node);
    status.get("conditions").and_then(Value::as_array).cloned().unwrap_or_default()
}

fn status(object: &Object) -> Map<String, Value> {
    #[derive(serde::Deserialize)]
    struct Stored {
        #[serde(default)]
        status: Value,
    }
    let status = object.part::<Stored>().map_or_else(|_| json::take(&mut object.to_value(), "status"), |it| it.status);
    if let Value::Object(fields) = status { fields } else { Map::new() }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    Alive,
    Silent,
}

fn status_patch(user: &User, name: &str, status: Value) -> Request {
    let action = RequestAction::Patch { patch: Patch::Merge(json!({"status": status})) };
    Request::of::<Node>(user, "", name, "status", action)
}

/// Copies the current conditions that `theirs` selects into the new status.
fn keep_conditions(current: &Map<String, Value>, status: &mut Map<String, Value>, theirs: impl Fn(&str) -> bool) {
    let Some(held) = current.get("conditions").and_then(Value::as_array) else { return };
    let Some(conditions) = status.entry("conditions").or_insert_with(|| json!([])).as_array_mut() else { return };
    let kept: Vec<Value> =
        held.iter().filter(|condition| condition["type"].as_str().is_some_and(&theirs)).cloned().collect();
    let kinds: BTreeSet<&str> = kept.iter().filter_map(|condition| condition["type"].as_str()).collect();
    conditions.retain(|condition| condition["type"].as_str().is_none_or(|kind| !kinds.contains(kind)));
    conditions.splice(0..0, kept);
}

/// A merge patch that turns `current` into `wanted`, field by field; `None` when they are the same.
fn replacing(current: &Map<String, Value>, wanted: Map<String, Value>) -> Option<Value> {
    if *current == wanted {
        return None;
    }
    let gone = current.keys().filter(|field| !wanted.contains_key(*field)).map(|field| (field.clone(), Value::Null));
    let mut patch: Map<String, Value> = gone.collect_map();
    patch.extend(wanted.into_iter().filter(|(field, value)| current.get(field) != Some(value)));
    Some(Value::Object(patch))
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Timestamp, Txn};

    use super::*;

    fn view(pod: Value) -> View {
        let key = Key::new(PODS, "d", "p");
        let op = Op::Put { key, body: EncodedObject::encode(&pod), expect: Precondition::Any };
        View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0
    }

    fn pod(status: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "d", "name": "p", "uid": "u"},
               "spec": {"nodeName": "n1", "containers": []}, "status": status})
    }

    fn patch(view: &View, uid: &str, status: Value) -> Option<Value> {
        let report = PodStatus {
            namespace: "d".into(),
            name: "p".into(),
            uid: uid.into(),
            status: status.to_string().into(),
            ..PodStatus::default()
        };
        match &of_pod(view, &User::system("node"), "n1", &report).first()?.action {
            RequestAction::Patch { patch: Patch::Merge(patch) } => Some(patch["status"].clone()),
            _ => None,
        }
    }

    #[test]
    fn a_report_replaces_the_agents_part_and_leaves_the_rest() {
        let scheduled = json!({"type": "PodScheduled", "status": "True"});
        let ready = json!({"type": "Ready", "status": "False"});
        let view = view(pod(json!({"phase": "Pending", "reason": "Old", "qosClass": "Burstable",
                                   "conditions": [scheduled, ready]})));
        let told = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        let expected = json!({"phase": "Running", "reason": null,
                              "conditions": [scheduled, {"type": "Ready", "status": "True"}]});
        assert_eq!(patch(&view, "u", told), Some(expected));
    }

    #[test]
    fn the_kind_of_a_failed_pull_is_stored_while_it_is_reported() {
        let failed = json!([{"type": "image.copepod.io/a", "status": "False", "reason": "ImageNotFound"}]);
        let conditions = |stored: &Value, reported: &str| {
            let view = view(pod(json!({"conditions": stored})));
            let status = json!({"phase": "Pending", "conditions": []}).to_string().into();
            let report = PodStatus { status, obstacle_conditions: reported.to_owned().into(), ..PodStatus::default() };
            let pod = view.object(&Key::new(PODS, "d", "p")).unwrap();
            match pod_status_request(pod, &User::system("node"), &report).unwrap().action {
                RequestAction::Patch { patch: Patch::Merge(patch) } => patch["status"]["conditions"].clone(),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(conditions(&Value::Null, &failed.to_string()), failed);
        assert_eq!(conditions(&failed, ""), json!([]));
    }

    #[test]
    fn the_condition_of_the_scheduler_follows_the_generation() {
        let scheduled =
            |generation: i64| json!([{"type": "PodScheduled", "status": "True", "observedGeneration": generation}]);
        let view = view(pod(json!({"phase": "Running", "conditions": scheduled(1)})));
        let patched = patch(&view, "u", json!({"phase": "Running", "observedGeneration": 2})).unwrap();
        assert_eq!(patched["conditions"], scheduled(2));
    }

    #[test]
    fn a_report_about_another_pod_of_that_name_is_dropped() {
        assert_eq!(patch(&view(pod(json!({}))), "older", json!({"phase": "Running"})), None);
    }

    #[test]
    fn a_report_that_says_nothing_new_is_no_request() {
        assert_eq!(patch(&view(pod(json!({"phase": "Running"}))), "u", json!({"phase": "Running"})), None);
    }

    #[test]
    fn how_a_pod_ended_is_written_before_it_is_deleted() {
        let report = |status: Value| PodStatus {
            namespace: "d".into(),
            name: "p".into(),
            uid: "u".into(),
            status: status.to_string().into(),
            gone: true,
            ..PodStatus::default()
        };
        let deletes = |status: Value| -> Vec<bool> {
            let requests =
                of_pod(&view(pod(json!({"phase": "Running"}))), &User::system("node"), "n1", &report(status));
            requests.iter().map(|request| matches!(request.action, RequestAction::Delete { .. })).collect()
        };
        assert_eq!(deletes(json!({"phase": "Succeeded"})), [false, true]);
        assert_eq!(deletes(json!({})), [true]);
    }

    #[test]
    fn a_deleted_pod_that_has_ended_keeps_its_phase() {
        let mut ended = pod(json!({"phase": "Succeeded"}));
        ended["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:30Z");
        let is_written = |phase| patch(&view(ended.clone()), "u", json!({"phase": phase, "message": "m"})).is_some();
        assert_eq!(["Pending", "Failed", "Succeeded"].map(is_written), [false, false, true]);
    }

    #[test]
    fn an_agent_says_what_its_node_is_short_of_and_leaves_what_others_say() {
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let conditions =
            [condition("Ready", "True"), condition("KernelDeadlock", "False"), condition("DiskPressure", "False")];
        let node = json!({"metadata": {"name": "n1", "uid": "u"}, "status": {"conditions": conditions, "capacity": {"cpu": "1"}}});
        let op =
            Op::Put { key: Key::new(NODES, "", "n1"), body: EncodedObject::encode(&node), expect: Precondition::Any };
        let view = View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0;
        let told = json!({"status": {"conditions": [condition("DiskPressure", "True")]}});
        let requests = of_node(&view, &User::system("node"), "n1", &told);
        let [Request { action: RequestAction::Patch { patch: Patch::Merge(patch) }, .. }] = &requests[..] else {
            panic!("{requests:?}")
        };
        let expected =
            [condition("Ready", "True"), condition("KernelDeadlock", "False"), condition("DiskPressure", "True")];
        assert_eq!(*patch, json!({"status": {"conditions": expected}}));
    }

    #[test]
    fn how_the_network_stands_an_agent_says_or_leaves_to_others() {
        let condition = |status: &str| json!({"type": CONDITION_NETWORK, "status": status});
        let mut status = json!({"conditions": [condition("False")]});
        let node = json!({"metadata": {"name": "n1", "uid": "u"}, "status": status});
        let op =
            Op::Put { key: Key::new(NODES, "", "n1"), body: EncodedObject::encode(&node), expect: Precondition::Any };
        let view = View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0;
        let n_written = |told: &Value| of_node(&view, &User::system("node"), "n1", &json!({"status": told})).len();
        assert_eq!(n_written(&json!({"conditions": []})), 0, "what another program says stays");
        status["conditions"][0] = condition("True");
        assert_eq!(n_written(&status), 1);
    }

    fn node_with(conditions: Value) -> View {
        let node = json!({"metadata": {"name": "n1", "uid": "u"}, "status": {"conditions": conditions}});
        let op =
            Op::Put { key: Key::new(NODES, "", "n1"), body: EncodedObject::encode(&node), expect: Precondition::Any };
        View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0
    }

    #[test]
    fn the_addresses_of_a_clouds_node_are_left_alone_until_its_agent_says_otherwise() {
        let of_cloud = json!({"annotations": {PROVIDED_NODE_IP: "10.0.0.1"}});
        let node =
            json!({"metadata": of_cloud, "status": {"addresses": [{"type": "ExternalIP", "address": "192.0.2.1"}]}});
        let op =
            Op::Put { key: Key::new(NODES, "", "n1"), body: EncodedObject::encode(&node), expect: Precondition::Any };
        let view = View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0;
        let patches = |report: Value| -> Vec<Value> {
            let patch = |request: Request| match request.action {
                RequestAction::Patch { patch: Patch::Merge(patch) } => patch,
                other => panic!("{other:?}"),
            };
            of_node(&view, &User::system("node"), "n1", &report).into_iter().map(patch).collect()
        };
        let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]});
        for report in [json!({"metadata": of_cloud, "status": status}), json!({"status": status})] {
            assert!(patches(report).iter().all(|patch| patch.pointer("/status/addresses").is_none()));
        }
        let without = patches(json!({"metadata": {}, "status": status}));
        assert_eq!(without[0]["metadata"]["annotations"], json!({PROVIDED_NODE_IP: null}));
        assert_eq!(without[1]["status"]["addresses"], status["addresses"]);
    }

    #[test]
    fn a_refusal_is_written_once_and_ends_with_the_next_verdict_about_lag() {
        let (user, key) = (User::system("test"), Key::new(NODES, "", "n1"));
        let view_with = |conditions: Value| {
            let body =
                EncodedObject::encode(&json!({"metadata": {"name": "n1"}, "status": {"conditions": conditions}}));
            let op = Op::Put { key: key.clone(), body, expect: Precondition::Any };
            View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0
        };
        let refuse =
            |view: &View| refused_agent(view.object(&key).unwrap(), &user, "install 0.6.0", "2027-01-01T00:00:00Z");

        let view = view_with(written_conditions(refuse(&view_with(json!([])))));
        assert!(is_refused(view.object(&key).unwrap()) && refuse(&view).is_none());

        for (verdict, reason) in [(Lag::UpToDate, "UpdatesAcknowledged"), (Lag::Behind, "UpdatesNotAcknowledged")] {
            assert_eq!(
                written_conditions(lag(&view, &user, "n1", verdict, Duration::ZERO, "now"))[0]["reason"],
                reason
            );
        }
    }

    fn written_conditions(request: Option<Request>) -> Value {
        match request.map(|request| request.action) {
            Some(RequestAction::Patch { patch: Patch::Merge(patch) }) => patch["status"]["conditions"].clone(),
            _ => Value::Null,
        }
    }

    #[test]
    fn a_node_is_marked_while_it_is_behind() {
        let user = User::system("leader");
        let written = |view: &View, now| {
            written_conditions(lag(view, &user, "n1", now, Duration::from_secs(30), "2026-01-01T00:00:00Z"))
        };
        let sound = node_with(json!([{"type": "Ready", "status": "True"}]));
        assert_eq!(written(&sound, Lag::UpToDate), Value::Null);
        let marked = written(&sound, Lag::Behind);
        assert_eq!([&marked[0]["type"], &marked[1]["type"], &marked[1]["status"]], ["Ready", CONDITION_BEHIND, "True"]);
        let behind = node_with(marked);
        assert_eq!(written(&behind, Lag::Behind), Value::Null);
        assert_eq!(written(&behind, Lag::UpToDate)[1]["status"], "False");
    }

    #[test]
    fn a_restarted_agent_without_a_network_of_its_own_clears_what_it_had_set() {
        let view = node_with(json!([{"type": CONDITION_NETWORK, "status": "True", "reason": REASONS_OF_AGENT[1]}]));
        let mut requests = of_node(&view, &User::system("node"), "n1", &json!({"status": {"conditions": []}}));
        assert_eq!(written_conditions(requests.pop()), json!([]));
    }

    #[test]
    fn a_node_gives_itself_no_label_that_draws_pods_to_it() {
        let told = json!({"metadata": {"labels": {
            "disk": "ssd", "node-role.kubernetes.io/control-plane": "", "node-restriction.kubernetes.io/team": "a",
            "kubernetes.io/hostname": null,
        }}});
        let user = User::system("node");
        let written = |view: &View| match &of_node(view, &user, "n1", &told)[0].action {
            RequestAction::Create { object } => object["metadata"]["labels"].clone(),
            RequestAction::Patch { patch: Patch::Merge(patch) } => patch["metadata"]["labels"].clone(),
            other => panic!("{other:?}"),
        };
        let refused = |view: &View| refused_labels(view, "n1", &told).into_keys().collect::<Vec<_>>();
        assert_eq!(written(&View::default()), json!({"disk": "ssd"}));
        let both = ["node-restriction.kubernetes.io/team", "node-role.kubernetes.io/control-plane"];
        assert_eq!(refused(&View::default()), both);

        // An administrator has set them: one so, one otherwise. Both stay.
        let labels = json!({"node-role.kubernetes.io/control-plane": "", "node-restriction.kubernetes.io/team": "b"});
        let op = Op::Put {
            key: Key::new(NODES, "", "n1"),
            body: EncodedObject::encode(&json!({"metadata": {"name": "n1", "uid": "u", "labels": labels}})),
            expect: Precondition::Any,
        };
        let view = View::default().apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0;
        assert_eq!(
            (written(&view), refused(&view)),
            (json!({"disk": "ssd"}), both[..1].iter().map(|it| (*it).to_owned()).collect())
        );
        let event = refused_labels_event(&view, "n1", &refused_labels(&view, "n1", &told), "2026-01-01T00:00:00Z");
        let message = event["message"].as_str().unwrap();
        let how = "copepod label node/n1 node-restriction.kubernetes.io/team=a --overwrite";
        assert!(message.ends_with(how), "{message}");
    }

    #[test]
    fn a_failed_trial_makes_a_node_not_ready_unless_pods_still_run() {
        let status = |readiness, reason: &str| {
            let problem = json!({"type": PODS_CANNOT_START, "status": "True", "reason": reason});
            super::condition(readiness, &[problem], "now")["status"].clone()
        };
        assert_eq!(status(Readiness::Alive, TRIAL_FAILED), "False");
        assert_eq!(status(Readiness::Silent, TRIAL_FAILED), "Unknown");
        assert_eq!(status(Readiness::Alive, copepod_api::node::machine_checks::TRIAL_FAILED_BESIDE_PODS), "True");
    }
}
