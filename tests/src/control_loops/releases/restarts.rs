//! A release restarts the pods that cannot see its configuration otherwise, and no others.

use copepod_api::{
    config_copies::ROLL_ON_CHANGE,
    k8s_openapi::api::core::v1::{Node, Secret},
};

use super::*;

/// Returns a workload whose container has these fields. Its volumes show the ConfigMap and the Secret `app`.
fn reader<T: TypedResource>(name: &str, annotation: Option<&str>, mut container: Value) -> Request {
    container["name"] = json!("c");
    container["image"] = json!("app:1");
    let renamed = json!({"configMap": {"name": "app", "items": [{"key": "b", "path": "conf/b.ini"}]}});
    let volumes = json!([
        {"name": "plain", "configMap": {"name": "app"}},
        {"name": "renamed", "projected": {"sources": [renamed]}},
        {"name": "secret", "secret": {"secretName": "app"}},
    ]);

    let labels = json!({"app": name});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes}});
    let mut object = json!({"spec": {"selector": {"matchLabels": labels}, "template": template}});
    if let Some(value) = annotation {
        object["metadata"]["annotations"] = json!({ROLL_ON_CHANGE: value});
    }
    apply::<T>(name, object)
}

fn mount(volume: &str, sub_path: &str) -> Value {
    json!({"volumeMounts": [{"name": volume, "mountPath": "/etc/app", "subPath": sub_path}]})
}

fn env_from() -> Value {
    json!({"envFrom": [{"configMapRef": {"name": "app"}}]})
}

fn config_map(data: &Value) -> Request {
    apply::<ConfigMap>("app", json!({"data": data}))
}

fn secret(value: &str) -> Request {
    apply::<Secret>("app", json!({"stringData": {"a": value}}))
}

fn files(data: &Value) -> Vec<Request> {
    let variable = json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "app", "key": "a"}}});
    vec![
        config_map(data),
        secret("1"),
        reader::<Deployment>("all", None, env_from()),
        reader::<StatefulSet>("env-a", None, json!({"env": [variable]})),
        reader::<DaemonSet>("file-a", None, mount("plain", "a")),
        reader::<Deployment>("file-b", None, mount("renamed", "conf")),
        reader::<Deployment>("directory", None, mount("plain", "")),
        reader::<Deployment>("declines", Some("false"), env_from()),
        reader::<Deployment>("lists-other", Some("secret/other"), env_from()),
        reader::<Deployment>("password", None, mount("secret", "a")),
    ]
}

fn released() -> Cluster {
    let mut cluster = cluster();
    applying(&mut cluster, files(&json!({"a": "1", "b": "1"})));
    cluster
}

/// Returns the workloads that get new pods through an action.
fn restarted(cluster: &mut Cluster, action: impl FnOnce(&mut Cluster)) -> String {
    let before: BTreeSet<String> = cluster.view.objects(&PODS, None).map(|pod| pod.meta.uid.clone()).collect();
    action(cluster);
    cluster.wait(30);

    let history = cluster.history();
    let status = &history.live().unwrap().status;
    assert!(status.phase == ReleasePhase::Succeeded && status.changed.is_empty(), "{status:?}");

    let new = cluster.view.objects(&PODS, None).filter(|pod| !before.contains(&pod.meta.uid));
    new.filter_map(|pod| pod.meta.labels.get("app")).collect::<Vec<_>>().join(" ")
}

fn applying(cluster: &mut Cluster, requests: Vec<Request>) -> String {
    restarted(cluster, |cluster| _ = cluster.release(requests).unwrap())
}

#[test]
fn only_pods_that_read_a_changed_key_once_restart() {
    let mut cluster = released();
    for (data, expected) in [
        (json!({"a": "1", "b": "1"}), ""),
        (json!({"a": "2", "b": "1"}), "all env-a file-a"),
        (json!({"a": "2", "b": "1"}), ""),
        (json!({"a": "2", "b": "2"}), "all file-b"),
        (json!({"a": "2", "b": "2", "c": "1"}), "all"),
        (json!({"a": "2", "b": "2"}), "all"),
    ] {
        assert_eq!(applying(&mut cluster, files(&data)), expected, "{data}");
    }
}

