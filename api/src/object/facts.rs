//! Facts about a pod that many components need, read when the object is stored.
//!
//! A typed pod is ten times as large as its bytes, and a cluster may have a hundred thousand. Controllers that look at
//! all pods of a set after each change need only a handful of fields. With these facts they do not have to decode a pod
//! to see whether it is ready.

mod node;

use std::{borrow::Cow, sync::Arc};

use serde::Deserialize;

pub(crate) use self::node::PartialNode as NodeHead;
pub use self::node::{NodeFacts, NodeReadiness};
use crate::{Meta, Timestamp, listening_ports};

/// The facts of the kinds that have any.
#[derive(Clone, Debug)]
pub(crate) enum KindFacts {
    Pod(PodFacts),
    Node(NodeFacts),
}

/// The reason in a pod's `Ready` condition when the control plane has lost contact with its node.
pub const NODE_LOST: &str = "NodeLost";

/// `status.phase` of a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PodPhase {
    #[default]
    Pending,
    Running,
    Succeeded,
    Failed,
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFacts {
    pub phase: PodPhase,
    pub is_ready: bool,
    /// Since when the pod is ready.
    pub ready_since: Option<Timestamp>,
    /// When the last of its running containers started. Never before the pod's creation, whatever the node's clock says.
    pub running_since: Option<Timestamp>,
    /// The highest restart count among the containers.
    pub restarts: i32,
    /// On how many ports a pod without probes listens, if its node reports that.
    pub n_listening_ports: Option<u8>,
    /// At most one of each address family.
    pub addresses: Vec<Box<str>>,
    pub hostname: Option<Box<str>>,
    pub subdomain: Option<Box<str>>,
}

impl PodFacts {
    pub(crate) const NONE: &'static PodFacts = &PodFacts {
        phase: PodPhase::Pending,
        is_ready: false,
        ready_since: None,
        running_since: None,
        restarts: 0,
        n_listening_ports: None,
        addresses: Vec::new(),
        hostname: None,
        subdomain: None,
    };

    /// Whether all containers have finished for good.
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, PodPhase::Succeeded | PodPhase::Failed)
    }
}

/// The fields of a pod's spec that are read when the pod is stored.
pub(crate) const POD_SPEC_FIELDS: [&str; 3] = ["hostname", "nodeName", "subdomain"];

/// The part of a pod that its facts come from.
#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
pub(crate) struct PartialPod<'a> {
    pub metadata: Meta,
    spec: Spec<'a>,
    status: Status<'a>,
}

type Text<'a> = Option<Cow<'a, str>>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec<'a> {
    node_name: Option<Arc<str>>,
    #[serde(borrow)]
    hostname: Text<'a>,
    #[serde(borrow)]
    subdomain: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status<'a> {
    #[serde(borrow)]
    phase: Text<'a>,
    #[serde(borrow, rename = "podIP")]
    pod_ip: Text<'a>,
    #[serde(borrow, rename = "podIPs")]
    pod_ips: Option<Vec<Address<'a>>>,
    #[serde(borrow)]
    conditions: Option<Vec<Condition<'a>>>,
    container_statuses: Option<Vec<Container>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address<'a> {
    #[serde(borrow)]
    ip: Text<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Condition<'a> {
    #[serde(borrow, rename = "type")]
    type_: Text<'a>,
    #[serde(borrow)]
    status: Text<'a>,
    #[serde(borrow)]
    message: Text<'a>,
    last_transition_time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    restart_count: i32,
    state: Option<State>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct State {
    running: Option<Running>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Running {
    started_at: Option<Timestamp>,
}

impl PartialPod<'_> {
    pub fn node(&mut self) -> Option<Arc<str>> {
        self.spec.node_name.take().filter(|node| !node.is_empty())
    }

    pub fn facts(&self) -> PodFacts {
        let owned = |text: &Text<'_>| text.as_deref().filter(|text| !text.is_empty()).map(Box::from);
        let status = &self.status;
        let ready = condition(&status.conditions, "Ready").filter(|ready| ready.status.as_deref() == Some("True"));
        let listening = condition(&status.conditions, listening_ports::CONDITION);
        let mut addresses: Vec<Box<str>> =
            status.pod_ips.iter().flatten().filter_map(|address| owned(&address.ip)).collect();
        if addresses.is_empty() {
            addresses.extend(owned(&status.pod_ip));
        }
        let containers = status.container_statuses.iter().flatten();
        let started = containers.filter_map(|it| it.state.as_ref()?.running.as_ref()?.started_at).max();
        PodFacts {
            phase: match status.phase.as_deref() {
                Some("Running") => PodPhase::Running,
                Some("Succeeded") => PodPhase::Succeeded,
                Some("Failed") => PodPhase::Failed,
                Some("Unknown") => PodPhase::Unknown,
                _ => PodPhase::Pending,
            },
            is_ready: ready.is_some(),
            ready_since: ready.and_then(|ready| ready.last_transition_time),
            running_since: started.and(started.max(self.metadata.creation_timestamp)),
            restarts: status
                .container_statuses
                .iter()
                .flatten()
                .map(|container| container.restart_count)
                .max()
                .unwrap_or(0),
            n_listening_ports: listening.map(|it| listening_ports::count(it.message.as_deref().unwrap_or_default())),
            addresses,
            hostname: owned(&self.spec.hostname),
            subdomain: owned(&self.spec.subdomain),
        }
    }
}

fn condition<'c, 'a>(conditions: &'c Option<Vec<Condition<'a>>>, type_: &str) -> Option<&'c Condition<'a>> {
    conditions.iter().flatten().find(|condition| condition.type_.as_deref() == Some(type_))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn facts(pod: Value) -> PodFacts {
        let text = pod.to_string();
        serde_json::from_str::<PartialPod<'_>>(&text).unwrap().facts()
    }

    #[test]
    fn a_pod_is_ready_as_its_condition_says() {
        let at = "2026-11-23T10:00:00Z";
        let ready = |status: &str| {
            facts(json!({"status": {"phase": "Running", "podIP": "10.0.0.1", "conditions": [
                {"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": status, "lastTransitionTime": at},
            ]}}))
        };
        let found = ready("True");
        assert!(found.is_ready && !found.has_ended());
        assert_eq!((found.ready_since, found.addresses), (Some(at.parse().unwrap()), vec!["10.0.0.1".into()]));
        assert_eq!((ready("False").is_ready, ready("False").ready_since), (false, None));
    }

    #[test]
    fn what_is_missing_or_null_says_nothing() {
        assert_eq!(facts(json!({})), *PodFacts::NONE);
        let nothing = json!({"spec": {"hostname": ""}, "status": {"conditions": null, "podIPs": [{}], "phase": null}});
        assert_eq!(facts(nothing), *PodFacts::NONE);
        let told = facts(json!({
            "spec": {"hostname": "a\u{301}\"b", "subdomain": "s"},
            "status": {"phase": "Failed", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
                "containerStatuses": [{"restartCount": 2}, {"restartCount": 7}]},
        }));
        assert!(told.has_ended());
        assert_eq!((told.restarts, told.addresses.len()), (7, 2));
        assert_eq!(told.hostname.as_deref(), Some("a\u{301}\"b"));
    }
}
