//! Rules that depend on who writes, and on what is stored.

use copepod_api::{Patch, RequestAction, User};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment, pod, refusal, request};

fn merge_as(world: &mut Fixture, user: &str, target: &str, patch: Value) -> Result<(), u16> {
    let mut request = request(target, RequestAction::Patch { patch: Patch::Merge(patch) });
    request.user = User::system(user);
    world.one(request).map(drop).map_err(|refusal| refusal.code())
}

#[test]
fn the_clusters_own_status_is_taken_as_it_is_and_stays_changeable() {
    let mut world = Fixture::new();
    world.create("deployments", deployment("web")).unwrap();
    let odd = json!({"status": {"readyReplicas": 2}});
    assert_eq!(merge_as(&mut world, "ann", "deployments/web/status", odd.clone()), Err(422));
    assert_eq!(merge_as(&mut world, "system:controller:deployment-controller", "deployments/web/status", odd), Ok(()));
    assert_eq!(
        merge_as(&mut world, "ann", "deployments/web/status", json!({"status": {"observedGeneration": 1}})),
        Ok(())
    );
}

#[test]
fn what_was_stored_under_older_rules_can_be_changed_elsewhere() {
    let mut world = Fixture::new();
    world.create("resourcequotas", json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "1"}}})).unwrap();
    world.rewrite("resourcequotas/q", |quota| {
        quota["spec"]["hard"]["pod"] = json!("1");
        quota["metadata"]["finalizers"] = json!(["orphan", "foregroundDeletion"]);
    });
    world.merge("resourcequotas/q", json!({"spec": {"hard": {"pods": "2"}}})).unwrap();
    let said = refusal(world.merge("resourcequotas/q", json!({"spec": {"hard": {"secret": "2"}}})));
    assert!(said.contains("did you mean \"secrets\"?") && !said.contains("hard[pod]"), "{said}");
}

