//! The pods of a DaemonSet. Each is meant for one node, and names it in its affinity before it is scheduled.

use copepod_api::{
    Object, TypedObject,
    json::{field_mut, set_field},
    k8s_openapi::api::{
        apps::v1::DaemonSet,
        core::v1::{Affinity, PodSpec},
    },
    pod::node_affinity,
};
use copepod_store::writers;
use serde::Deserialize;
use serde_json::{Value, json};

use super::node_eligibility;
use crate::workloads::{controller_revisions::TemplateRevision, pod_creation};

/// The label that says which template revision a pod has.
pub const HASH: &str = "controller-revision-hash";

/// A pod for a node, without its name. The scheduler binds it, so that its resources are counted like those of other
/// pods.
pub fn for_node(set: &TypedObject<DaemonSet>, template: &PodSpec, revision: &TemplateRevision, node: &str) -> Value {
    let mut pod = pod_creation::pod_from_template(set, &revision.template);
    writers::mark_pod(set.object(), &mut pod);
    set_field(&mut pod, ["metadata", "labels", HASH], json!(revision.hash));
    set_field(&mut pod, ["spec", "tolerations"], json!(node_eligibility::tolerations(template)));
    let path =
        ["spec", "affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution", "nodeSelectorTerms"];
    let Some(required) = field_mut(&mut pod, path) else { return pod };
    let fields = json!([node_affinity::node_name_requirement(node)]);
    match required.as_array_mut() {
        Some(terms) => terms.iter_mut().for_each(|term| set_field(term, ["matchFields"], fields.clone())),
        None => *required = json!([{"matchFields": fields}]),
    }
    pod
}

/// The node that a pod is on, or is meant for.
pub fn node_of(pod: &Object) -> Option<String> {
    #[derive(Deserialize)]
    struct Head {
        spec: Spec,
    }
    #[derive(Deserialize)]
    struct Spec {
        affinity: Option<Affinity>,
    }
    if let Some(node) = &pod.node {
        return Some(node.to_string());
    }
    let head: Head = serde_json::from_slice(&pod.bytes()).ok()?;
    let required = head.spec.affinity?.node_affinity?.required_during_scheduling_ignored_during_execution?;
    node_affinity::names(&required.node_selector_terms)?.first().map(|name| (*name).to_owned())
}

pub fn is_of(pod: &Object, revision: &TemplateRevision) -> bool {
    pod.meta.labels.get(HASH) == Some(revision.hash.as_str())
}
