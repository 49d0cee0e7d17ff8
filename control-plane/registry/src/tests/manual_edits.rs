//! Applies after other tools have written an object: hot fixes, client-side applies and autoscalers.

use copepod_api::{Patch, Request, RequestAction, Status, compose::PROJECT_LABEL, request::TxnPurpose};
use serde_json::{Value, json};

use super::fixture::{self, Fixture};

const WEB: &str = "deployments/web";
const CONTAINER: &str = "/spec/template/spec/containers/0";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns a Deployment with two replicas, whose container has these fields.
fn manifest(fields: Value) -> Value {
    let mut manifest = fixture::deployment("web");
    manifest["apiVersion"] = json!("apps/v1");
    manifest["kind"] = json!("Deployment");
    manifest["spec"]["replicas"] = json!(2);
    for (name, value) in fields.as_object().unwrap() {
        manifest.pointer_mut(CONTAINER).unwrap()[name] = value.clone();
    }
    manifest
}

/// Returns the warnings.
fn write(cluster: &mut Fixture, manager: &str, target: &str, action: RequestAction) -> Result<String, Status> {
    let mut request = fixture::request(target, action);
    request.options.field_manager = manager.to_owned();
    cluster.one(request).map(|reply| reply.warnings.join("\n"))
}

fn apply(cluster: &mut Fixture, manager: &str, manifest: &Value) -> Result<String, Status> {
    write(cluster, manager, WEB, RequestAction::Patch { patch: Patch::Apply(manifest.clone()) })
}

fn edit(cluster: &mut Fixture, manager: &str, field: &str, value: Value) {
    let patch = Patch::Json(json!([{"op": "add", "path": format!("{CONTAINER}/{field}"), "value": value}]));
    write(cluster, manager, WEB, RequestAction::Patch { patch }).unwrap();
}

fn own_apply(target: &str, manifest: &Value) -> Request {
    let mut request = fixture::request(target, RequestAction::Patch { patch: Patch::Apply(manifest.clone()) });
    request.options.field_manager = "copepod".to_owned();
    request
}

fn roll_back(cluster: &mut Fixture, manifest: &Value) -> String {
    let mut request = own_apply(WEB, manifest);
    request.options.purpose = Some(TxnPurpose::Rollback("shop to release 1".into()));
    cluster.one(request).unwrap().warnings.join("\n")
}

fn container(cluster: &Fixture) -> Value {
    cluster.get(WEB).unwrap().pointer(CONTAINER).unwrap().clone()
}

fn applied_client_side(mut object: Value) -> Fixture {
    let mut cluster = Fixture::new();
    object["metadata"]["annotations"] = json!({});
    object["metadata"]["annotations"][LAST_APPLIED] = object.to_string().into();
    write(&mut cluster, "kubectl-client-side-apply", "deployments", RequestAction::Create { object }).unwrap();
    cluster
}

#[test]
fn the_file_wins_over_edits_of_its_fields_by_any_tool() {
    let file = manifest(json!({"image": "web:1"}));
    for tool in ["kubectl-set", "k9s", "helm", "copepod", "copepod-console"] {
        let mut cluster = Fixture::new();
        apply(&mut cluster, "copepod", &file).unwrap();
        edit(&mut cluster, tool, "image", json!("web:fix"));
        edit(&mut cluster, tool, "workingDir", json!("/tmp"));

        for other in ["kubectl", "flux"] {
            assert_eq!(apply(&mut cluster, other, &file).unwrap_err().code(), 409);
        }
        assert_eq!(
            apply(&mut cluster, "copepod", &file).unwrap(),
            r#"deployment/web: the manifest overwrites edits of .spec.template.spec.containers[name="c"].image"#
        );
        assert_eq!(container(&cluster)["image"], "web:1");
        assert_eq!(container(&cluster)["workingDir"], "/tmp");
        assert_eq!(apply(&mut cluster, "copepod", &file).unwrap(), "");
    }
}

