//! To which claim a volume belongs, to which nodes it is attached, and until when.

use copepod_api::{
    Key, Plan, User,
    csi::{CsiVolumeId, VOLUME_ATTACHMENTS, VOLUME_ATTRIBUTES_CLASSES},
    k8s_openapi::api::storage::v1::VolumeAttachment,
    resource::PERSISTENT_VOLUMES,
};
use serde_json::json;

use super::{attach, attributes_class, detach, persistentvolumeclaim};
use crate::{Controller, fixture::ControllerFixture, requests};

const IN_USE: &str = "kubernetes.io/csi/disks^h";

/// Two nodes, and a claim `c` that is bound to the volume `v` of the driver `disks`.
fn world(mode: &str) -> ControllerFixture {
    let mut world = ControllerFixture::read("node n1 | node n2");
    let claim = json!({"spec": {"volumeName": "v"}, "status": {"phase": "Bound"}});
    world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", claim);
    let uid = world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["uid"].clone();
    let spec = json!({
        "accessModes": [mode], "csi": {"driver": "disks", "volumeHandle": "h"},
        "claimRef": {"namespace": "default", "name": "c", "uid": uid},
    });
    world.create("", "persistentvolumes", "PersistentVolume", "", "v", json!({"spec": spec}));
    world
}

fn add_pod(world: &mut ControllerFixture, name: &str, node: &str) {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "c"}}]);
    let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
    world.create("", "pods", "Pod", "default", name, json!({"spec": spec}));
    world.wait(1);
}

/// Plays both controllers, and returns the nodes that have an attachment then.
fn attached(world: &mut ControllerFixture) -> Vec<String> {
    for Controller { all, reconcile, .. } in [detach::CONTROLLER, attach::CONTROLLER] {
        for key in all(&world.view) {
            world.apply(&reconcile(&world.view, &key, world.now));
            assert!(reconcile(&world.view, &key, world.now).requests.is_empty(), "{key} comes to rest");
        }
    }
    let mut nodes: Vec<String> =
        world.view.list::<VolumeAttachment>(None).map(|it| it.spec.node_name.clone()).collect();
    nodes.sort();
    nodes
}

#[test]
fn a_claim_is_lost_once_a_populator_hands_its_volume_to_another() {
    let mut world = world("ReadWriteOnce");
    let woken = world.woken(&persistentvolumeclaim::CONTROLLER, "persistentvolumes v", |volume| {
        volume["spec"]["claimRef"] = json!({"namespace": "default", "name": "target", "uid": "other"});
    });
    let claim = world.key("persistentvolumeclaims default/c");
    assert!(woken.contains(&claim), "{woken:?}");
    world.apply(&world.plan(&persistentvolumeclaim::CONTROLLER, "persistentvolumeclaims default/c"));
    assert_eq!(world.value(&claim)["status"]["phase"], "Lost");
}

#[test]
fn a_volume_of_one_node_moves_only_when_that_has_unmounted_it() {
    let mut world = world("ReadWriteOnce");
    add_pod(&mut world, "older", "n2");
    add_pod(&mut world, "newer", "n1");
    assert_eq!(attached(&mut world), ["n2"]);
    let told = world.print(&world.plan(&attach::CONTROLLER, "persistentvolumes v"));
    assert!(told.contains("Multi-Attach error for volume \"v\": it is attached to node n2"), "{told}");

    world.edit("nodes n2", |node| node["status"]["volumesInUse"] = json!([IN_USE]));
    world.delete("pods default/older");
    world.edit("nodes n2", |node| node["status"]["conditions"][0]["status"] = json!("Unknown"));
    world.wait(24 * 3600);
    assert_eq!(attached(&mut world), ["n2"], "a silent node may still write");
    let woken = world.woken(&detach::CONTROLLER, "nodes n2", |node| node["status"]["volumesInUse"] = json!([]));
    assert_eq!(woken, [world.key("nodes n2")]);
    assert_eq!(attached(&mut world), ["n1"]);
}

