//! What a write stores can be decoded and updated, whichever way it came. The tests of `api/src/schema/repair.rs` cover
//! every field.

use copepod_api::{
    Patch, RequestAction,
    k8s_openapi::api::{apps::v1::Deployment, core::v1::Service, policy::v1::PodDisruptionBudget},
};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, deployment, refusal, request, service};

#[test]
fn a_condition_without_a_time_hides_no_object() {
    let mut world = Fixture::new();
    world.create("services", service("a", Value::Null)).unwrap();
    world.create("poddisruptionbudgets", json!({"metadata": {"name": "a"}, "spec": {"minAvailable": 1}})).unwrap();
    let condition = json!({"type": "A", "status": "True", "reason": "B", "message": "", "lastTransitionTime": null});
    world.merge("services/a/status", json!({"status": {"conditions": [condition]}})).unwrap();
    world.rewrite("poddisruptionbudgets/a", |budget| budget["status"]["conditions"] = json!([{"type": "A"}]));
    let changed = world.merge("services/a", json!({"spec": {"sessionAffinity": "ClientIP"}})).unwrap();
    assert_eq!(changed["status"]["conditions"][0].get("lastTransitionTime"), None);
    world.merge("poddisruptionbudgets/a", json!({"spec": {"minAvailable": 2}})).unwrap();
    assert!(world.view.get::<Service>("default", "a").is_some());
    assert!(world.view.get::<PodDisruptionBudget>("default", "a").is_some());
}

#[test]
fn an_apply_stores_no_number_beyond_its_type() {
    let mut world = Fixture::new();
    world.create("deployments", deployment("a")).unwrap();
    let mut apply = |target: &str, spec: Value| {
        let mut request = request(target, RequestAction::Patch { patch: Patch::Apply(json!({"spec": spec})) });
        request.options.force = true;
        world.one(request).map(|reply| body(&reply))
    };
    let surge = json!({"strategy": {"rollingUpdate": {"maxSurge": 1_i64 << 40}}});
    for (target, spec) in [("deployments/a", surge), ("deployments/a/scale", json!({"replicas": 1_i64 << 40}))] {
        let refused = refusal(apply(target, spec));
        assert!(refused.starts_with("400") && refused.contains("must be between"), "{refused}");
    }
    assert_eq!(apply("deployments/a/scale", json!({"replicas": 3})).unwrap()["spec"]["replicas"], 3);
    assert!(world.view.get::<Deployment>("default", "a").is_some());
}

#[test]
fn base64_is_read_as_go_reads_it() {
    let secret =
        Fixture::new().create("secrets", json!({"metadata": {"name": "a"}, "data": {"a": "YR==", "b": "YWJ="}}));
    assert_eq!(secret.unwrap()["data"], json!({"a": "YQ==", "b": "YWI="}));
}
