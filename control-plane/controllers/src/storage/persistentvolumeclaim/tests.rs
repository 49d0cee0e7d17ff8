//! Which volume a claim gets, and what it waits for.

use insta::assert_snapshot;
use serde_json::{Value, json};

use crate::fixture::ControllerFixture;

fn world() -> ControllerFixture {
    let mut world = ControllerFixture::read("node n1 | node n2");
    for (name, provisioner, mode) in [
        ("local", "local.copepod.io", "WaitForFirstConsumer"),
        ("other", "example.org/disks", "Immediate"),
        ("later", "example.org/disks", "WaitForFirstConsumer"),
    ] {
        let class = json!({"provisioner": provisioner, "reclaimPolicy": "Delete", "volumeBindingMode": mode});
        world.create("storage.k8s.io", "storageclasses", "StorageClass", "", name, class);
    }
    world
}

fn claim(world: &mut ControllerFixture, class: &str, change: impl FnOnce(&mut Value)) {
    let mut claim = json!({
        "metadata": {},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": class, "resources": {"requests": {"storage": "1Gi"}}},
        "status": {"phase": "Pending"},
    });
    change(&mut claim);
    world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "c", claim);
}

fn volume(world: &mut ControllerFixture, name: &str, size: &str) {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"], "storageClassName": "", "capacity": {"storage": size}, "hostPath": {"path": "/x"},
    });
    world.create("", "persistentvolumes", "PersistentVolume", "", name, json!({"spec": spec}));
}

fn plan(world: &ControllerFixture) -> String {
    world.print(&world.plan(&super::CONTROLLER, "persistentvolumeclaims default/c"))
}

