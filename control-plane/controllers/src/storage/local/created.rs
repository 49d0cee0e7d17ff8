//! Records on each local volume whether its directory has existed, so that a node can tell a lost volume from a new one.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Plan, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{self, PROVISIONED_BY_ANNOTATION},
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
    volume_state::{ClaimMarks, RestoreHold, VolumeEdit, VolumeMarks},
};
use copepod_store::{View, WatchEvent};
use serde_json::Value;

use super::user;
use crate::{Controller, pods, requests, storage::claim_users};

pub const CONTROLLER: Controller =
    Controller { name: "local-volume-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&PERSISTENT_VOLUMES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, namespace) = (&event.object, event.object.key.namespace());
    let may_have_started = || {
        object.node.is_some()
            && event.previous.as_ref().is_some_and(|before| !pods::is_ready(before))
            && view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)).next().is_some()
    };
    let claims = match &object.key.resource {
        own if *own == PERSISTENT_VOLUMES => return vec![object.key.clone()],
        own if *own == PERSISTENT_VOLUME_CLAIMS => vec![object.key.name().to_owned()],
        own if *own == PODS && may_have_started() => claim_users::claims_if_named(object, "\"claimName\""),
        _ => Vec::new(),
    };
    claims.iter().filter_map(|claim| Some(view.bound_volume(namespace, claim)?.key().clone())).collect()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let volume = view.get::<PersistentVolume>("", key.name()).filter(|volume| !volume.meta().is_terminating());
    let Some(volume) = volume.filter(|it| it.spec.as_ref().and_then(persistent_volumes::local).is_some()) else {
        return plan;
    };
    let edit = VolumeEdit::new().created(is_created(view, &volume));
    if edit.changes(&volume) {
        plan.push(requests::patch(&user(), volume.object(), edit.patch()));
    }
    plan
}

fn is_created(view: &View, volume: &TypedObject<PersistentVolume>) -> bool {
    let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
    let is_bound = |claim: &&Arc<Object>| {
        view.bound_volume(claim.key.namespace(), claim.key.name()).is_some_and(|it| it.key() == volume.key())
    };
    let claim = claim.filter(is_bound);
    let marks = VolumeMarks::of(volume);
    match claim.and_then(|claim| ClaimMarks::of(claim).restore) {
        // This hold guards the volume by itself, and whoever removes it asks to go on without the data.
        Some(RestoreHold::IfLost) => return false,
        Some(RestoreHold::UntilDone) => return true,
        None if marks.is_created() => return true,
        None => (),
    }
    let users = claim.into_iter().flat_map(|claim| {
        let pods = view.objects(&PODS, Some(claim.key.namespace()));
        pods.filter(|pod| pod.node.is_some() && claim_users::mounts(pod, claim.key.name()))
    });
    let users: Vec<&Arc<Object>> = users.collect();
    // Pods that have ended say nothing of a directory that another pod is still waiting for.
    let is_used = users.iter().any(|pod| containers(pod).any(|it| it["state"]["running"].is_object()))
        || !users.is_empty() && users.iter().all(|pod| containers(pod).any(has_started));
    // Earlier versions kept no record. They provisioned a volume only for a pod that was about to start on it.
    let is_unrecorded = marks.created.is_none() && volume.meta().annotations.get(PROVISIONED_BY_ANNOTATION).is_some();
    let is_first_and_waiting = |pod: &&Arc<Object>| {
        pod.meta.creation_timestamp <= volume.meta().creation_timestamp
            && pods::is_pending(pod)
            && !containers(pod).any(has_started)
    };
    is_used || is_unrecorded && (users.is_empty() || !users.iter().all(is_first_and_waiting))
}

fn containers(pod: &Object) -> impl Iterator<Item = &Value> {
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod.value()["status"][list].as_array());
    lists.into_iter().flatten().flatten()
}