#[test]
fn an_apply_of_only_the_configuration_and_its_rollback_restart_pods() {
    let mut cluster = released();
    assert_eq!(applying(&mut cluster, vec![config_map(&json!({"a": "2", "b": "1"}))]), "all env-a file-a");
    assert_eq!(applying(&mut cluster, vec![secret("2")]), "password");

    assert_eq!(restarted(&mut cluster, Cluster::roll_back), "password");
    assert_eq!(restarted(&mut cluster, Cluster::roll_back), "all env-a file-a");
}

#[test]
fn a_manually_added_key_restarts_pods_only_when_a_rollback_removes_it() {
    let mut cluster = cluster();
    let variable =
        json!({"name": "C", "valueFrom": {"configMapKeyRef": {"name": "app", "key": "c", "optional": true}}});
    applying(
        &mut cluster,
        vec![config_map(&json!({"a": "1"})), reader::<Deployment>("env-c", None, json!({"env": [variable]}))],
    );
    cluster.patch::<ConfigMap>("app", json!({"data": {"c": "1"}}));

    assert_eq!(applying(&mut cluster, vec![config_map(&json!({"a": "2"}))]), "");
    assert_eq!(restarted(&mut cluster, Cluster::roll_back), "env-c");
}

#[test]
fn a_file_that_adopts_a_manual_edit_restarts_pods() {
    let mut cluster = released();
    let data = json!({"a": "1", "b": "2"});
    cluster.patch::<ConfigMap>("app", json!({"data": data}));
    cluster.settle();

    assert_eq!(applying(&mut cluster, files(&data)), "all file-b");
    assert_eq!(applying(&mut cluster, files(&data)), "");
}

#[test]
fn pods_that_require_a_removed_key_wait_for_their_own_file() {
    let mut cluster = released();
    assert_eq!(applying(&mut cluster, vec![config_map(&json!({"a": "1", "renamed": "1"}))]), "all");
}

fn variables(keys: &[&str]) -> Value {
    let variable = |key: &&str| json!({"name": key, "valueFrom": {"configMapKeyRef": {"name": "app", "key": key}}});
    json!({"env": Vec::from_iter(keys.iter().map(variable))})
}

#[test]
fn no_pod_restarts_while_its_template_requires_a_missing_key() {
    for annotation in [None, Some("true")] {
        let mut cluster = cluster();
        for (data, keys, expected) in [
            (json!({"a": "1", "b": "1"}), ["a", "b"], "web"),
            (json!({"renamed": "1", "b": "1"}), ["a", "b"], ""),
            (json!({"renamed": "1", "b": "2"}), ["a", "b"], ""),
            (json!({"renamed": "1", "b": "2"}), ["renamed", "b"], "web"),
        ] {
            let requests = vec![config_map(&data), reader::<Deployment>("web", annotation, variables(&keys))];
            assert_eq!(applying(&mut cluster, requests), expected, "{annotation:?} {data}");
        }
    }
}

#[test]
fn a_manually_added_variable_also_requires_its_key() {
    let version = |data: Value| vec![config_map(&data), reader::<Deployment>("web", None, variables(&["a"]))];
    let mut cluster = cluster();
    applying(&mut cluster, version(json!({"a": "1", "b": "1"})));

    let patch = Patch::Json(json!([
        {"op": "add", "path": "/spec/template/spec/containers/0/env/-", "value": variables(&["b"])["env"][0]},
    ]));
    let mut edit = Request::of::<Deployment>(&ada(), "default", "web", "", RequestAction::Patch { patch });
    edit.options.field_manager = "kubectl-set".to_owned();
    cluster.submit(&[edit]);
    cluster.wait(30);

    assert_eq!(applying(&mut cluster, version(json!({"a": "1"}))), "");
}

#[test]
fn the_annotation_counts_as_the_same_apply_leaves_it() {
    let mut cluster = cluster();
    for (value, annotation, expected) in [("1", None, "web"), ("2", Some("false"), ""), ("3", None, "web")] {
        let requests = vec![config_map(&json!({"a": value})), reader::<Deployment>("web", annotation, env_from())];
        assert_eq!(applying(&mut cluster, requests), expected, "{value}");
    }
}