#[test]
fn a_claim_gets_the_smallest_volume_that_is_large_enough() {
    let mut world = world();
    claim(&mut world, "", |_| ());
    assert_snapshot!(plan(&world), @r"
        event FailedBinding: no persistent volumes available for this claim and no storage class is set
        because no persistent volumes available for this claim and no storage class is set
    ");
    volume(&mut world, "large", "9Gi");
    volume(&mut world, "small", "1M");
    volume(&mut world, "right", "2Gi");
    world.run_until_stable();
    let claim = world.value(&world.key("persistentvolumeclaims default/c"));
    assert_eq!(claim["spec"]["volumeName"], "right");
    assert_eq!(
        claim["status"],
        json!({"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}})
    );
    let phase = |name: &str| world.value(&world.key(&format!("persistentvolumes {name}")))["status"]["phase"].clone();
    assert_eq!([phase("right"), phase("large")], ["Bound", "Available"]);
}

#[test]
fn a_volume_that_is_kept_for_somebody_is_his() {
    let mut world = world();
    claim(&mut world, "", |_| ());
    volume(&mut world, "a", "1Gi");
    volume(&mut world, "b", "5Gi");
    world.edit("persistentvolumes a", |it| it["spec"]["claimRef"] = json!({"namespace": "default", "name": "other"}));
    world.edit("persistentvolumes b", |it| it["spec"]["claimRef"] = json!({"namespace": "default", "name": "c"}));
    world.run_until_stable();
    assert_eq!(world.value(&world.key("persistentvolumeclaims default/c"))["spec"]["volumeName"], "b");
}

#[test]
fn to_name_a_volume_is_not_to_have_it() {
    let mut world = world();
    claim(&mut world, "", |claim| claim["spec"]["volumeName"] = json!("v"));
    volume(&mut world, "v", "1Gi");
    for uid in [json!(null), json!("u99")] {
        let kept = json!({"namespace": "other", "name": "c", "uid": uid});
        world.edit("persistentvolumes v", |it| it["spec"]["claimRef"] = kept);
        world.run_until_stable();
        assert_eq!(world.value(&world.key("persistentvolumeclaims default/c"))["status"]["phase"], "Pending");
        assert_eq!(plan(&world), "because volume v is already bound to a different claim, or reserved for it");
    }
    world.edit("persistentvolumes v", |it| it["spec"]["claimRef"] = json!(null));
    world.run_until_stable();
    let claim = world.value(&world.key("persistentvolumeclaims default/c"));
    let volume = world.value(&world.key("persistentvolumes v"));
    assert_eq!(claim["status"]["phase"], "Bound");
    assert_eq!(volume["spec"]["claimRef"]["uid"], claim["metadata"]["uid"]);
}

#[test]
fn a_volume_is_made_where_the_first_pod_runs_and_goes_with_its_claim() {
    let mut world = world();
    claim(&mut world, "local", |_| ());
    assert_snapshot!(plan(&world), @r"
        event WaitForFirstConsumer: waiting for first consumer to be created before binding
        because waiting for first consumer to be created before binding
    ");
    world.edit("persistentvolumeclaims default/c", |it| {
        it["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n2"});
    });
    world.run_until_stable();
    let claim = world.value(&world.key("persistentvolumeclaims default/c"));
    let name = claim["spec"]["volumeName"].as_str().unwrap().to_owned();
    assert_eq!(claim["status"]["phase"], "Bound");
    let volume = world.value(&world.key(&format!("persistentvolumes {name}")));
    assert_eq!(volume["status"]["phase"], "Bound");
    let terms = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"];
    assert_eq!(terms[0]["matchFields"][0]["values"], json!(["n2"]));

    world.edit("persistentvolumeclaims default/c", |it| it["spec"]["resources"]["requests"]["storage"] = json!("3Gi"));
    world.run_until_stable();
    let claim = world.value(&world.key("persistentvolumeclaims default/c"));
    assert_eq!(claim["status"]["capacity"]["storage"], "3Gi", "a directory has no size of its own");

    world.delete("persistentvolumeclaims default/c");
    world.run_until_stable();
    let volume = world.value(&world.key(&format!("persistentvolumes {name}")));
    assert_eq!(volume["metadata"]["finalizers"], json!(["local.copepod.io/files"]), "it waits for its node");
}

#[test]
fn what_cannot_be_made_is_said() {
    for (class, modes, told) in [
        ("none", "ReadWriteOnce", "event ProvisioningFailed: storageclass \"none\" not found"),
        ("local", "ReadWriteMany", "event WaitForFirstConsumer"),
        ("local", "ReadOnlyMany", "event ProvisioningFailed: volumes of this StorageClass are directories"),
    ] {
        let mut world = world();
        claim(&mut world, class, |claim| claim["spec"]["accessModes"] = json!([modes]));
        assert!(plan(&world).starts_with(told), "{}", plan(&world));
    }
}

#[test]
fn whoever_makes_volumes_is_told_on_the_claim() {
    let mut world = world();
    let told = |world: &ControllerFixture, name: &str| {
        world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["annotations"][name].clone()
    };
    for name in ["other", "later"] {
        claim(&mut world, name, |_| ());
        if name == "later" {
            world.run_until_stable();
            assert_eq!(told(&world, "volume.kubernetes.io/storage-provisioner"), json!(null), "nobody knows where yet");
            world.edit("persistentvolumeclaims default/c", |it| {
                it["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n2"});
            });
        }
        world.run_until_stable();
        for name in ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"] {
            assert_eq!(told(&world, name), "example.org/disks");
        }
        let why = "because waiting for example.org/disks to provision a volume: check that the provisioner";
        assert!(plan(&world).starts_with(why), "{}", plan(&world));

        // The provisioner makes a volume, with a name of its own.
        let uid = world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["uid"].clone();
        volume(&mut world, "made", "1Gi");
        world.edit("persistentvolumes made", |it| {
            it["spec"]["claimRef"] = json!({"namespace": "default", "name": "c", "uid": uid});
        });
        world.run_until_stable();
        let claim = world.value(&world.key("persistentvolumeclaims default/c"));
        assert_eq!((&claim["spec"]["volumeName"], &claim["status"]["phase"]), (&json!("made"), &json!("Bound")));
        world.delete("persistentvolumeclaims default/c");
        world.delete("persistentvolumes made");
    }
}

#[test]
fn where_the_first_pod_is_waited_for_only_the_scheduler_chooses_a_volume() {
    let mut world = world();
    let class = json!({"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    world.create("storage.k8s.io", "storageclasses", "StorageClass", "", "disks", class);
    claim(&mut world, "disks", |_| ());
    volume(&mut world, "a", "1Gi");
    volume(&mut world, "b", "5Gi");
    world.edit("persistentvolumes a", |it| it["spec"]["storageClassName"] = json!("disks"));
    world.edit("persistentvolumes b", |it| it["spec"]["storageClassName"] = json!("disks"));
    world.run_until_stable();
    let phase = |world: &ControllerFixture| {
        world.value(&world.key("persistentvolumeclaims default/c"))["status"]["phase"].clone()
    };
    assert_eq!(phase(&world), "Pending");
    let uid = world.value(&world.key("persistentvolumeclaims default/c"))["metadata"]["uid"].clone();
    world.edit("persistentvolumes b", |it| {
        it["spec"]["claimRef"] = json!({"namespace": "default", "name": "c", "uid": uid});
    });
    world.run_until_stable();
    assert_eq!(phase(&world), "Bound");
    assert_eq!(world.value(&world.key("persistentvolumeclaims default/c"))["spec"]["volumeName"], "b");
}

#[test]
fn a_claim_stays_while_a_pod_uses_it() {
    let mut world = world();
    claim(&mut world, "local", |claim| {
        claim["metadata"] =
            json!({"finalizers": ["kubernetes.io/pvc-protection"], "deletionTimestamp": "2001-09-09T01:46:40Z"});
    });
    world.add("pod a - on=n1");
    world.edit("pods default/a", |pod| {
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
    });
    assert_eq!(plan(&world), "because pod a still uses the PVC");
    let woken = world.woken(&super::CONTROLLER, "pods default/a", |pod| pod["status"]["phase"] = json!("Succeeded"));
    assert_eq!(woken, [world.key("persistentvolumeclaims default/c")]);
    assert_eq!(plan(&world), "patch persistentvolumeclaim c {metadata:{finalizers:[]}}");
}

#[test]
fn a_pod_that_waits_for_its_own_claim_to_go_does_not_hold_it() {
    const RELEASED: &str = "patch persistentvolumeclaim c {metadata:{finalizers:[]}}";
    let with_pod = |line: &str, is_owner: bool| {
        let mut world = world();
        world.add(line);
        world.edit("pods default/a", |pod| {
            pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        });
        let uid = world.value(&world.key("pods default/a"))["metadata"]["uid"].clone();
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": uid, "controller": is_owner});
        claim(&mut world, "local", |claim| {
            claim["metadata"] = json!({
                "finalizers": ["kubernetes.io/pvc-protection"], "deletionTimestamp": "2001-09-09T01:46:40Z", "ownerReferences": [owner],
            });
        });
        world
    };
    let terminate = |seconds: u32| {
        move |pod: &mut Value| {
            pod["metadata"]["deletionTimestamp"] = json!("2001-09-09T01:46:40Z");
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(seconds);
        }
    };
    assert_eq!(plan(&with_pod("pod a -", false)), RELEASED, "it has no node");
    for (is_owner, at_last) in [(true, RELEASED), (false, "because pod a still uses the PVC")] {
        let mut world = with_pod("pod a - on=n1", is_owner);
        world.edit("pods default/a", terminate(30));
        assert_eq!(plan(&world), "because pod a still uses the PVC");
        let woken = world.woken(&super::CONTROLLER, "pods default/a", terminate(0));
        assert_eq!(woken, [world.key("persistentvolumeclaims default/c")]);
        assert_eq!(plan(&world), at_last);
    }
}
