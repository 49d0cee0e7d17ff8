//! Which pods of a site without a health check must respond before they take over, and what a failure reports.

use copepod_api::{
    pod::site_check::{TAKEOVER_ANNOTATION, condition_type},
    rollouts::MAX_UNREADY,
    time::rfc3339,
};

use super::*;

fn site(image: &str, min_ready_seconds: u32) -> Vec<Request> {
    let mut object = workload("site", image, "");
    object["spec"]["selector"] = json!({"matchLabels": object["metadata"]["labels"]});
    object["spec"]["minReadySeconds"] = json!(min_ready_seconds);
    object["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
    vec![apply::<ConfigMap>("settings", json!({"data": {"v": "1"}})), apply::<Deployment>("site", object)]
}

fn marks(cluster: &Cluster) -> Vec<bool> {
    cluster.view.objects(&PODS, None).map(|pod| pod.meta.annotations.contains_key(TAKEOVER_ANNOTATION)).collect()
}

#[test]
fn only_a_new_template_beside_a_ready_pod_is_a_takeover() {
    let mut cluster = cluster();
    cluster.release(site("shop:1", 0)).unwrap();
    assert_eq!(marks(&cluster), [false], "the first release");

    cluster.release(site("shop:2", 0)).unwrap();
    assert_eq!(marks(&cluster), [true]);

    cluster.delete_pods();
    assert_eq!(marks(&cluster), [false], "the replacement of a deleted pod");

    cluster.roll_back();
    assert_eq!(marks(&cluster), [false], "a rollback");

    cluster.release(site("shop:2", 0)).unwrap();
    assert_eq!(marks(&cluster), [true], "a second attempt");
}

const FAILURE: &str = "GET shop.test/ returned status 502";

/// Returns a cluster whose second release has a pod that fails the check.
fn failing_release(annotations: Value) -> Cluster {
    let mut cluster = cluster();
    cluster.release(site("shop:1", 30)).unwrap();
    cluster.patch::<Deployment>("site", json!({"metadata": {"annotations": annotations}}));
    cluster.wait(60);
    cluster.release(site("shop:2", 30)).unwrap();

    let conditions = json!([
        {"type": "Ready", "status": "False"},
        {"type": condition_type("c"), "status": "False", "message": FAILURE},
    ]);
    let state = json!({"running": {"startedAt": rfc3339(cluster.now)}});
    let container = json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
    cluster.set_pod_status("site", "shop:2", json!({"conditions": conditions, "containerStatuses": [container]}));
    cluster
}

#[test]
fn an_automatic_rollback_reports_the_status() {
    let mut cluster = failing_release(json!({AUTO_ROLLBACK: "true", MAX_UNREADY: "90"}));
    cluster.wait(100);
    cluster.wait(15);

    let message = cluster.history().get(2).unwrap().status.message.clone();
    assert!(message.contains("was not ready for 90 s") && message.contains(FAILURE), "{message}");
}

#[test]
fn a_release_that_misses_its_deadline_reports_the_status() {
    let mut cluster = failing_release(json!({}));
    let status = |cluster: &Cluster| cluster.history().newest().unwrap().status.clone();
    cluster.wait(15);
    assert!(status(&cluster).workloads.unwrap()[0].reason.contains(FAILURE));

    cluster.wait(700);
    cluster.wait(15);
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded, ReleasePhase::Failed]);
    assert!(status(&cluster).message.contains(FAILURE), "{}", status(&cluster).message);
}
