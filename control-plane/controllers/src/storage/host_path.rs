//! Ties a `hostPath` PV to the node on which it is first used.
//!
//! Such a PV needs no node affinity, and every node would then accept its pod. After a drain or a failure, a database
//! would start on another machine's empty directory. So the node is written into `spec.nodeAffinity`, which the scheduler,
//! drains, evictions and backups already follow. A PV that has an affinity is left alone, so a wider one declares that
//! the path is a mount that the machines share.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    pod::node_affinity::node_name_requirement,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
};
use copepod_scheduler::needs_first_node;
use copepod_store::{View, WatchEvent};
use serde_json::{Value, json};

use super::claim_users;
use crate::{Controller, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "host-path-volume-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&PERSISTENT_VOLUMES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    let was_placed = event.previous.as_ref().is_some_and(|before| before.node.is_some());
    let claims = match &object.key.resource {
        resource if *resource == PERSISTENT_VOLUMES => return vec![object.key.clone()],
        resource if *resource == PERSISTENT_VOLUME_CLAIMS => vec![object.key.name().to_owned()],
        resource if *resource == PODS && object.node.is_some() && !was_placed => {
            claim_users::claims_if_named(object, "\"claimName\"")
        }
        _ => return Vec::new(),
    };

    let volumes = claims.iter().filter_map(|claim| view.bound_volume(object.key.namespace(), claim));
    volumes.filter(|volume| needs_first_node(volume)).map(|volume| volume.key().clone()).collect()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let volume = view.get::<PersistentVolume>("", key.name()).filter(|volume| needs_first_node(volume));
    let Some(volume) = volume else { return plan };

    let terms = node_selector_terms(&users(view, &volume));
    if !terms.is_empty() {
        let user = User::system("system:controller:persistent-volume-binder");
        let patch = json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
        plan.push(requests::patch(&user, volume.object(), patch));
    }
    plan
}

/// Lists the pods on existing nodes that use the volume, or have used it.
fn users(view: &View, volume: &PersistentVolume) -> Vec<Arc<Object>> {
    let Some(claim) = persistent_volumes::claim_of_volume(volume) else { return Vec::new() };
    let bound = view.bound_volume(claim.namespace(), claim.name());
    if bound.is_none_or(|bound| bound.metadata.name != volume.metadata.name) {
        return Vec::new();
    }

    let is_placed =
        |pod: &Object| pod.node.as_deref().is_some_and(|node| view.object(&Key::new(NODES, "", node)).is_some());
    let of_namespace = view.objects(&PODS, Some(claim.namespace()));
    of_namespace.filter(|pod| is_placed(pod) && claim_users::uses(pod, claim.name())).cloned().collect()
}

/// Returns the terms that select the nodes with the volume's files. There are none until a pod has a node.
fn node_selector_terms(users: &[Arc<Object>]) -> Vec<Value> {
    // Each pod of a DaemonSet means the directory of its own node, also on nodes that join later.
    if users.iter().any(|pod| pod.meta.controller().is_some_and(|owner| owner.kind == "DaemonSet")) {
        return vec![json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]})];
    }

    // In a cluster of an earlier release, the pods may have moved, or may run on several nodes.
    let mut current: Vec<_> = users.iter().filter(|pod| !pod.meta.is_terminating() && !pods::has_ended(pod)).collect();
    if current.is_empty() {
        current.extend(users.iter().max_by_key(|pod| pod.meta.creation_timestamp));
    }

    let nodes: BTreeSet<&str> = current.iter().filter_map(|pod| pod.node.as_deref()).collect();
    nodes.into_iter().map(|node| json!({"matchFields": [node_name_requirement(node)]})).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::ControllerFixture;

    /// Returns the nodes that can use a PV with this spec, after these pods have mounted it.
    fn usable_nodes(mut spec: Value, pods: &str, owner: Option<&str>) -> String {
        let mut world = ControllerFixture::read(&format!("node n1 | node n2 | node n3 | {pods}"));
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", claim);
        let uid = world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["uid"].clone();
        spec["claimRef"] = json!({"namespace": "default", "name": "c", "uid": uid});
        world.create("", "persistentvolumes", "PersistentVolume", "", "v", json!({"spec": spec}));

        for pod in world.view.keys(&PODS) {
            world.edit(&format!("pods default/{}", pod.name()), |pod| {
                pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
                let owners = owner.map(
                    |kind| json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true}),
                );
                pod["metadata"]["ownerReferences"] = json!(Vec::from_iter(owners));
            });
        }
        let plan = world.plan(&CONTROLLER, "persistentvolumes v");
        world.apply(&plan);
        assert!(world.plan(&CONTROLLER, "persistentvolumes v").requests.is_empty());

        let spec = world.view.get::<PersistentVolume>("", "v").unwrap().spec.clone().unwrap();
        let nodes = ["n1", "n2", "n3"].into_iter();
        Vec::from_iter(nodes.filter(|node| persistent_volumes::is_reachable(&spec, node, |_| Some(*node)))).join(" ")
    }

    #[test]
    fn a_host_path_stays_where_its_pods_are() {
        for (pods, owner, expected) in [
            ("pod a -", None, "n1 n2 n3"),
            ("pod a - on=n2", None, "n2"),
            ("pod a - on=n2 failed", None, "n2"),
            ("pod a - on=n1 failed | pod b - on=n2", None, "n2"),
            ("pod a - on=n1 | pod b - on=n2", None, "n1 n2"),
            ("pod a - on=deleted", None, "n1 n2 n3"),
            ("pod a - on=n2", Some("DaemonSet"), "n1 n2 n3"),
        ] {
            assert_eq!(usable_nodes(json!({"hostPath": {"path": "/srv"}}), pods, owner), expected, "{pods}");
        }
    }

    #[test]
    fn a_declared_affinity_and_other_sources_are_left_alone() {
        let declared = json!({"hostPath": {"path": "/srv"}, "nodeAffinity": persistent_volumes::affinity_to("n3")});
        assert_eq!(usable_nodes(declared, "pod a - on=n2", None), "n3");
        assert_eq!(usable_nodes(json!({"nfs": {"server": "nas", "path": "/"}}), "pod a - on=n2", None), "n1 n2 n3");
    }
}
