//! The outcome of a release with a Job that is not a migration.

use super::*;

fn with_running_job() -> Cluster {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "shop:1"}]});
    // `migration_exits` finds the pod by this label.
    let template = json!({"metadata": {"labels": {SERVICE_LABEL: "migrate"}}, "spec": pod});
    let job = apply::<Job>("import", json!({"spec": {"backoffLimit": 0, "template": template}}));

    let mut cluster = cluster();
    cluster.release(vec![job]).unwrap();
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded]);
    cluster
}

#[test]
fn a_failed_job_is_recorded_in_its_release() {
    for (code, expected) in [(0, None), (1, Some("job/import"))] {
        let mut cluster = with_running_job();
        cluster.wait(3600);
        cluster.migration_exits(code);

        let history = cluster.history();
        let failure = history.live().unwrap().status.failure.as_ref();
        assert_eq!(failure.map(|failure| failure.object.as_str()), expected);
    }
}

#[test]
fn a_release_with_a_running_or_failed_job_is_a_target_for_rollbacks() {
    for has_failed in [false, true] {
        let mut cluster = with_running_job();
        if has_failed {
            cluster.migration_exits(1);
        }

        cluster.release(vec![deployment("db", "db:1", "")]).unwrap();
        assert_eq!(cluster.history().rollback_target().map(|target| target.spec.number), Some(1));
    }
}
