//! The cluster's own finalizers hold, although `kubectl replace` overwrites the list.

use copepod_api::DeleteOptions;
use serde_json::{Value, json};

use super::fixture::{Fixture, service};

const DEFINITION: &str = "customresourcedefinitions/dials.example.org";
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

fn definition() -> Value {
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    json!({"metadata": {"name": "dials.example.org"}, "spec": {
        "group": "example.org", "scope": "Cluster", "names": {"plural": "dials", "kind": "Dial"}, "versions": [version],
    }})
}

#[test]
fn a_crd_gets_its_finalizer_when_it_is_deleted() {
    let mut world = Fixture::new();
    world.create("customresourcedefinitions", definition()).unwrap();
    assert_eq!(world.update(DEFINITION, definition()).unwrap()["metadata"]["finalizers"], Value::Null);
    let deleted = world.delete(DEFINITION, DeleteOptions::default()).unwrap();
    assert_eq!(deleted["metadata"]["finalizers"], json!([CLEANUP]));
    assert!(deleted["status"]["conditions"].as_array().unwrap().iter().any(|it| it["type"] == "Terminating"));
    world.merge(DEFINITION, json!({"metadata": {"finalizers": null}})).unwrap();
    assert_eq!(world.get(DEFINITION), None);
}

#[test]
fn a_pvc_keeps_its_protection_until_it_is_deleted() {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "a"}, "spec": spec});
    let mut world = Fixture::new();
    world.create("persistentvolumeclaims", claim.clone()).unwrap();
    let replaced = world.update("persistentvolumeclaims/a", claim).unwrap();
    assert_eq!(replaced["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    let patched = world.merge("persistentvolumeclaims/a/status", json!({"metadata": {"finalizers": null}})).unwrap();
    assert_eq!(patched["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    world.delete("persistentvolumeclaims/a", DeleteOptions::default()).unwrap();
    world.merge("persistentvolumeclaims/a", json!({"metadata": {"finalizers": null}})).unwrap();
    assert_eq!(world.get("persistentvolumeclaims/a"), None);
}

#[test]
fn a_cloud_controller_holds_and_releases_a_service_through_its_status() {
    let mut world = Fixture::new();
    world.create("services", service("web", json!({"type": "LoadBalancer"}))).unwrap();
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "gone", "uid": "1"});
    let metadata = json!({"finalizers": ["service.kubernetes.io/load-balancer-cleanup"], "ownerReferences": [owner]});
    let held = world.merge("services/web/status", json!({"metadata": metadata})).unwrap();
    assert_eq!(held["metadata"]["finalizers"], metadata["finalizers"]);
    assert_eq!(held["metadata"]["ownerReferences"], Value::Null);
    world.delete("services/web", DeleteOptions::default()).unwrap();
    assert!(world.get("services/web").is_some());
    world.merge("services/web/status", json!({"metadata": {"finalizers": null}})).unwrap();
    assert_eq!(world.get("services/web"), None);
}
