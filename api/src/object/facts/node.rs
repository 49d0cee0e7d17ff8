//! Facts about a node that many components need, read when the object is stored.
//!
//! Controllers look at all nodes whenever one joins, stops responding or needs an address range. A cluster may have ten
//! thousand, and a typed node takes ten kilobytes.

use k8s_openapi::api::core::v1::Taint;
use serde::Deserialize;

use super::Text;
use crate::Meta;

/// The status of a node's `Ready` condition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeReadiness {
    Ready,
    /// The node reports that it cannot run pods, or has not reported yet.
    #[default]
    NotReady,
    /// The node has stopped reporting.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeFacts {
    pub health: NodeReadiness,
    /// `spec.podCIDR`, the address range of its pods.
    pub range: Option<Box<str>>,
    pub taints: Vec<Taint>,
}

impl NodeFacts {
    pub(crate) const NONE: &'static NodeFacts =
        &NodeFacts { health: NodeReadiness::NotReady, range: None, taints: Vec::new() };

    /// Whether the node has a taint that evicts pods.
    pub fn evicts(&self) -> bool {
        self.taints.iter().any(|taint| taint.effect == "NoExecute")
    }
}

/// The part of a node that its facts come from.
#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'a"))]
pub(crate) struct PartialNode<'a> {
    pub metadata: Meta,
    spec: Spec<'a>,
    status: Status<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec<'a> {
    #[serde(borrow, rename = "podCIDR")]
    range: Text<'a>,
    taints: Option<Vec<Taint>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Status<'a> {
    #[serde(borrow)]
    conditions: Option<Vec<super::Condition<'a>>>,
}

impl PartialNode<'_> {
    pub fn facts(&mut self) -> NodeFacts {
        NodeFacts {
            health: match super::condition(&self.status.conditions, "Ready").and_then(|ready| ready.status.as_deref()) {
                Some("True") => NodeReadiness::Ready,
                Some("Unknown") => NodeReadiness::Unknown,
                Some(_) | None => NodeReadiness::NotReady,
            },
            range: self.spec.range.as_deref().filter(|range| !range.is_empty()).map(Box::from),
            taints: self.spec.taints.take().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn facts(node: Value) -> NodeFacts {
        let text = node.to_string();
        serde_json::from_str::<PartialNode<'_>>(&text).unwrap().facts()
    }

    #[test]
    fn a_node_is_as_its_condition_and_taints_say() {
        let node = |status: &str, effect: &str| {
            facts(json!({
                "spec": {"podCIDR": "10.244.1.0/24", "taints": [{"key": "a", "effect": effect}]},
                "status": {"conditions": [{"type": "DiskPressure", "status": "True"}, {"type": "Ready", "status": status}]},
            }))
        };
        let taint = Taint { key: "a".into(), effect: "NoSchedule".into(), ..Taint::default() };
        assert_eq!(
            node("True", "NoSchedule"),
            NodeFacts { health: NodeReadiness::Ready, range: Some("10.244.1.0/24".into()), taints: vec![taint] }
        );
        assert!(!node("True", "NoSchedule").evicts() && node("Unknown", "NoExecute").evicts());
        assert_eq!(node("Unknown", "NoExecute").health, NodeReadiness::Unknown);
        assert_eq!(node("False", "").health, NodeReadiness::NotReady);
    }

    #[test]
    fn what_is_missing_or_null_says_nothing() {
        assert_eq!(facts(json!({})), *NodeFacts::NONE);
        let nothing = json!({"spec": {"podCIDR": "", "taints": null}, "status": {"conditions": null}});
        assert_eq!(facts(nothing), *NodeFacts::NONE);
    }
}
