//! Finds changes of pods that a node need not get, because they come from its own agent.
//!
//! An agent stores what it reports, and reports it again in each session. If it got its own reports back, it would read
//! and write the whole pod again at each step of a start, only for a revision that nobody needs.

use std::{borrow::Cow, collections::BTreeMap};

use copepod_api::{CollectMap, NODE_LOST};
use copepod_store::{WatchEvent, WatchEventKind};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::agent_duties::is_condition_of_agent;

type Fields<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// Fields of the metadata that change with each write.
const WRITE_METADATA_FIELDS: [&str; 2] = ["resourceVersion", "managedFields"];

/// Fields of the status that only the agent writes. `conditions` has other writers too, and is compared one by one.
const AGENT_STATUS_FIELDS: [&str; 16] = [
    "phase",
    "reason",
    "message",
    "hostIP",
    "hostIPs",
    "podIP",
    "podIPs",
    "startTime",
    "qosClass",
    "resources",
    "allocatedResources",
    "initContainerStatuses",
    "containerStatuses",
    "ephemeralContainerStatuses",
    "observedGeneration",
    "conditions",
];

#[derive(Deserialize)]
struct Pod<'a> {
    #[serde(borrow)]
    metadata: Fields<'a>,
    #[serde(borrow)]
    spec: &'a RawValue,
    #[serde(borrow, default)]
    status: Fields<'a>,
}

#[derive(Deserialize)]
struct Condition<'a> {
    #[serde(borrow, rename = "type")]
    kind: Cow<'a, str>,
    #[serde(borrow, default)]
    reason: Option<Cow<'a, str>>,
}

/// The parts of a pod that do not come from its agent.
#[derive(PartialEq)]
struct ForeignFields<'a> {
    metadata: BTreeMap<Cow<'a, str>, &'a str>,
    spec: &'a str,
    status: BTreeMap<Cow<'a, str>, &'a str>,
    /// Others may set a final phase, and then the agent must end the pod.
    ends: bool,
    conditions: BTreeMap<Cow<'a, str>, &'a str>,
}

/// Whether an event of a pod contains nothing but what its node has reported.
pub fn is_echo(event: &WatchEvent) -> bool {
    let Some(before) = event.previous.as_deref().filter(|_| event.kind == WatchEventKind::Modified) else {
        return false;
    };
    // Most other changes show without reading the pod: a binding, a deletion, a changed spec.
    if before.node != event.object.node || before.meta.generation != event.object.meta.generation {
        return false;
    }
    let (before, now) = (before.bytes(), event.object.bytes());
    let (before, now) = (foreign_fields(&before), foreign_fields(&now));
    now.is_some() && now == before
}

fn foreign_fields(pod: &[u8]) -> Option<ForeignFields<'_>> {
    let pod: Pod = serde_json::from_slice(pod).ok()?;
    let conditions = match pod.status.get("conditions") {
        Some(conditions) => serde_json::from_str::<Vec<&RawValue>>(conditions.get()).ok()?,
        None => Vec::new(),
    };
    let mut of_others = BTreeMap::new();
    for text in conditions.into_iter().map(RawValue::get) {
        let condition: Condition = serde_json::from_str(text).ok()?;
        // The control plane marks pods of lost nodes in a condition that belongs to the agent.
        if !is_condition_of_agent(&condition.kind) || condition.reason.as_deref() == Some(NODE_LOST) {
            of_others.insert(condition.kind, text);
        }
    }
    let phase = pod.status.get("phase").map(|phase| phase.get());
    Some(ForeignFields {
        ends: matches!(phase, Some("\"Succeeded\"" | "\"Failed\"")),
        metadata: without(pod.metadata, &WRITE_METADATA_FIELDS),
        spec: pod.spec.get(),
        status: without(pod.status, &AGENT_STATUS_FIELDS),
        conditions: of_others,
    })
}

fn without<'a>(fields: Fields<'a>, left_out: &[&str]) -> BTreeMap<Cow<'a, str>, &'a str> {
    let told = fields.into_iter().filter(|(field, _)| !left_out.contains(&&**field));
    told.map(|(field, value)| (field, value.get())).collect_map()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn, resource::PODS};
    use copepod_store::View;
    use serde_json::{Value, json};

    use super::*;

    fn put(view: &View, pod: &Value) -> (View, Arc<[WatchEvent]>) {
        let op = Op::Put { key: Key::new(PODS, "d", "p"), body: EncodedObject::encode(pod), expect: Precondition::Any };
        let (view, events) = view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
        (view, events.into())
    }

    /// What an event is that turns one pod into another.
    fn turns(before: &Value, now: &Value) -> bool {
        let (view, created) = put(&View::default(), before);
        assert!(!is_echo(&created[0]), "a new pod is news");
        is_echo(&put(&view, now).1[0])
    }

    #[test]
    fn only_what_the_agent_has_said_itself_is_an_echo() {
        let scheduled = json!({"type": "PodScheduled", "status": "True"});
        let ready = |status: &str, reason: &str| json!({"type": "Ready", "status": status, "reason": reason});
        let pod = json!({
            "metadata": {"name": "p", "namespace": "d", "uid": "u", "labels": {"a": "b"}, "managedFields": [1]},
            "spec": {"nodeName": "n1", "containers": [{"name": "c"}]},
            "status": {"phase": "Pending", "conditions": [scheduled.clone(), ready("False", "")]},
        });
        let with = |path: &str, value: Value| {
            let mut pod = pod.clone();
            let (parent, field) = path.rsplit_once('/').unwrap();
            pod.pointer_mut(parent).unwrap()[field] = value;
            pod
        };
        let own = [
            ("/status/phase", json!("Running")),
            ("/status/podIP", json!("10.244.1.2")),
            ("/status/containerStatuses", json!([{"name": "c"}])),
            ("/status/conditions", json!([scheduled.clone(), ready("True", "")])),
            ("/metadata/managedFields", json!([1, 2])),
        ];
        for (path, value) in own {
            assert!(turns(&pod, &with(path, value)), "{path}");
        }
        let of_others = [
            ("/metadata/labels", json!({"a": "c"})),
            ("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z")),
            ("/spec/containers", json!([{"name": "c", "image": "another"}])),
            ("/status/phase", json!("Failed")),
            ("/status/nominatedNodeName", json!("n2")),
            ("/status/conditions", json!([scheduled.clone(), ready("False", NODE_LOST)])),
            ("/status/conditions", json!([scheduled, ready("False", ""), {"type": "gate", "status": "True"}])),
            ("/status/conditions", json!([ready("False", "")])),
        ];
        for (path, value) in of_others {
            assert!(!turns(&pod, &with(path, value)), "{path}");
        }
    }
}
