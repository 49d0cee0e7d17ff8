//! Applies of single files while their project is migrating.

use copepod_api::{
    ClusterLevel, Request, StatusResult,
    releases::{NOT_RECORDED, RELEASE_CONFLICT, ReleaseOrder},
};
use copepod_releases::ReleaseDraft;
use k8s_openapi::api::core::v1::ConfigMap;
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

fn apply_file(cluster: &mut Cluster, request: Request) -> StatusResult<bool> {
    let order =
        ReleaseOrder { namespace: "default".into(), project: "shop".into(), partial: true, ..ReleaseOrder::default() };

    // A dry run needs the draft, so only its start may be refused.
    let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![request]).unwrap();
    cluster.begin(draft)
}
