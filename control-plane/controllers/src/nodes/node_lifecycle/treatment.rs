//! What helps a pod whose node has failed, if the pod has no toleration of its own for that.
//!
//! A silent node may be dead, or back in a moment with all its pods running. So only a reversible step happens early:
//! starting a replacement beside a pod that may run twice. Every eviction waits for Kubernetes' five minutes.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    compose::SERVICE_LABEL,
    json::{self, list_at, map_at},
    k8s_openapi::api::core::v1::{NodeSelector, PersistentVolumeClaimVolumeSource, Toleration},
    persistent_volumes::{self, WrittenVolume},
    pod::node_affinity,
    resource::NODES,
};
use copepod_store::View;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use crate::controller_refs::controller_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// No other node could run it.
    Keep,
    /// Its set starts a replacement, and deletes it when that is available.
    ReplaceFirst,
    /// Its replacement must not run beside it, or starts only when it is deleted.
    EvictLate,
}

/// What eviction needs of a pod's spec. Of ten thousand such pods the rest is not decoded.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SpecExcerpt {
    pub tolerations: Option<Vec<Toleration>>,
    node_selector: Option<BTreeMap<String, String>>,
    affinity: Option<Affinity>,
    volumes: Option<Vec<Volume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Affinity {
    node_affinity: Option<NodeAffinity>,
}

#[derive(Deserialize)]
struct NodeAffinity {
    #[serde(rename = "requiredDuringSchedulingIgnoredDuringExecution")]
    required: Option<NodeSelector>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    nfs: Option<IgnoredAny>,
}

impl SpecExcerpt {
    /// Generic ephemeral volumes are not among them: a replacement gets its own.
    fn claims(&self) -> impl Iterator<Item = &str> {
        let claims = self.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref());
        claims.map(|claim| claim.claim_name.as_str())
    }

    fn has_volume_that_others_can_mount(&self) -> bool {
        self.volumes.iter().flatten().any(|volume| volume.persistent_volume_claim.is_some() || volume.nfs.is_some())
    }

    fn selects(&self, node: &Object) -> bool {
        let label = |key: &str| node.meta.labels.get(key);
        let matches = |term| node_affinity::matches_node_selector_term(term, node.key.name(), label);
        let required = self.affinity.as_ref().and_then(|it| it.node_affinity.as_ref()?.required.as_ref());
        self.node_selector.iter().flatten().all(|(key, value)| label(key) == Some(value))
            && required.is_none_or(|required| required.node_selector_terms.iter().any(matches))
    }
}

pub fn treatment(view: &View, pod: &Object, spec: &SpecExcerpt) -> Treatment {
    if !has_other_node(view, pod, spec) || is_bound_by_template(view, pod) {
        return Treatment::Keep;
    }

    if may_run_twice(view, pod, spec) { Treatment::ReplaceFirst } else { Treatment::EvictLate }
}

/// Whether a replacement may start while the pod is possibly still running.
fn may_run_twice(view: &View, pod: &Object, spec: &SpecExcerpt) -> bool {
    let is_replica =
        pod.meta.controller().is_some_and(|it| matches!(&*it.kind, "ReplicaSet" | "ReplicationController"));
    let Some(set) = controller_of(view, pod).filter(|_| is_replica) else { return false };
    let workload = controller_of(view, set).unwrap_or(set).value();

    if workload["spec"]["strategy"]["type"] == "Recreate" && !is_recreated_for_node_resource(workload) {
        return false;
    }

    // Several replicas share their volumes by design.
    let has_replicas = json::find_number(workload, "spec.replicas") > Some(1);
    has_replicas || !writes_to_volume_that_others_can_mount(pod, spec)
}

fn writes_to_volume_that_others_can_mount(pod: &Object, spec: &SpecExcerpt) -> bool {
    spec.has_volume_that_others_can_mount()
        && WrittenVolume::of(pod.value()).iter().any(|volume| !matches!(volume, WrittenVolume::HostPath(_)))
}

/// Whether a Deployment is a Compose service that holds something of its node, such as a port. The converter gives it the
/// strategy `Recreate` because two of its pods cannot share a node, which does not forbid a second pod on another node.
fn is_recreated_for_node_resource(deployment: &Value) -> bool {
    let template = &deployment["spec"]["template"];
    if !template["metadata"]["labels"][SERVICE_LABEL].is_string() {
        return false;
    }

    let has_port_or_device = list_at(template, "spec.containers").iter().any(|container| {
        list_at(container, "ports").iter().any(|port| port["hostPort"].is_number())
            || map_at(container, "resources.limits").any(|(resource, _)| resource.contains('/'))
    });

    has_port_or_device
        || template["spec"]["hostNetwork"] == true
        || json::has(template, "spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution")
        || WrittenVolume::of(template).iter().any(|volume| matches!(volume, WrittenVolume::HostPath(_)))
}

/// Whether the pod's selectors and volumes allow another node. Whether that has room may change at any moment.
fn has_other_node(view: &View, pod: &Object, spec: &SpecExcerpt) -> bool {
    let volumes: Vec<_> = spec.claims().filter_map(|claim| view.bound_volume(pod.key.namespace(), claim)).collect();
    let has_volumes = |node: &Object| {
        let mut specs = volumes.iter().filter_map(|volume| volume.spec.as_ref());
        specs.all(|spec| persistent_volumes::is_reachable(spec, node.key.name(), |key| node.meta.labels.get(key)))
    };
    let mut others = view.objects(&NODES, None).filter(|node| Some(node.key.name()) != pod.node.as_deref());
    others.any(|node| spec.selects(node) && has_volumes(node))
}

/// Whether the owner would put a replacement on the same node by `nodeName`.
fn is_bound_by_template(view: &View, pod: &Object) -> bool {
    let owner = controller_of(view, pod);
    owner.is_some_and(|owner| owner.value()["spec"]["template"]["spec"]["nodeName"].as_str() == pod.node.as_deref())
}
