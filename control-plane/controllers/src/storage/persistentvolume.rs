//! Keeps the phase of every PersistentVolume, and deletes volumes that were made for a claim that is gone.

use copepod_api::{
    DeleteOptions, Key, Plan, Timestamp, TypedObject, User,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeStatus},
    persistent_volumes,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
};
use copepod_store::{View, WatchEvent, WatchEventKind};

use super::local;
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "persistentvolume-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&PERSISTENT_VOLUMES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == PERSISTENT_VOLUMES {
        return vec![key.clone()];
    }
    if key.resource == PERSISTENT_VOLUME_CLAIMS {
        let claim = TypedObject::<PersistentVolumeClaim>::new(event.object.clone()).ok();
        let name = claim.and_then(|claim| claim.spec.as_ref()?.volume_name.clone()).filter(|name| !name.is_empty());
        // A clone has its volume before it names it.
        let name = name.unwrap_or_else(|| local::volume_name(&event.object.meta.uid));
        return vec![Key::new(PERSISTENT_VOLUMES, "", name)];
    }
    // No agent is left to remove the volume's files.
    match key.resource == NODES && event.kind == WatchEventKind::Deleted {
        true => view
            .objects(&PERSISTENT_VOLUMES, None)
            .filter(|it| it.meta.is_terminating())
            .map(|it| it.key.clone())
            .collect(),
        false => Vec::new(),
    }
}

/// Which claim has a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    /// It may be reserved for a claim that has not taken it yet.
    Nobody,
    Claim,
    /// A claim that is gone.
    Former,
}

fn holder(view: &View, volume: &PersistentVolume) -> Holder {
    let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()) else { return Holder::Nobody };
    let Some(uid) = claim.uid.as_deref().filter(|uid| !uid.is_empty()) else { return Holder::Nobody };
    let (namespace, name) = (claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default());
    let now = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name));
    if now.is_some_and(|now| now.meta.uid == uid) { Holder::Claim } else { Holder::Former }
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(volume) = view.get::<PersistentVolume>("", key.name()) else { return plan };
    let user = User::system("system:controller:persistent-volume-binder");
    let (holder, spec) = (holder(view, &volume), volume.spec.clone().unwrap_or_default());
    if volume.meta().is_terminating() {
        let holds = |finalizer: &str| volume.meta().finalizers().iter().any(|held| held == finalizer);
        let node = persistent_volumes::local(&spec).map(|(node, _)| Key::new(NODES, "", node));
        let has_node = node.is_some_and(|node| view.object(&node).is_some());
        if holds(persistent_volumes::PV_PROTECTION_FINALIZER) {
            match holder {
                Holder::Claim => plan.because("the PV is bound to a PVC"),
                _ => plan.push(requests::remove_finalizer(
                    &user,
                    volume.object(),
                    persistent_volumes::PV_PROTECTION_FINALIZER,
                )),
            }
        } else if holds(persistent_volumes::FILES_FINALIZER) && (persistent_volumes::is_retained(&spec) || !has_node) {
            plan.push(requests::remove_finalizer(&user, volume.object(), persistent_volumes::FILES_FINALIZER));
        } else if holds(persistent_volumes::FILES_FINALIZER) {
            plan.because("waiting for the node to delete the files");
        }
        // A provisioner keeps its volume by a finalizer, and deletes it when it is released.
        if !plan.requests.is_empty() || persistent_volumes::local(&spec).is_some() {
            return plan;
        }
    }
    let obstacle = if holder == Holder::Former { reclaim_obstacle(&volume) } else { None };
    let phase = match holder {
        Holder::Nobody => "Available",
        Holder::Claim => "Bound",
        Holder::Former if obstacle.is_some() => "Failed",
        // The provisioner that made it watches for this phase, and deletes it.
        Holder::Former => "Released",
    };
    let status = PersistentVolumeStatus {
        phase: Some(phase.to_owned()),
        message: obstacle.map(str::to_owned),
        ..volume.status.clone().unwrap_or_default()
    };
    if holder == Holder::Former && persistent_volumes::local(&spec).is_some() && !persistent_volumes::is_retained(&spec)
    {
        plan.push(requests::delete(&user, volume.object(), DeleteOptions::default()));
    } else if volume.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(&user, &volume, &status));
    }
    plan
}

