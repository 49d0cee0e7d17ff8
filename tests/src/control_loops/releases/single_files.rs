//! Applies of single files: when they wait for a migration, when they need no release, and how their project is shown.

use copepod_api::{
    Patch, Request, RequestAction, StatusResult,
    projects::{APPLIED_BY, ApplySetName},
    releases::{APPLY_SET, NOT_RECORDED, RELEASE_CONFLICT, ReleaseOrder},
};
use copepod_releases::ReleaseDraft;
use k8s_openapi::api::{apps::v1::Deployment, batch::v1::Job, core::v1::ConfigMap};
use serde_json::{Value, json};

use super::{Cluster, ada, apply, cluster, deployment, project};

#[test]
fn a_file_waits_only_if_the_migrating_release_would_overwrite_it() {
    let mut cluster = cluster();
    cluster.release(project(1, 1)).unwrap();
    cluster.migration_exits(0);
    cluster.release(project(2, 1)).unwrap();

    let worker = deployment("worker", "shop:3", "");
    assert_eq!(apply_file(&mut cluster, worker.clone()).unwrap_err().reason(), RELEASE_CONFLICT);

    let extra = apply::<ConfigMap>("extra", json!({"data": {"v": "1"}}));
    assert_eq!(apply_file(&mut cluster, extra).unwrap_err().reason(), NOT_RECORDED);

    cluster.migration_exits(0);
    assert!(apply_file(&mut cluster, worker).unwrap());
    assert_eq!(cluster.versions(), "db=1 web=2 worker=3 settings=2");
}

#[test]
fn an_unchanged_object_in_other_words_does_not_use_up_the_rollback() {
    let mut cluster = cluster();
    cluster.release(vec![database("db:1", "0.1")]).unwrap();
    cluster.release(vec![database("db:2", "0.1")]).unwrap();

    let printed = cluster.view.get::<Deployment>("default", "db").unwrap().object().to_value();
    let mut request = database("db:2", "0.1");
    if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut request.action {
        manifest["spec"] = printed["spec"].clone();
    }

    assert!(!apply_file(&mut cluster, request).unwrap());
    assert_eq!(cluster.history().rollback_target().unwrap().spec.number, 1);
    assert!(apply_file(&mut cluster, database("db:2", "0.2")).unwrap());
}

#[test]
fn a_file_that_confirms_a_manual_edit_is_recorded() {
    let mut cluster = cluster();
    cluster.release(vec![apply::<ConfigMap>("settings", json!({"data": {"v": "1"}}))]).unwrap();

    let edit = json!({"data": {"v": "2"}});
    cluster.patch::<ConfigMap>("settings", edit.clone());
    assert!(apply_file(&mut cluster, apply::<ConfigMap>("settings", edit)).unwrap());
}

#[test]
fn an_unnamed_project_is_shown_by_its_first_workload() {
    let mut cluster = cluster();
    assert!(apply_files(&mut cluster, "app-1a2b3c", vec![apply::<ConfigMap>("settings", json!({}))]));
    assert_eq!(shown_name(&cluster, "app-1a2b3c"), "configmap/settings");

    let files = || vec![plain_job("seed"), plain_deployment("web"), plain_deployment("db")];
    assert!(apply_files(&mut cluster, "app-1a2b3c", files()));
    assert_eq!(shown_name(&cluster, "app-1a2b3c"), "web");
    assert!(!apply_files(&mut cluster, "app-1a2b3c", files()), "the title is no change");

    assert!(apply_files(&mut cluster, "app-1a2b3c", vec![plain_deployment("cache")]));
    assert_eq!(shown_name(&cluster, "app-1a2b3c"), "web");

    let history = copepod_releases::history(&cluster.view, "default", "app-1a2b3c");
    let rollback = ReleaseDraft::of_rollback(&cluster.view, &history, 2, &ada()).unwrap();
    assert!(cluster.begin(rollback).unwrap());
    assert_eq!(shown_name(&cluster, "app-1a2b3c"), "web");
}

#[test]
fn a_title_is_not_the_name_of_another_project() {
    let mut cluster = cluster();
    cluster.release(vec![database("db:1", "0.1")]).unwrap();
    apply_files(&mut cluster, "a-1a2b3c", vec![plain_deployment("shop")]);
    apply_files(&mut cluster, "b-1a2b3c", vec![plain_deployment("seed")]);
    apply_files(&mut cluster, "c-1a2b3c", vec![plain_job("seed")]);

    let shown = ["shop", "a-1a2b3c", "b-1a2b3c", "c-1a2b3c"].map(|project| shown_name(&cluster, project));
    assert_eq!(shown, ["shop", "deployment/shop", "seed", "job/seed"]);
}

#[test]
fn a_directory_gets_a_title_only_if_its_name_needs_a_hash() {
    for (set, expected) in [("blog/k8s", "blog-k8s"), ("blog-1a2b3c", "blog-1a2b3c"), ("/srv/blog", "web")] {
        let mut cluster = cluster();

        // The directory takes over the only object of this project, and with it the title.
        apply_files(&mut cluster, "webyaml-1a2b3c", vec![plain_deployment("web")]);

        let project = ApplySetName(set).project();
        let order = ReleaseOrder { namespace: "default".into(), project: project.clone(), ..ReleaseOrder::default() };
        let web = owned_by(plain_deployment("web"), APPLY_SET, &format!("default:{set}"));
        let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![web]).unwrap();
        assert!(cluster.begin(draft).unwrap());
        assert_eq!(shown_name(&cluster, &project), expected);
    }
}

fn shown_name(cluster: &Cluster, project: &str) -> String {
    copepod_releases::history(&cluster.view, "default", project).shown_name().to_owned()
}

fn plain_template(name: &str, restart_policy: &str) -> Value {
    let spec = json!({"restartPolicy": restart_policy, "containers": [{"name": "c", "image": "app:1"}]});
    json!({"metadata": {"labels": {"app": name}}, "spec": spec})
}

fn plain_deployment(name: &str) -> Request {
    let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": plain_template(name, "Always")});
    apply::<Deployment>(name, json!({"spec": spec}))
}

fn plain_job(name: &str) -> Request {
    apply::<Job>(name, json!({"spec": {"template": plain_template("job", "Never")}}))
}

/// Replaces the Compose label of a manifest with an annotation that records its project.
fn owned_by(mut request: Request, annotation: &str, owner: &str) -> Request {
    if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut request.action {
        manifest["metadata"] = json!({"name": manifest["metadata"]["name"], "annotations": {annotation: owner}});
    }
    request
}

/// Applies single files to a project without a name. Returns whether a release was made.
fn apply_files(cluster: &mut Cluster, project: &str, requests: Vec<Request>) -> bool {
    let owner = format!("{project}:/srv/app.yaml");
    let requests = requests.into_iter().map(|request| owned_by(request, APPLIED_BY, &owner)).collect();
    let order =
        ReleaseOrder { namespace: "default".into(), project: project.into(), partial: true, ..ReleaseOrder::default() };

    let draft = ReleaseDraft::of_apply(&cluster.view, order, requests).unwrap();
    cluster.begin(draft).unwrap()
}

fn database(image: &str, cpu: &str) -> Request {
    let mut request = deployment("db", image, "");
    if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut request.action {
        manifest["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": cpu}});
    }
    request
}

fn apply_file(cluster: &mut Cluster, request: Request) -> StatusResult<bool> {
    let order =
        ReleaseOrder { namespace: "default".into(), project: "shop".into(), partial: true, ..ReleaseOrder::default() };

    // A dry run needs the draft, so only its start may be refused.
    let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![request]).unwrap();
    cluster.begin(draft)
}
