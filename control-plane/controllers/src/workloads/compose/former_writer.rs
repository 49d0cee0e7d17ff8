//! Finds the pod that a new pod of a Compose project must not share a volume with.
//!
//! Replicas of a service, and different services, share a volume because the Compose file says so. A pod and its
//! replacement do not: Docker stops a container before it starts the next one.
//!
//! So the new pod is gated until its predecessor has exited.

use copepod_api::{
    Key, NodeReadiness, Object,
    compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL},
    persistent_volumes::WrittenVolume,
    resource::{DAEMON_SETS, DEPLOYMENTS, NODES, PODS, REPLICA_SETS},
};
use copepod_store::View;

use super::JOBS;
use crate::pods;

/// Says which pod this one waits for, if any.
pub fn awaited_by(view: &View, pod: &Object) -> Option<String> {
    let written = Some(WrittenVolume::of(pod.value())).filter(|written| !written.is_empty())?;
    let has_same = |other: &Object, label: &str| other.meta.labels.get(label) == pod.meta.labels.get(label);
    let own_workload = workload(view, pod);
    let others = view.objects(&PODS, Some(pod.key.namespace()));
    let mut others = others.filter(|it| it.key != pod.key && has_same(it, PROJECT_LABEL) && !pods::has_ended(it));
    others.find_map(|other| {
        let (is_same_service, workload) = (has_same(other, SERVICE_LABEL), workload(view, other));
        let state = match workload {
            _ if other.meta.is_terminating() => {
                other.node.as_ref().map(|node| format!("is terminating on node {node}"))?
            }
            None => "is about to be deleted".to_owned(),
            Some(_) if !is_same_service => return None,
            Some(_) if other.meta.is_to_be_replaced() => "is marked for replacement, which cannot overlap".to_owned(),
            Some((kind, name)) if workload != own_workload => format!("belongs to {kind} {name} of the same service"),
            Some(_) => return None,
        };
        // Of two pods that both wait, the older one goes first.
        let age = |pod: &Object| (pod.meta.creation_timestamp, pod.key.clone());
        if is_gated(other) && age(other) > age(pod) {
            return None;
        }
        let is_shared = |volume: &WrittenVolume| match volume {
            WrittenVolume::HostPath(_) => may_meet(view, pod, other) && written.contains(volume),
            _ => written.contains(volume),
        };
        let shared = WrittenVolume::of(other.value()).into_iter().find(is_shared)?;
        Some(format!("waiting for pod {} to exit, which writes to {shared} and {state}", other.key.name()))
    })
}

pub fn is_gated(pod: &Object) -> bool {
    pod.value()["spec"]["schedulingGates"].as_array().into_iter().flatten().any(|gate| gate["name"] == DEPENDS_ON)
}

/// Whether a new pod could be placed on the node of another one.
fn may_meet(view: &View, pod: &Object, other: &Object) -> bool {
    let is_ready = |name: &str| {
        view.object(&Key::new(NODES, "", name)).is_some_and(|node| node.node_facts().health == NodeReadiness::Ready)
    };
    // A DaemonSet waits for the old pod of each node by itself.
    let is_daemon = |pod: &Object| pod.meta.controller().is_some_and(|owner| owner.kind == "DaemonSet");
    !(is_daemon(pod) && is_daemon(other)) && other.node.as_deref().is_none_or(is_ready)
}

/// Kind and name of the topmost owner of a pod; `None` if an owner is deleted, so that the pod is about to be.
pub fn workload<'a>(view: &'a View, pod: &'a Object) -> Option<(&'a str, &'a str)> {
    let (mut object, mut kind) = (pod, "Pod");
    // A ReplicaSet and its Deployment. Owners may form a cycle.
    for _ in 0..2 {
        let Some(owner) = object.meta.controller() else { break };
        let resource = match owner.kind.as_str() {
            "ReplicaSet" => REPLICA_SETS,
            "Deployment" => DEPLOYMENTS,
            "DaemonSet" => DAEMON_SETS,
            "Job" => JOBS,
            _ => return Some((&owner.kind, &owner.name)),
        };
        let found = view.object(&Key::new(resource, pod.key.namespace(), owner.name.as_str()));
        object = found.filter(|found| found.meta.uid == owner.uid && !found.meta.is_terminating())?;
        kind = &owner.kind;
    }
    Some((kind, object.key.name()))
}