#[test]
fn an_object_of_another_deployment_tool_is_not_taken_over() {
    for (tool, is_taken) in [("kubectl", true), ("helm", false), ("kustomize-controller", false)] {
        let mut cluster = Fixture::new();
        apply(&mut cluster, tool, &manifest(json!({"image": "other"}))).unwrap();
        assert_eq!(apply(&mut cluster, "copepod", &manifest(json!({}))).is_ok(), is_taken, "{tool}");
    }
}

#[test]
fn an_edit_that_excludes_a_field_of_the_file_is_removed() {
    let from_secret = json!([{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "web", "key": "key"}}}]);
    let literal = json!([{"name": "KEY", "value": "fix"}]);
    for (field, written, edited) in [
        ("env", from_secret.clone(), literal.clone()),
        ("env", literal, from_secret),
        ("readinessProbe", json!({"httpGet": {"port": 80}}), json!({"tcpSocket": {"port": 80}})),
        ("ports", json!([{"name": "web", "containerPort": 80}]), json!([{"name": "web", "containerPort": 81}])),
    ] {
        let mut cluster = Fixture::new();
        let file = manifest(json!({field: written}));
        apply(&mut cluster, "copepod", &file).unwrap();
        let released = container(&cluster);

        edit(&mut cluster, "kubectl-edit", field, edited);
        let warning = apply(&mut cluster, "copepod", &file).unwrap();
        assert!(warning.contains(field), "{field}: {warning}");
        assert_eq!(container(&cluster), released);
    }
}