/// Why nothing carries out the reclaim policy of a volume whose claim is gone.
fn reclaim_obstacle(volume: &TypedObject<PersistentVolume>) -> Option<&'static str> {
    let spec = volume.spec.as_ref()?;
    // Drivers also delete volumes that were created by hand.
    let is_made =
        volume.meta().annotations.get(persistent_volumes::PROVISIONED_BY_ANNOTATION).is_some() || spec.csi.is_some();
    match spec.persistent_volume_reclaim_policy.as_deref() {
        Some("Recycle") => Some(
            "the reclaim policy Recycle is not supported: empty the volume and remove spec.claimRef, or use Retain or Delete",
        ),
        Some("Delete") if !is_made => Some(
            "this PV has no provisioner that could delete it: delete it manually, or use the reclaim policy Retain",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use insta::assert_snapshot;
    use serde_json::json;

    use crate::fixture::ControllerFixture;

    fn world(policy: &str) -> ControllerFixture {
        let mut world = ControllerFixture::read("node n1");
        let object = json!({
            "metadata": {"finalizers": ["kubernetes.io/pv-protection", "local.copepod.io/files"]},
            "spec": {
                "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": policy,
                "csi": {"driver": "local.copepod.io", "volumeHandle": "v"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchFields": [
                    {"key": "metadata.name", "operator": "In", "values": ["n1"]},
                ]}]}},
            },
        });
        world.create("", "persistentvolumes", "PersistentVolume", "", "v", object);
        world
    }

    fn plan(world: &ControllerFixture) -> String {
        world.print(&world.plan(&super::CONTROLLER, "persistentvolumes v"))
    }

    #[test]
    fn a_volume_says_who_has_it() {
        let mut world = world("Retain");
        assert_snapshot!(plan(&world), @"status persistentvolume v {conditions:null,phase:Available}");
        world.edit("persistentvolumes v", |it| it["spec"]["claimRef"] = json!({"namespace": "default", "name": "c"}));
        assert_snapshot!(plan(&world), @"status persistentvolume v {conditions:null,phase:Available}");
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", json!({}));
        let uid = world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["uid"].clone();
        world.edit("persistentvolumes v", |it| it["spec"]["claimRef"]["uid"] = uid);
        assert_snapshot!(plan(&world), @"status persistentvolume v {conditions:null,phase:Bound}");
        world.delete("persistentvolumeclaims default/c");
        assert_snapshot!(plan(&world), @"status persistentvolume v {conditions:null,phase:Released}");
        world.edit("persistentvolumes v", |it| it["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete"));
        assert_snapshot!(plan(&world), @"delete persistentvolume v");
    }

    #[test]
    fn the_volume_of_an_unfinished_clone_hears_of_its_claim() {
        let mut world = world("Delete");
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", json!({}));
        let uid = world.view.object(&world.key("persistentvolumeclaims default/c")).unwrap().meta.uid.clone();
        let woken = world.woken(&super::CONTROLLER, "persistentvolumeclaims default/c", |claim| {
            claim["metadata"]["deletionTimestamp"] = json!("2001-09-09T01:46:40Z");
        });
        assert_eq!(woken, [world.key(&format!("persistentvolumes pvc-{uid}"))]);
    }

    #[test]
    fn what_nobody_reclaims_says_so() {
        for (policy, maker, phase) in [
            ("Retain", None, "Released"),
            ("Delete", Some("example.org/disks"), "Released"),
            ("Delete", None, "Failed"),
            ("Recycle", None, "Failed"),
        ] {
            let mut world = ControllerFixture::read("node n1");
            let spec = json!({
                "persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/x"},
                "claimRef": {"namespace": "default", "name": "gone", "uid": "u"},
            });
            let annotations = maker.map(|maker| json!({"pv.kubernetes.io/provisioned-by": maker}));
            let object = json!({"metadata": {"annotations": annotations}, "spec": spec});
            world.create("", "persistentvolumes", "PersistentVolume", "", "v", object);
            world.run_until_stable();
            let status = &world.value(&world.key("persistentvolumes v"))["status"];
            assert_eq!(
                (&status["phase"], status["message"].is_string()),
                (&json!(phase), phase == "Failed"),
                "{policy}"
            );
        }
    }

    #[test]
    fn files_are_removed_by_their_node_unless_they_are_to_be_kept() {
        for (policy, last) in [
            ("Delete", "because waiting for the node to delete the files"),
            ("Retain", "patch persistentvolume v {metadata:{finalizers:[]}}"),
        ] {
            let mut world = world(policy);
            world.edit("persistentvolumes v", |it| it["metadata"]["deletionTimestamp"] = json!("2001-09-09T01:46:40Z"));
            assert_eq!(plan(&world), "patch persistentvolume v {metadata:{finalizers:[local.copepod.io/files]}}");
            world.edit("persistentvolumes v", |it| it["metadata"]["finalizers"] = json!(["local.copepod.io/files"]));
            assert_eq!(plan(&world), last);
            world.delete("nodes n1");
            assert_eq!(plan(&world), "patch persistentvolume v {metadata:{finalizers:[]}}");
        }
    }
}