#[test]
fn a_release_of_only_the_configuration_waits_for_the_restarted_pods() {
    for annotation in [None, Some("true")] {
        let mut cluster = cluster();
        applying(
            &mut cluster,
            vec![config_map(&json!({"a": "1"})), reader::<Deployment>("web", annotation, env_from())],
        );
        cluster.submit(&[Request::merge::<Node>(
            &Cluster::admin(),
            "",
            "n1",
            json!({"spec": {"unschedulable": true}}),
        )]);

        cluster.release(vec![config_map(&json!({"a": "2"}))]).unwrap();
        assert_eq!(cluster.phases(), [ReleasePhase::Succeeded, ReleasePhase::Progressing], "{annotation:?}");
        assert_eq!(cluster.view.list::<ReplicaSet>(None).count(), 2, "{annotation:?}");
    }
}

/// Applies one object as a single file, which is a project of its own.
fn apply_as_project(cluster: &mut Cluster, project: &str, mut request: Request) {
    if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut request.action {
        manifest["metadata"]["labels"][PROJECT_LABEL] = json!(project);
    }
    let order =
        ReleaseOrder { namespace: "default".into(), project: project.into(), partial: true, ..ReleaseOrder::default() };
    cluster.begin(ReleaseDraft::of_apply(&cluster.view, order, vec![request]).unwrap()).unwrap();
}

fn roll_back_project(cluster: &mut Cluster, project: &str) {
    let history = copepod_releases::history(&cluster.view, "default", project);
    let number = history.rollback_target().unwrap().spec.number;
    cluster.begin(ReleaseDraft::of_rollback(&cluster.view, &history, number, &ada()).unwrap()).unwrap();
}

/// Returns a cluster in which the project `shop` reads the objects of the projects `settings` and `password`.
fn applied_file_by_file() -> Cluster {
    let mut cluster = cluster();
    apply_as_project(&mut cluster, "settings", config_map(&json!({"a": "1", "b": "1"})));
    apply_as_project(&mut cluster, "password", secret("1"));
    applying(&mut cluster, files(&Value::Null).split_off(2));
    cluster
}

#[test]
fn configuration_from_its_own_file_restarts_the_workloads_of_other_projects() {
    let mut cluster = applied_file_by_file();
    let changed = config_map(&json!({"a": "2", "b": "1"}));

    assert_eq!(restarted(&mut cluster, |it| apply_as_project(it, "settings", changed.clone())), "all env-a file-a");
    assert_eq!(restarted(&mut cluster, |it| apply_as_project(it, "settings", changed)), "");
    assert_eq!(restarted(&mut cluster, |it| apply_as_project(it, "password", secret("2"))), "password");
    assert_eq!(restarted(&mut cluster, |it| roll_back_project(it, "settings")), "all env-a file-a");

    // The restarts are neither releases nor edits of the workloads' project.
    assert_eq!(applying(&mut cluster, files(&Value::Null).split_off(2)), "");
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded]);
}

#[test]
fn a_workload_of_another_project_that_follows_its_configuration_changes_in_the_transaction_and_only_once() {
    let mut cluster = cluster();
    apply_as_project(&mut cluster, "settings", config_map(&json!({"a": "1"})));
    applying(&mut cluster, vec![reader::<Deployment>("follows", Some("true"), env_from())]);
    let changed = config_map(&json!({"a": "2"}));

    let order =
        ReleaseOrder { namespace: "default".into(), project: "settings".into(), partial: true, ..Default::default() };
    let writes = ReleaseDraft::of_apply(&cluster.view, order, vec![changed.clone()]).unwrap().all_steps(&cluster.view);
    assert!(writes.iter().any(|write| write.target.resource == DEPLOYMENTS));

    assert_eq!(restarted(&mut cluster, |it| apply_as_project(it, "settings", changed)), "follows");
    assert_eq!(cluster.view.count(&copepod_api::resource::REPLICA_SETS), 2);
}

#[test]
fn a_user_who_may_not_patch_another_project_still_applies_the_configuration() {
    let mut cluster = applied_file_by_file();
    let rule = json!({"apiGroups": ["", "copepod.io"], "resources": ["*"], "verbs": ["*"]});
    cluster.submit(&[Request::merge::<Role>(&Cluster::admin(), "default", "all", json!({"rules": [rule]}))]);

    assert_eq!(restarted(&mut cluster, |it| apply_as_project(it, "password", secret("2"))), "");
}