#[test]
fn a_field_that_left_the_file_after_a_client_side_apply_is_removed() {
    let first = manifest(json!({"env": [{"name": "MODE", "value": "debug"}], "readinessProbe": {"grpc": {"port": 1}}}));
    for is_repeated in [false, true] {
        let mut cluster = applied_client_side(first.clone());
        edit(&mut cluster, "kubectl-edit", "workingDir", json!("/tmp"));
        if is_repeated {
            let before = cluster.get(WEB).unwrap();
            assert_eq!(apply(&mut cluster, "copepod", &first).unwrap(), "");
            assert_eq!(cluster.get(WEB).unwrap()["spec"], before["spec"]);
        }

        let warning = apply(&mut cluster, "copepod", &manifest(json!({}))).unwrap();
        assert_eq!(warning.contains(r#"env[name="MODE"]"#), !is_repeated, "{warning}");
        let left = container(&cluster);
        assert!(left["env"].is_null() && left["readinessProbe"].is_null() && left["workingDir"] == "/tmp", "{left}");
    }
}

#[test]
fn kubectl_takes_over_only_the_unedited_fields_of_its_client_side_apply() {
    let mut cluster = applied_client_side(manifest(json!({"image": "web:1", "workingDir": "/a"})));
    edit(&mut cluster, "kubectl-edit", "workingDir", json!("/b"));

    let refusal = apply(&mut cluster, "kubectl", &manifest(json!({"image": "web:2", "workingDir": "/c"}))).unwrap_err();
    assert!(refusal.message().contains("workingDir") && !refusal.message().contains("image"), "{refusal:?}");

    let next = manifest(json!({"image": "web:2"}));
    assert_eq!(apply(&mut cluster, "flux", &next).unwrap_err().code(), 409);
    apply(&mut cluster, "kubectl", &next).unwrap();
    assert_eq!(container(&cluster)["image"], "web:2");
    assert!(cluster.get(WEB).unwrap()["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap().contains("web:2"));
}

#[test]
fn an_active_autoscaler_wins_over_the_file() {
    for (target, scaled, written, expected) in [
        ("web", 5, Some(3), 5),
        ("web", 2, Some(3), 2),
        ("web", 2, None, 2),
        ("web", 0, Some(3), 3),
        ("db", 5, Some(3), 3),
    ] {
        let mut cluster = Fixture::new();
        let mut file = manifest(json!({}));
        apply(&mut cluster, "copepod", &file).unwrap();
        let reference = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": target});
        let autoscaler = json!({"metadata": {"name": "a"}, "spec": {"maxReplicas": 9, "scaleTargetRef": reference}});
        cluster.create("horizontalpodautoscalers", autoscaler).unwrap();
        cluster.merge("deployments/web/scale", json!({"spec": {"replicas": scaled}})).unwrap();

        file["spec"]["replicas"] = json!(written);
        apply(&mut cluster, "copepod", &file).unwrap();
        assert_eq!(cluster.get(WEB).unwrap()["spec"]["replicas"], expected, "{target} {scaled} {written:?}");
    }
}

#[test]
fn string_data_reports_the_edit_that_it_overwrites_once() {
    let mut cluster = Fixture::new();
    let file = |value: &str| RequestAction::Patch {
        patch: Patch::Apply(json!({"metadata": {"name": "db"}, "stringData": {"key": value}})),
    };
    write(&mut cluster, "copepod", "secrets/db", file("1")).unwrap();
    cluster.merge("secrets/db", json!({"data": {"key": "Mg=="}})).unwrap();

    assert!(write(&mut cluster, "copepod", "secrets/db", file("1")).unwrap().ends_with("edits of .data.key"));
    assert_eq!(cluster.get("secrets/db").unwrap()["data"]["key"], "MQ==");
    assert_eq!(write(&mut cluster, "copepod", "secrets/db", file("3")).unwrap(), "");
}

#[test]
fn an_edit_that_overrides_a_variable_of_a_compose_service_is_removed() {
    for (label, next_key, is_removed) in
        [(PROJECT_LABEL, "KEY", true), (PROJECT_LABEL, "B", true), ("app", "KEY", false)]
    {
        let mut cluster = Fixture::new();
        let mut file = manifest(json!({"envFrom": [{"secretRef": {"name": "env"}}]}));
        file["metadata"]["labels"] = json!({label: "shop"});
        let [first, next] = ["KEY", next_key].map(|key| {
            let secret = json!({"metadata": {"name": "env", "labels": {label: "shop"}}, "data": {key: "MQ=="}});
            [own_apply("secrets/env", &secret), own_apply(WEB, &file)]
        });

        cluster.all(&first).unwrap();
        let edits = json!([{"name": "OTHER", "value": "1"}, {"name": "KEY", "value": "hot"}]);
        edit(&mut cluster, "kubectl-set", "env", edits.clone());

        let warning = cluster.all(&next).unwrap()[1].warnings.concat();
        assert_eq!(warning.ends_with(r#".env[name="KEY"]"#), is_removed, "{warning}");
        assert_eq!(container(&cluster)["env"], if is_removed { json!([edits[0]]) } else { edits });
    }
}

#[test]
fn a_rollback_lists_the_additions_that_it_removes() {
    let mut cluster = Fixture::new();
    let file = manifest(json!({}));
    apply(&mut cluster, "copepod", &file).unwrap();
    edit(&mut cluster, "kubectl-edit", "workingDir", json!("/tmp"));

    assert_eq!(
        roll_back(&mut cluster, &file),
        r#"deployment/web: the rollback removes edits of .spec.template.spec.containers[name="c"].workingDir"#
    );
    assert_eq!(roll_back(&mut cluster, &file), "");
}

#[test]
fn an_edit_that_an_automatic_rollback_has_restored_is_listed_again() {
    let mut cluster = Fixture::new();
    let file = manifest(json!({"image": "web:1"}));
    apply(&mut cluster, "copepod", &file).unwrap();
    edit(&mut cluster, "kubectl-set", "image", json!("web:fix"));
    let mut snapshot = manifest(json!({"image": "web:fix"}));
    snapshot["metadata"]["managedFields"] = cluster.get(WEB).unwrap()["metadata"]["managedFields"].clone();

    apply(&mut cluster, "copepod", &manifest(json!({"image": "web:bad"}))).unwrap();
    roll_back(&mut cluster, &snapshot);
    assert!(apply(&mut cluster, "copepod", &file).unwrap().ends_with(".image"));
}