#[cfg(test)]
mod tests {
    use copepod_api::object::metadata::REPLACE_ANNOTATION;
    use serde_json::{Value, json};

    use super::*;
    use crate::{fixture::ControllerFixture, workloads::compose};

    /// A pod `NAME` of a ReplicaSet, which is created if need be.
    fn add(world: &mut ControllerFixture, name: &str, (set, service): (&str, &str), volume: &Value) {
        let key = world.key(&format!("replicasets.apps default/{set}"));
        if world.view.object(&key).is_none() {
            world.create("apps", "replicasets", "ReplicaSet", "default", set, json!({}));
        }
        let uid = world.value(&key)["metadata"]["uid"].clone();
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": uid, "controller": true});
        let mut pod = json!({
            "metadata": {"labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: service}, "ownerReferences": [owner]},
            "spec": {"containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}], "volumes": [volume]},
        });
        if name == "old" {
            pod["spec"]["nodeName"] = json!("n1");
        }
        compose::gate_writer(&mut pod);
        world.create("", "pods", "Pod", "default", name, pod);
    }

    /// What the pod `new` waits for, after something has happened to the pod `old` of the service `db`.
    fn wait(new: (&str, &str), volume: Value, happen: fn(&mut ControllerFixture)) -> String {
        let mut world = ControllerFixture::read("node n1");
        add(&mut world, "old", ("db", "db"), &volume);
        happen(&mut world);
        add(&mut world, "new", new, &volume);
        let plan = world.plan(&compose::CONTROLLER, "pods default/new");
        world.apply(&plan);
        let is_gated = |world: &ControllerFixture| is_gated(world.view.object(&world.key("pods default/new")).unwrap());
        assert_eq!(is_gated(&world), !plan.reasons.is_empty());
        world.delete("pods default/old");
        world.apply(&world.plan(&compose::CONTROLLER, "pods default/new"));
        assert!(!is_gated(&world));
        plan.reasons.concat()
    }

    fn claim() -> Value {
        json!({"name": "v", "persistentVolumeClaim": {"claimName": "data"}})
    }

    fn terminate(world: &mut ControllerFixture) {
        world.edit("pods default/old", |pod| pod["metadata"]["deletionTimestamp"] = json!("2001-09-09T01:46:40Z"));
    }

    #[test]
    fn a_replacement_waits_however_the_old_pod_goes() {
        let expected = "waiting for pod old to exit, which writes to PVC data and is terminating on node n1";
        assert_eq!(wait(("db", "db"), claim(), terminate), expected);
        let delete_owner = |world: &mut ControllerFixture| world.delete("replicasets.apps default/db");
        assert!(wait(("db", "db"), claim(), delete_owner).ends_with("about to be deleted"));
        assert!(wait(("renamed", "renamed"), claim(), delete_owner).ends_with("about to be deleted"));
        assert!(wait(("second", "db"), claim(), |_| ()).contains("belongs to ReplicaSet db"));
        let mark = |world: &mut ControllerFixture| {
            world.edit("pods default/old", |pod| pod["metadata"]["annotations"] = json!({REPLACE_ANNOTATION: "true"}));
        };
        assert!(wait(("db", "db"), claim(), mark).contains("marked for replacement"));
    }

    #[test]
    fn replicas_other_services_and_pods_without_data_do_not_wait() {
        assert_eq!(wait(("db", "db"), claim(), |_| ()), "");
        assert_eq!(wait(("worker", "worker"), claim(), |_| ()), "");
        assert_eq!(wait(("db", "db"), json!({"name": "v", "emptyDir": {}}), terminate), "");
    }

    #[test]
    fn a_lost_node_holds_back_claims_but_not_its_own_directories() {
        let lose_node = |world: &mut ControllerFixture| {
            terminate(world);
            world.edit("nodes n1", |node| {
                node["status"]["conditions"] = json!([{"type": "Ready", "status": "Unknown"}])
            });
        };
        let directory = json!({"name": "v", "hostPath": {"path": "/srv"}});
        assert!(wait(("db", "db"), directory.clone(), terminate).contains("hostPath /srv"));
        assert_eq!(wait(("db", "db"), directory, lose_node), "");
        assert!(wait(("db", "db"), claim(), lose_node).contains("PVC data"));
    }
}
