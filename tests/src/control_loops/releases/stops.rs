//! Releases of projects with stopped services, and the old pods that a release stops.

use copepod_api::{
    events::{GRACE_PERIOD_EXCEEDED, STOP_SIGNAL_UNHANDLED},
    k8s_openapi::api::core::v1::Event,
    stops,
    time::rfc3339,
};

use super::*;

impl Cluster {
    fn stop_service(&mut self, name: &str) {
        let patch = stops::stop_patch(self.view.object(&Key::new(DEPLOYMENTS, "default", name)).unwrap().value());
        self.submit(&[Request::merge::<Deployment>(&ada(), "default", name, patch)]);
        self.wait(2);
    }

    fn start_service(&mut self, name: &str) {
        let patch = stops::start_patch(self.view.object(&Key::new(DEPLOYMENTS, "default", name)).unwrap().value(), 0);
        self.submit(&[Request::merge::<Deployment>(&ada(), "default", name, patch)]);
        self.wait(2);
        self.wait(2);
    }
}

#[test]
fn a_release_neither_starts_a_stopped_service_nor_waits_for_it() {
    let version =
        |image: &str| vec![deployment("db", image, ""), deployment("worker", image, &format!("db={STARTED}"))];
    let mut cluster = cluster();
    cluster.release(version("shop:1")).unwrap();
    cluster.stop_service("db");

    cluster.release(version("shop:2")).unwrap();
    assert_eq!(cluster.versions(), "worker=2");
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded; 2]);

    cluster.start_service("db");
    assert_eq!(cluster.versions(), "db=2 worker=2");
}

#[test]
fn a_migration_is_stuck_until_its_stopped_database_is_started() {
    for database in [1, 2] {
        let mut cluster = running();
        cluster.stop_service("db");
        cluster.release(project(2, database)).unwrap();

        let verdicts = cluster.history().newest().unwrap().status.workloads.clone().unwrap();
        assert!(verdicts.iter().all(|verdict| verdict.is_stuck()), "{verdicts:?}");
        assert!(verdicts.iter().any(|it| it.reason.contains("`copepod start deployment/db")), "{verdicts:?}");

        cluster.start_service("db");
        cluster.migration_exits(0);
        assert_eq!(cluster.versions(), format!("db={database} web=2 worker=2 settings=2"));
    }
}

#[test]
fn a_release_follows_an_old_pod_unless_it_ignores_its_stop_signal() {
    for (reason, n_stopping, n_killed) in
        [("Killing", 1, 0), (STOP_SIGNAL_UNHANDLED, 0, 0), (GRACE_PERIOD_EXCEEDED, 1, 1)]
    {
        let mut cluster = cluster();
        cluster.release(vec![deployment("worker", "shop:1", "")]).unwrap();
        let pod = cluster.view.objects(&PODS, None).next().unwrap().key.name().to_owned();

        // The nodes of this test would remove a terminating pod at once.
        let order = ReleaseOrder { namespace: "default".into(), project: "shop".into(), ..ReleaseOrder::default() };
        let draft = ReleaseDraft::of_apply(&cluster.view, order, vec![deployment("worker", "shop:2", "")]).unwrap();
        let changed = BTreeSet::from([Key::new(DEPLOYMENTS, "default", "worker")]);
        let start = draft.start(&cluster.view, &changed, cluster.now).unwrap();
        cluster.submit(&[start.writes, start.records].concat());
        cluster.submit(&[Request::delete::<Pod>(&Cluster::admin(), "default", &pod, Default::default())]);
        cluster.settle_with(&mut |_| false);

        cluster.advance_clock(30);
        let event = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": format!("{pod}.1")}, "reason": reason,
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": pod},
            "lastTimestamp": rfc3339(cluster.now),
        });
        cluster.create::<Event>("default", event);
        cluster.settle_with(&mut |_| false);
        let status = cluster.history().newest().unwrap().status.clone();
        assert_eq!((status.stopping.len(), status.killed.len()), (n_stopping, n_killed), "{reason}");

        cluster.wait(5);
        cluster.wait(5);
        let status = cluster.history().newest().unwrap().status.clone();
        assert_eq!((status.phase, status.stopping.len(), status.killed.len()), (ReleasePhase::Succeeded, 0, n_killed));
    }
}
