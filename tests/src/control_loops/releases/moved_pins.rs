//! Releases of single files after `rollout restart` has moved a pin.

use copepod_api::{pulled_images, releases::ReleaseOrder};
use copepod_releases::ReleaseDraft;
use k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap};
use serde_json::json;

use super::{apply, cluster, deployment};

#[test]
fn a_release_of_one_file_records_the_digests_that_the_other_workloads_run() {
    let [old, new] =
        ["1", "2"].map(|digit| pulled_images::pinned("db:latest", &format!("sha256:{}", digit.repeat(64))).unwrap());
    let mut cluster = cluster();
    cluster.release(vec![deployment("db", &old, "")]).unwrap();

    let pod = json!({"containers": [{"name": "c", "image": new}]});
    cluster.patch::<Deployment>("db", json!({"spec": {"template": {"spec": pod}}}));

    let order =
        ReleaseOrder { namespace: "default".into(), project: "shop".into(), partial: true, ..ReleaseOrder::default() };
    let settings = apply::<ConfigMap>("settings", json!({"data": {"v": "1"}}));
    let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![settings]).unwrap();
    cluster.begin(draft).unwrap();

    let history = cluster.history();
    assert_eq!(history.newest().unwrap().spec.images().collect::<Vec<_>>(), [new.as_str()]);
}
