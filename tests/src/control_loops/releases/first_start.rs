//! Services that crash in a first release until the services that they need are up.

use super::*;

fn crash(cluster: &mut Cluster, service: &str, n_restarts: i32) {
    let container = json!({
        "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": n_restarts,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}},
    });
    let unready = json!([{"type": "Ready", "status": "False"}]);
    cluster.set_pod_status(service, "", json!({"conditions": unready, "containerStatuses": [container]}));
    cluster.wait(15);
}

#[test]
fn a_crash_of_an_independent_service_does_not_fail_the_migration() {
    let mut cluster = cluster();
    cluster.release(project(1, 1)).unwrap();

    crash(&mut cluster, "worker", 9);
    assert_eq!(cluster.phases(), [ReleasePhase::Migrating]);
}

#[test]
fn a_new_service_gets_six_restarts_while_its_database_initializes() {
    let mut app = workload("app", "shop:1", &format!("db={STARTED}"));
    app["spec"]["selector"] = json!({"matchLabels": app["metadata"]["labels"]});
    app["spec"]["minReadySeconds"] = json!(300);

    let mut cluster = cluster();
    let settings = apply::<ConfigMap>("settings", json!({"data": {"v": "1"}}));
    cluster.release(vec![settings, deployment("db", "db:1", ""), apply::<Deployment>("app", app)]).unwrap();

    crash(&mut cluster, "app", 5);
    assert_eq!(cluster.phases(), [ReleasePhase::Progressing]);

    crash(&mut cluster, "app", 6);
    assert_eq!(cluster.phases(), [ReleasePhase::Failed]);
}
