//! Applies of single files: when they wait for a migration, and when they need no release.

use copepod_api::{
    ClusterLevel, Patch, Request, RequestAction, StatusResult,
    releases::{NOT_RECORDED, RELEASE_CONFLICT, ReleaseOrder},
};
use copepod_releases::ReleaseDraft;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use serde_json::json;

use super::{Cluster, apply, cluster_at, deployment, project};

#[test]
fn a_file_waits_only_if_the_migrating_release_would_overwrite_it() {
    let mut cluster = cluster_at(ClusterLevel::FOUR);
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
    let mut cluster = cluster_at(ClusterLevel::FOUR);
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
    let mut cluster = cluster_at(ClusterLevel::FOUR);
    cluster.release(vec![apply::<ConfigMap>("settings", json!({"data": {"v": "1"}}))]).unwrap();

    let edit = json!({"data": {"v": "2"}});
    cluster.patch::<ConfigMap>("settings", edit.clone());
    assert!(apply_file(&mut cluster, apply::<ConfigMap>("settings", edit)).unwrap());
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
