//! How long the outage of a drain counts as planned.

use copepod_api::{Key, drain::DrainRequest, resource::NODES};
use copepod_controllers::planned_outages::{AnnouncedDowntime, OUTAGE_ANNOTATION, PlannedOutage};

use super::{Cluster, drain_n1, on_n1, uncordon_n1};

pub fn is_planned(cluster: &Cluster) -> bool {
    PlannedOutage::latest(&cluster.view).explains(cluster.now)
}

#[test]
fn an_outage_lasts_until_the_database_is_back_and_its_record_expires() {
    let mut cluster = on_n1("deployment db 1 local=n1");
    assert!(!is_planned(&cluster));

    cluster.start_drain("n1", &DrainRequest::default());
    cluster.wait(0);
    assert!(is_planned(&cluster));
    cluster.wait(1_800);
    assert!(is_planned(&cluster));

    cluster.broken_nodes.insert("n1".to_owned());
    uncordon_n1(&mut cluster);
    cluster.wait(120);
    assert!(is_planned(&cluster), "the database is still starting");

    cluster.broken_nodes.clear();
    cluster.submit(&[super::report_health("n1", "False")]);
    cluster.submit(&[super::report_health("n1", "True")]);
    cluster.wait(90);
    assert_eq!(cluster.n_ready("db"), 1);
    assert!(!is_planned(&cluster));

    cluster.wait(3_600);
    let node = cluster.view.object(&Key::new(NODES, "", "n1")).unwrap();
    assert!(!node.meta.annotations.contains_key(OUTAGE_ANNOTATION));
}

#[test]
fn a_drained_node_is_no_outage_once_its_workloads_run_elsewhere() {
    let mut cluster = on_n1("deployment beat 1 recreate | deployment web 1");
    drain_n1(&mut cluster, &DrainRequest::default());
    assert!(is_planned(&cluster));

    cluster.wait(40);
    assert!(!is_planned(&cluster));
}

#[test]
fn a_workload_that_does_not_return_is_a_fault_after_the_time_limit() {
    for (is_uncordoned, limit) in [(false, 3_600), (true, 600)] {
        let mut cluster = on_n1("deployment db 1 local=n1");
        drain_n1(&mut cluster, &DrainRequest::default());
        cluster.broken_nodes.insert("n1".to_owned());
        if is_uncordoned {
            uncordon_n1(&mut cluster);
        }

        cluster.wait(limit - 60);
        assert!(is_planned(&cluster), "{limit} s");
        cluster.wait(120);
        assert!(!is_planned(&cluster), "{limit} s");
    }
}

#[test]
fn the_wait_for_a_job_is_no_outage() {
    let mut cluster = on_n1("deployment db 1 local=n1 | job mail 1");
    cluster.start_drain("n1", &DrainRequest::default());
    cluster.wait(60);

    assert!(!is_planned(&cluster));
}

#[test]
fn only_workloads_that_stop_are_interrupted_and_the_record_outlasts_the_drain() {
    let mut cluster = on_n1("deployment db 1 local=n1 | deployment beat 1 recreate | deployment web 1");
    drain_n1(&mut cluster, &DrainRequest::default());
    uncordon_n1(&mut cluster);
    cluster.wait(120);

    let node = cluster.view.object(&Key::new(NODES, "", "n1")).unwrap();
    let mut names: Vec<String> =
        AnnouncedDowntime::of(node, None).unwrap().workloads.into_iter().map(|it| it.name).collect();
    names.sort();
    assert_eq!(names, ["beat", "db"]);
}
