//! What is stored of an object that a client sent: the same as in Kubernetes.

use copepod_api::{Patch, RequestAction};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment, pod, request};

/// A new object of this kind with these fields of the spec, as it is stored.
fn stored_spec(plural: &str, spec: Value) -> Value {
    let object = json!({"metadata": {"name": "a"}, "spec": spec});
    Fixture::new().create(plural, object).unwrap()["spec"].clone()
}

#[test]
fn what_is_empty_and_means_nothing_is_left_out() {
    let mut sent = pod("a");
    sent["metadata"]["annotations"] = json!({});
    sent["spec"]["hostPID"] = json!(false);
    sent["spec"]["nodeSelector"] = json!({});
    sent["spec"]["automountServiceAccountToken"] = json!(false);
    sent["spec"]["containers"][0]["env"] = json!([]);
    sent["spec"]["containers"][0]["securityContext"] = json!({});
    let mut world = Fixture::new();
    let made = world.create("pods", sent).unwrap();
    let spec = made["spec"].as_object().unwrap();
    assert!(made["metadata"].get("annotations").is_none());
    assert!(!spec.contains_key("hostPID") && !spec.contains_key("nodeSelector"), "{spec:?}");
    assert_eq!(spec["automountServiceAccountToken"], false);
    let container = spec["containers"][0].as_object().unwrap();
    assert!(!container.contains_key("env") && container["securityContext"] == json!({}), "{container:?}");

    // To say it again is no change, and a pod's spec allows few of them.
    let patched = world.merge("pods/a", json!({"spec": {"hostPID": false, "hostNetwork": false}})).unwrap();
    assert_eq!(patched["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
}

#[test]
fn a_strategic_patch_may_give_a_whole_number_a_fraction() {
    let mut world = Fixture::new();
    world.create("deployments", deployment("web")).unwrap();
    let patch = Patch::Strategic(json!({"spec": {"replicas": 3.0}}));
    world.one(request("deployments/web", RequestAction::Patch { patch })).unwrap();
    assert_eq!(world.get("deployments/web").unwrap()["spec"]["replicas"].to_string(), "3");
}

#[test]
fn the_scale_of_a_replication_controller_has_its_selector() {
    let mut world = Fixture::new();
    let spec = json!({"selector": {"app": "web"}, "template": deployment("web")["spec"]["template"]});
    world.create("replicationcontrollers", json!({"metadata": {"name": "web"}, "spec": spec})).unwrap();
    let scale = world.merge("replicationcontrollers/web/scale", json!({"spec": {"replicas": 2}})).unwrap();
    assert_eq!(scale["status"]["selector"], "app=web");
}

#[test]
fn an_unknown_operation_is_invalid_and_what_is_no_list_is_a_bad_request() {
    let mut world = Fixture::new();
    world.create("pods", pod("a")).unwrap();
    for (patch, code) in [(json!([{"op": "foo", "path": "/spec"}]), 422), (json!({"op": "add"}), 400)] {
        let refused = world.one(request("pods/a", RequestAction::Patch { patch: Patch::Json(patch) })).unwrap_err();
        assert_eq!(refused.code(), code, "{refused}");
    }
}

#[test]
fn a_time_zone_in_the_wrong_case_is_told_how_it_is_written_and_stays_where_it_was() {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": pod("a")["spec"]["containers"]}});
    let spec = json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": template}}});
    let mut world = Fixture::new();
    world.create("cronjobs", json!({"metadata": {"name": "a"}, "spec": spec})).unwrap();
    let refused = world.merge("cronjobs/a", json!({"spec": {"timeZone": "europe/berlin"}})).unwrap_err();
    assert!(refused.to_string().contains("(write Europe/Berlin)"), "{refused}");
    world.rewrite("cronjobs/a", |cron| cron["spec"]["timeZone"] = json!("europe/berlin"));
    world.merge("cronjobs/a", json!({"spec": {"suspend": true}})).unwrap();
}

#[test]
fn an_older_object_keeps_its_empty_values() {
    let mut world = Fixture::new();
    world.create("pods", pod("a")).unwrap();
    world.rewrite("pods/a", |pod| pod["spec"]["hostPID"] = json!(false));
    world.merge("pods/a", json!({"spec": {"activeDeadlineSeconds": 60}})).unwrap();
    assert_eq!(world.get("pods/a").unwrap()["spec"]["hostPID"], false);

    // A changed template would replace all pods.
    world.create("deployments", deployment("web")).unwrap();
    world.rewrite("deployments/web", |web| web["spec"]["template"]["spec"]["containers"][0]["env"] = json!([]));
    let template = world.get("deployments/web").unwrap()["spec"]["template"].clone();
    world.merge("deployments/web", json!({"spec": {"replicas": 3}})).unwrap();
    assert_eq!(world.get("deployments/web").unwrap()["spec"]["template"], template);
}

#[test]
fn fields_of_features_that_are_off_are_only_kept_where_they_were() {
    let certificate = json!({"podCertificate": {"signerName": "example.com/a", "keyType": "ED25519"}});
    let volumes = json!([{"name": "v", "projected": {"sources": [certificate]}}]);
    let mut web = deployment("web");
    web["spec"]["template"]["spec"]["volumes"] = volumes.clone();
    let sources = |web: &Value| web["spec"]["template"]["spec"]["volumes"][0]["projected"]["sources"].clone();
    let mut world = Fixture::new();
    assert_eq!(sources(&world.create("deployments", web).unwrap()), json!([{}]));
    world.rewrite("deployments/web", |web| web["spec"]["template"]["spec"]["volumes"] = volumes);
    assert_eq!(
        sources(&world.merge("deployments/web", json!({"spec": {"replicas": 3}})).unwrap()),
        json!([certificate])
    );
}

#[test]
fn amounts_are_rounded_up_to_thousandths() {
    let limits = |cpu: &str| {
        let container = json!({"name": "c", "image": "web:1", "resources": {"limits": {"cpu": cpu}}});
        stored_spec("pods", json!({"containers": [container]}))["containers"][0]["resources"]["limits"]["cpu"].clone()
    };
    assert_eq!([limits("1u"), limits("1000000001n"), limits(" 0.5 ")], ["1m", "1001m", "500m"]);
}

#[test]
fn a_reference_to_resources_has_a_divisor() {
    let variable = json!({"name": "A", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}});
    let spec = stored_spec("pods", json!({"containers": [{"name": "c", "image": "web:1", "env": [variable]}]}));
    assert_eq!(spec["containers"][0]["env"][0]["valueFrom"]["resourceFieldRef"]["divisor"], "0");
}

#[test]
fn a_claim_has_only_sources_that_it_may_have() {
    let sources = |field: &str, source: Value| {
        let resources = json!({"requests": {"storage": "1Gi"}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": resources, field: source});
        let spec = stored_spec("persistentvolumeclaims", spec);
        (spec["dataSource"].clone(), spec["dataSourceRef"].clone())
    };
    let other = json!({"kind": "PersistentVolumeClaim", "name": "other"});
    let backup = json!({"apiGroup": "example.com", "kind": "Backup", "name": "a"});
    assert_eq!(sources("dataSource", other.clone()), (other.clone(), other.clone()));
    assert_eq!(sources("dataSource", backup.clone()), (Value::Null, Value::Null));
    assert_eq!(sources("dataSourceRef", backup.clone()), (backup.clone(), backup));
    let far = json!({"kind": "PersistentVolumeClaim", "name": "other", "namespace": "far"});
    assert_eq!(sources("dataSourceRef", far), (Value::Null, Value::Null));
}

#[test]
fn a_namespace_keeps_the_finalizers_of_others() {
    let finalizers = stored_spec("namespaces", json!({"finalizers": ["example.com/a"]}))["finalizers"].clone();
    assert_eq!(finalizers, json!(["example.com/a", "kubernetes"]));
}

#[test]
fn kinds_that_do_not_count_changes_keep_the_generation_that_was_sent() {
    let generation = |plural: &str, mut object: Value| {
        object["metadata"] = json!({"name": "a", "generation": 7});
        Fixture::new().create(plural, object).unwrap()["metadata"]["generation"].clone()
    };
    assert_eq!(generation("configmaps", json!({})), 7);
    assert_eq!(generation("deployments", deployment("a")), 1);
}

#[test]
fn whoever_is_refused_is_also_told_of_unknown_fields() {
    let object = json!({"metadata": {"name": "a"}, "Spec": {}});
    let refusal = Fixture::new().one(request("deployments", RequestAction::Create { object })).unwrap_err();
    assert_eq!((refusal.code(), refusal.warnings()), (422, &["unknown field \"Spec\"".to_owned()][..]));
    let patch = RequestAction::Patch { patch: Patch::Merge(json!({"specs": 1})) };
    assert_eq!(Fixture::new().one(request("deployments/a", patch)).unwrap_err().warnings(), [""; 0]);
}

#[test]
fn null_in_a_list_of_a_merge_patch_is_no_amount() {
    let mut world = Fixture::new();
    let limits =
        |min: Value| json!({"limits": [{"type": "Pod", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": min}}]});
    let range =
        json!({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "a"}, "spec": limits(json!("1Mi"))});
    world.create("limitranges", range).unwrap();
    let patched = world.merge("limitranges/a", json!({"spec": limits(Value::Null)})).unwrap();
    assert_eq!(patched["spec"]["limits"][0]["min"], json!({"cpu": "1"}));
}
