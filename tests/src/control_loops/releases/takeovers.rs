//! Which pods of a site without a health check must respond before they take over, and what a failure reports.

use copepod_api::pod::site_check::{TAKEOVER_ANNOTATION, condition_type};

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

#[test]
fn a_release_that_misses_its_deadline_reports_the_status() {
    let mut cluster = cluster();
    cluster.release(site("shop:1", 30)).unwrap();
    cluster.wait(60);
    cluster.release(site("shop:2", 30)).unwrap();

    let message = "GET shop.test/ returned status 502";
    let conditions = json!([
        {"type": "Ready", "status": "False"},
        {"type": condition_type("c"), "status": "False", "message": message},
    ]);
    let container =
        json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": {"running": {}}});
    cluster.set_pod_status("site", "shop:2", json!({"conditions": conditions, "containerStatuses": [container]}));

    let status = |cluster: &Cluster| cluster.history().newest().unwrap().status.clone();
    cluster.wait(15);
    assert!(status(&cluster).workloads.unwrap()[0].reason.contains(message));

    cluster.wait(700);
    cluster.wait(15);
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded, ReleasePhase::Failed]);
    assert!(status(&cluster).message.contains(message), "{}", status(&cluster).message);
}