#[test]
fn a_node_that_is_out_of_service_or_gone_gives_up_what_it_has_mounted() {
    let out_of_service: fn(&mut ControllerFixture) = |world| {
        let taints = json!([{"key": detach::OUT_OF_SERVICE, "effect": "NoExecute"}]);
        world.edit("nodes n1", |node| node["spec"]["taints"] = taints);
    };
    for give_up in [out_of_service, |world| world.delete("nodes n1")] {
        let mut world = world("ReadWriteOnce");
        add_pod(&mut world, "a", "n1");
        assert_eq!(attached(&mut world), ["n1"]);
        world.edit("nodes n1", |node| node["status"]["volumesInUse"] = json!([IN_USE]));
        world.delete("pods default/a");
        add_pod(&mut world, "b", "n2");
        give_up(&mut world);
        assert_eq!(attached(&mut world), ["n2"]);
    }
}

#[test]
fn a_shared_volume_is_attached_everywhere_unless_its_driver_needs_nothing() {
    let mut world = world("ReadWriteMany");
    for (pod, node) in [("a", "n1"), ("b", "n2"), ("c", "n2")] {
        add_pod(&mut world, pod, node);
    }
    assert_eq!(attached(&mut world), ["n1", "n2"]);
    world.create("storage.k8s.io", "csidrivers", "CSIDriver", "", "disks", json!({"spec": {"attachRequired": false}}));
    assert_eq!(attached(&mut world), [""; 0]);
}

#[test]
fn a_node_lists_what_is_attached_and_a_deletion_rests_on_its_status() {
    let mut world = world("ReadWriteOnce");
    add_pod(&mut world, "a", "n1");
    attached(&mut world);
    let key = CsiVolumeId::of_unique_name(IN_USE).unwrap().attachment("n1");
    let attachment = world.view.object(&key).unwrap();
    let answer = requests::set_status_fields(&User::system("attacher"), attachment, &json!({"attached": true}));
    world.apply(&Plan { requests: answer.into_iter().collect(), ..Plan::nothing() });
    attached(&mut world);
    let node = world.value(&world.key("nodes n1"));
    assert_eq!(node["status"]["volumesAttached"], json!([{"name": IN_USE, "devicePath": ""}]));

    world.delete("pods default/a");
    let plan = world.plan(&detach::CONTROLLER, "nodes n1");
    let written: Vec<_> = plan.requests.iter().map(|request| request.target.resource.clone()).collect();
    assert_eq!(written, [VOLUME_ATTACHMENTS, copepod_api::resource::NODES]);
    assert!(format!("{:?}", plan.requests[1].action).contains("resourceVersion"));
}

#[test]
fn an_iscsi_disk_is_one_nodes_without_an_attacher() {
    let mut world = world("ReadWriteOnce");
    world.edit("persistentvolumes v", |volume| {
        volume["spec"]["csi"] = json!(null);
        volume["spec"]["iscsi"] = json!({"targetPortal": "nas", "iqn": "iqn.2026-01.org.example:a", "lun": 1});
    });
    add_pod(&mut world, "a", "n1");
    add_pod(&mut world, "b", "n2");
    assert_eq!(attached(&mut world), ["n1"]);
    assert!(world.view.list(None).all(|attachment| attach::is_attached(&attachment)));
}

#[test]
fn a_class_of_attributes_stays_while_a_volume_names_it() {
    let mut world = world("ReadWriteOnce");
    let metadata = json!({"finalizers": ["kubernetes.io/vac-protection"], "deletionTimestamp": "2001-09-09T01:46:40Z"});
    world.create(
        "storage.k8s.io",
        "volumeattributesclasses",
        "VolumeAttributesClass",
        "",
        "fast",
        json!({"metadata": metadata}),
    );
    let key = Key::new(VOLUME_ATTRIBUTES_CLASSES, "", "fast");
    let plan = |world: &ControllerFixture| (attributes_class::CONTROLLER.reconcile)(&world.view, &key, world.now);
    let woken = world.woken(&attributes_class::CONTROLLER, "persistentvolumes v", |volume| {
        volume["spec"]["volumeAttributesClassName"] = json!("fast");
    });
    assert_eq!(woken, std::slice::from_ref(&key));
    assert_eq!(plan(&world).reasons, [format!("{} still uses the class", Key::new(PERSISTENT_VOLUMES, "", "v"))]);
    world.delete("persistentvolumes v");
    assert_eq!(plan(&world).requests.len(), 1);
}