#[test]
fn a_job_at_rest_can_be_given_other_resources() {
    let mut world = Fixture::new();
    let mut spec = pod("a")["spec"].clone();
    spec["restartPolicy"] = json!("Never");
    let mut job = world
        .create("jobs", json!({"metadata": {"name": "a"}, "spec": {"suspend": true, "template": {"spec": spec}}}))
        .unwrap();
    let mut request_cpu = |world: &mut Fixture, cpu: &str| {
        job["metadata"]["resourceVersion"].take();
        job["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        world.update("jobs/a", job.clone())
    };
    request_cpu(&mut world, "1").unwrap();
    world.merge("jobs/a/status", json!({"status": {"startTime": "2026-11-23T10:00:00Z", "active": 1}})).unwrap();
    assert!(refusal(request_cpu(&mut world, "2")).contains("field is immutable"));
    world
        .merge(
            "jobs/a/status",
            json!({"status": {"active": 0, "conditions": [{"type": "Suspended", "status": "True"}]}}),
        )
        .unwrap();
    request_cpu(&mut world, "2").unwrap();
}

#[test]
fn a_claim_grows_only_if_its_class_allows_it() {
    let mut world = Fixture::new();
    world.create("storageclasses", json!({"metadata": {"name": "c"}, "provisioner": "example.com/own"})).unwrap();
    let size = |size: &str| json!({"requests": {"storage": size}});
    let spec = json!({"storageClassName": "c", "accessModes": ["ReadWriteOnce"], "resources": size("1Gi")});
    world.create("persistentvolumeclaims", json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
    world.merge("persistentvolumeclaims/a/status", json!({"status": {"phase": "Bound"}})).unwrap();
    let larger = json!({"spec": {"resources": size("2Gi")}});
    assert_eq!(merge_as(&mut world, "ann", "persistentvolumeclaims/a", larger.clone()), Err(403));
    world.merge("storageclasses/c", json!({"allowVolumeExpansion": true})).unwrap();
    assert_eq!(merge_as(&mut world, "ann", "persistentvolumeclaims/a", larger), Ok(()));
}

#[test]
fn a_volume_knows_since_when_it_is_in_its_phase() {
    let mut world = Fixture::new();
    let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/a"}});
    world.create("persistentvolumes", json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
    for (status, since) in
        [(json!({"message": "a"}), "2026-11-23T10:00:00Z"), (json!({"phase": "Available"}), "2026-11-23T10:02:00Z")]
    {
        world.pass(60);
        let volume = world.merge("persistentvolumes/a/status", json!({"status": status})).unwrap();
        assert_eq!(volume["status"]["lastPhaseTransitionTime"], since);
    }
}

#[test]
fn the_number_of_its_revision_is_no_new_generation_of_a_deployment() {
    let mut world = Fixture::new();
    world.create("deployments", deployment("web")).unwrap();
    for (key, generation) in [("deployment.kubernetes.io/revision", 1), ("kubernetes.io/change-cause", 2)] {
        let changed = world.merge("deployments/web", json!({"metadata": {"annotations": {key: "1"}}})).unwrap();
        assert_eq!(changed["metadata"]["generation"], generation, "{key}");
    }
}

#[test]
fn an_apply_of_an_unknown_field_is_refused_without_being_asked() {
    let mut sent = pod("a");
    sent["spec"]["afinity"] = json!({});
    let said = Fixture::new().one(request("pods/a", RequestAction::Patch { patch: Patch::Apply(sent) })).unwrap_err();
    assert!(said.message().contains(".spec.afinity: field not declared in schema"), "{said}");
}

/// The kinds are those of a kube-apiserver 1.34, which was sent an update of each.
#[test]
fn an_update_creates_missing_objects_of_some_kinds() {
    let mut world = Fixture::new();
    let named = |more: Value| {
        let mut object = json!({"metadata": more});
        object["metadata"]["name"] = json!("absent");
        object
    };
    for plural in ["endpoints", "limitranges", "leases", "roles"] {
        let target = format!("{plural}/absent");
        let read_before = world.update(&target, named(json!({"uid": "gone"})));
        assert_eq!(read_before.unwrap_err().code(), 409, "{plural}");
        let object = named(json!({"resourceVersion": "5"}));
        assert!(world.one(request(&target, RequestAction::Update { object })).unwrap().created, "{plural}");
        assert!(world.get(&target).is_some());
    }
    for target in ["configmaps/absent", "secrets/absent", "services/absent/status"] {
        assert_eq!(world.update(target, named(json!({}))).unwrap_err().code(), 404, "{target}");
    }
}

#[test]
fn a_write_of_a_deployments_status_changes_its_annotations_but_not_its_labels() {
    let mut world = Fixture::new();
    let labels = world.create("deployments", deployment("a")).unwrap()["metadata"]["labels"].clone();
    let patch = json!({"metadata": {"labels": {"a": "b"}, "annotations": {"a": "b"}}, "status": {"replicas": 1}});
    let after = world.merge("deployments/a/status", patch).unwrap();
    assert_eq!((&after["metadata"]["labels"], &after["metadata"]["annotations"]["a"]), (&labels, &json!("b")));
}

#[test]
fn an_update_with_the_revision_zero_is_one_without_a_revision() {
    let mut world = Fixture::new();
    for (plural, outcome) in [("configmaps", Ok(())), ("leases", Err(422))] {
        world.create(plural, json!({"metadata": {"name": "a"}})).unwrap();
        let object = json!({"metadata": {"name": "a", "resourceVersion": "0", "labels": {"a": "b"}}});
        assert_eq!(world.update(&format!("{plural}/a"), object).map(drop).map_err(|it| it.code()), outcome);
    }
}

#[test]
fn a_pods_address_and_its_list_of_addresses_fill_each_other_in() {
    let list = |addresses: &[&str]| addresses.iter().map(|address| json!({"ip": address})).collect::<Value>();
    for (sent, address, addresses) in [
        (json!({"podIP": "10.0.0.1"}), "10.0.0.1", list(&["10.0.0.1"])),
        (json!({"podIPs": list(&["10.0.0.2", "fd00::1"])}), "10.0.0.2", list(&["10.0.0.2", "fd00::1"])),
        (json!({"podIP": "10.0.0.1", "podIPs": list(&["10.0.0.2", "fd00::1"])}), "10.0.0.1", list(&["10.0.0.1"])),
    ] {
        let mut world = Fixture::new();
        world.create("pods", pod("a")).unwrap();
        let status = &world.merge("pods/a/status", json!({"status": sent})).unwrap()["status"];
        assert_eq!((&status["podIP"], &status["podIPs"]), (&json!(address), &addresses), "{sent}");
        let said = refusal(world.merge("pods/a/status", json!({"status": {"podIP": "none"}})));
        assert!(said.contains("status.podIPs[0]"), "{said}");
    }
}

#[test]
fn the_generation_of_a_slice_counts_its_labels() {
    let mut world = Fixture::new();
    world.create("endpointslices", json!({"metadata": {"name": "a"}, "addressType": "IPv4", "endpoints": []})).unwrap();
    for (field, generation) in [("annotations", 1), ("labels", 2)] {
        let slice = world.merge("endpointslices/a", json!({"metadata": {field: {"a": "b"}}})).unwrap();
        assert_eq!(slice["metadata"]["generation"], generation, "{field}");
    }
}
