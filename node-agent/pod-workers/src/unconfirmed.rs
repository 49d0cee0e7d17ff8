//! Which pods of the journal must not start before a server has confirmed that they are still this node's.
//!
//! While a machine is off, its pods may be given up and run elsewhere. A surplus replica of a Deployment does no harm for
//! a while, and starting it without a server keeps a site working. A twin of a pod with an identity does.

use copepod_api::{compose, persistent_volumes, pod::node_affinity, volume_state::VolumeMarks};
use copepod_assignments::NodeView;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorTerm, PersistentVolume, Pod};
use serde_json::json;

/// The controllers whose pods are interchangeable, or exist once on each node.
const CONTROLLERS_OF_REPLICAS: [&str; 4] = ["ReplicaSet", "ReplicationController", "DaemonSet", "Node"];

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

pub fn could_have_a_twin(view: &NodeView, pod: &Pod) -> bool {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    // A replacement would get new ephemeral volumes.
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    let volumes: Vec<_> = claims.filter_map(|claim| view.bound_volume(namespace, &claim.claim_name)).collect();
    let volumes: Vec<&PersistentVolume> = volumes.iter().map(|volume| &**volume).collect();
    has_standby(view, pod) || must_be_unique(pod, &volumes) && !is_tied_to_node(pod, &volumes)
}

/// Whether a volume of the pod may be promoted on another node, or has been.
pub fn has_standby(view: &NodeView, pod: &Pod) -> bool {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let mut volumes = persistent_volumes::claims(pod).filter_map(|(_, claim, _)| view.bound_volume(namespace, &claim));
    volumes.any(|volume| {
        let place = volume.spec.as_ref().and_then(persistent_volumes::local);
        VolumeMarks::of(&*volume).standby_node.is_some() || place.is_some_and(|(own, _)| Some(own) != node)
    })
}

fn must_be_unique(pod: &Pod, volumes: &[&PersistentVolume]) -> bool {
    let mut controllers = pod.metadata.owner_references.iter().flatten().filter(|owner| owner.controller == Some(true));
    controllers.any(|owner| !CONTROLLERS_OF_REPLICAS.contains(&owner.kind.as_str()))
        || volumes.iter().any(|volume| has_one_writer(volume))
        || compose::stops_before_replacement(&json!(pod))
}

/// Volumes of CSI drivers are left out: they are mounted only while they are attached to this node.
fn has_one_writer(volume: &PersistentVolume) -> bool {
    let Some(spec) = volume.spec.as_ref().filter(|spec| spec.csi.is_none()) else { return false };
    let has_mode = |wanted: &str| spec.access_modes.iter().flatten().any(|mode| mode == wanted);
    !has_mode("ReadWriteMany") && (has_mode("ReadWriteOnce") || has_mode("ReadWriteOncePod"))
}

/// Whether a replacement could only be scheduled to the node that this pod is on.
fn is_tied_to_node(pod: &Pod, volumes: &[&PersistentVolume]) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let of_pod = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    let of_volumes =
        volumes.iter().filter_map(|volume| volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref());
    spec.node_selector.as_ref().is_some_and(|selector| selector.contains_key(HOSTNAME_LABEL))
        || of_pod.into_iter().chain(of_volumes).any(selects_one_node)
}

fn selects_one_node(selector: &NodeSelector) -> bool {
    let has_one_hostname = |term: &NodeSelectorTerm| {
        let mut wanted = term.match_expressions.iter().flatten();
        wanted.any(|it| it.key == HOSTNAME_LABEL && it.operator == "In" && it.values.iter().flatten().count() == 1)
    };
    let terms = selector.node_selector_terms.as_slice();
    node_affinity::names(terms).is_some_and(|names| names.len() == 1)
        || matches!(terms, [term] if has_one_hostname(term))
}

#[cfg(test)]
mod tests {
    use copepod_api::persistent_volumes;
    use serde_json::Value;

    use super::*;

    fn waits(controller: &str, spec: &Value, volume: Option<Value>) -> bool {
        let owner = json!({"apiVersion": "v1", "kind": controller, "name": "o", "uid": "o", "controller": true});
        let owners = Vec::from_iter((!controller.is_empty()).then_some(owner));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"ownerReferences": owners}, "spec": spec})).unwrap();
        let volume: Option<PersistentVolume> =
            volume.map(|spec| serde_json::from_value(json!({"spec": spec})).unwrap());
        let volumes = Vec::from_iter(volume.as_ref());
        must_be_unique(&pod, &volumes) && !is_tied_to_node(&pod, &volumes)
    }

    #[test]
    fn only_pods_with_an_identity_that_could_run_elsewhere_wait() {
        let anywhere = json!({"containers": []});
        for controller in ["StatefulSet", "Job", "Cluster"] {
            assert!(waits(controller, &anywhere, None), "{controller}");
        }
        for controller in ["ReplicaSet", "DaemonSet", ""] {
            assert!(!waits(controller, &anywhere, None), "{controller}");
        }
        let nfs = |mode: &str| Some(json!({"accessModes": [mode], "nfs": {"server": "s", "path": "/"}}));
        assert!(waits("ReplicaSet", &anywhere, nfs("ReadWriteOnce")));
        assert!(!waits("ReplicaSet", &anywhere, nfs("ReadWriteMany")));

        let local = json!({"accessModes": ["ReadWriteOnce"], "nodeAffinity": persistent_volumes::affinity_to("n1")});
        assert!(!waits("StatefulSet", &anywhere, Some(local)));
        assert!(!waits("StatefulSet", &json!({"containers": [], "nodeSelector": {HOSTNAME_LABEL: "n1"}}), None));
        let among = |hosts: &[&str]| {
            let term = json!({"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": hosts}]});
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
            json!({"containers": [], "affinity": {"nodeAffinity": required}})
        };
        assert!(!waits("StatefulSet", &among(&["n1"]), None));
        assert!(waits("StatefulSet", &among(&["n1", "n2"]), None));
    }
}