fn has_started(container: &Value) -> bool {
    let state = &container["state"];
    state["running"].is_object()
        || state["terminated"]["startedAt"].is_string()
        || state["waiting"]["reason"] == "CrashLoopBackOff"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::ControllerFixture;

    const CLAIM: &str = "persistentvolumeclaims default/c";

    /// A bound volume with this record, and a pod that has not started on it yet.
    fn world(record: Option<&str>) -> ControllerFixture {
        let mut world = ControllerFixture::read("node n1");
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}]);
        let container = json!({"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        let spec = json!({"nodeName": "n1", "containers": [container], "volumes": volumes});
        world.create("", "pods", "Pod", "default", "p", json!({"spec": spec, "status": {"phase": "Pending"}}));
        let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", claim);
        let uid = world.value(&world.key(CLAIM))["metadata"]["uid"].clone();
        let node = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
        let mut volume = json!({
            "metadata": {"annotations": {PROVISIONED_BY_ANNOTATION: persistent_volumes::LOCAL_PROVISIONER}},
            "spec": {
                "claimRef": {"namespace": "default", "name": "c", "uid": uid},
                "csi": {"driver": persistent_volumes::LOCAL_PROVISIONER, "volumeHandle": "v"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [node]}},
            },
        });
        if let Some(record) = record {
            volume["metadata"]["annotations"]["local.copepod.io/created"] = json!(record);
        }
        world.create("", "persistentvolumes", "PersistentVolume", "", "v", volume);
        world
    }

    fn is_recorded(world: &mut ControllerFixture) -> bool {
        world.apply(&world.plan(&CONTROLLER, "persistentvolumes v"));
        assert!(world.plan(&CONTROLLER, "persistentvolumes v").is_nothing());
        world.value(&world.key("persistentvolumes v"))["metadata"]["annotations"]["local.copepod.io/created"] == "true"
    }

    #[test]
    fn the_first_container_makes_the_record_and_it_outlives_the_pod() {
        for state in
            [json!({"running": {}}), json!({"terminated": {"exitCode": 0, "startedAt": "2001-09-09T01:46:40Z"}})]
        {
            let mut world = world(Some("false"));
            assert!(!is_recorded(&mut world));
            let start = |pod: &mut Value| pod["status"]["initContainerStatuses"] = json!([{"state": state}]);
            assert_eq!(world.woken(&CONTROLLER, "pods default/p", start), [world.key("persistentvolumes v")]);
            assert!(is_recorded(&mut world));
            world.delete("pods default/p");
            assert!(is_recorded(&mut world));
        }
    }

    #[test]
    fn a_pod_that_does_not_mount_the_volume_makes_no_record() {
        let mut world = world(Some("false"));
        world.edit("pods default/p", |pod| {
            pod["spec"]["containers"] = json!([{"name": "c"}]);
            pod["status"]["containerStatuses"] = json!([{"state": {"running": {}}}]);
        });
        assert!(!is_recorded(&mut world));
    }

    #[test]
    fn a_volume_of_an_earlier_version_has_existed_unless_its_first_pod_still_waits() {
        assert!(!is_recorded(&mut world(None)));
        let mut unused = world(None);
        unused.delete("pods default/p");
        assert!(is_recorded(&mut unused));
        let mut replaced = world(None);
        replaced.edit("pods default/p", |pod| pod["metadata"]["creationTimestamp"] = json!("2030-01-01T00:00:00Z"));
        assert!(is_recorded(&mut replaced));
    }

    #[test]
    fn a_restore_makes_the_record_and_removing_its_hold_gives_up_the_data() {
        let mut world = world(Some("true"));
        for (hold, expected) in [(Some("if-lost"), false), (None, false), (Some("until-done"), true), (None, true)] {
            let annotations = hold.map_or(json!({}), |hold| json!({"copepod.io/awaits-restore": hold}));
            world.edit(CLAIM, |claim| claim["metadata"]["annotations"] = annotations);
            assert_eq!(is_recorded(&mut world), expected, "{hold:?}");
        }
    }
}
