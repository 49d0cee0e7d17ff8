//! Drains that meet running Jobs.

use copepod_api::{
    Key,
    drain::{DrainRequest, DrainState, DrainStatus, describe_job_wait},
    resource::NODES,
};

use super::{Cluster, announced, on_n1, sentences, verdicts};

fn status(cluster: &Cluster) -> DrainStatus {
    DrainStatus::current(&cluster.view.object(&Key::new(NODES, "", "n1")).unwrap().meta).unwrap()
}

#[test]
fn nothing_moves_until_the_job_on_the_node_has_finished() {
    let mut cluster = on_n1("deployment db 1 local=n1 | job mail 1 retries=0 | deployment web 1");
    cluster.steps_per_leader = 200;
    cluster.start_drain("n1", &DrainRequest::default());
    cluster.wait(590);
    assert_eq!(["db", "mail", "web"].map(|name| cluster.places(name)), ["n1"; 3]);
    assert_eq!(["db", "mail", "web"].map(|name| cluster.seen[name].fewest_ready), [1; 3]);

    cluster.finish_job("mail");
    let statuses = cluster.finish_drain();
    assert_eq!(verdicts(&statuses), ["n1 Drained", "db Down", "mail Moved", "web Moved"]);
    assert_eq!(sentences(&statuses)[1], "mail has ended its run on n1 without interruption");
    assert_eq!(cluster.places("mail"), "");
}

#[test]
fn the_wait_ends_after_ten_minutes_or_half_of_the_timeout() {
    for (timeout_seconds, wait) in [(None, 600), (Some(0), 600), (Some(3_600), 600), (Some(200), 100)] {
        let mut cluster = on_n1("job endless 1");
        cluster.start_drain("n1", &DrainRequest { timeout_seconds, ..DrainRequest::default() });
        cluster.wait(wait - 1);
        assert_eq!(cluster.seen["endless"].fewest_ready, 1, "{timeout_seconds:?}");

        cluster.wait(1);
        assert_eq!(cluster.seen["endless"].fewest_ready, 0, "{timeout_seconds:?}");
        assert_eq!(verdicts(&cluster.finish_drain()), ["n1 Drained", "endless Restarted"]);
    }
}

#[test]
fn a_job_on_another_node_holds_up_only_a_drain_that_causes_downtime() {
    for (workload, waits) in [("db 1 local=n1", true), ("db 1 recreate", true), ("db 1", false)] {
        let mut cluster = on_n1(&format!("deployment {workload}"));
        cluster.add("job migrate 1 pinned=n2");
        let plan = cluster.plan("n1", &DrainRequest::default());
        assert_eq!(plan.drains["n1"].jobs.awaited.len(), usize::from(waits), "{workload}");

        cluster.start_drain("n1", &announced(&plan));
        cluster.wait(300);
        assert_eq!(status(&cluster).has_ended(), !waits, "{workload}");
        assert_eq!(cluster.seen["db"].fewest_ready, 1, "{workload}");

        cluster.finish_job("migrate");
        cluster.wait(90);
        assert_eq!(status(&cluster).state, DrainState::Drained, "{workload}");
    }
}

#[test]
fn volumes_do_not_move_while_a_job_runs() {
    let mut cluster = on_n1("deployment db 1 local=n1");
    cluster.add("job migrate 1 pinned=n2");
    cluster.start_drain("n1", &DrainRequest { move_volumes: true, ..DrainRequest::default() });
    cluster.wait(60);
    assert!(status(&cluster).is_waiting_for_jobs());

    cluster.finish_job("migrate");
    cluster.wait(0);
    assert!(!status(&cluster).is_waiting_for_jobs());
    assert_eq!(status(&cluster).state, DrainState::MovingVolumes);
}

#[test]
fn a_job_that_cannot_start_or_starts_during_the_outage_is_not_awaited() {
    let mut cluster = on_n1("deployment a 1 recreate | deployment b 1 local=n1");
    cluster.add("job huge 1 cpu=9000");
    cluster.start_drain("n1", &DrainRequest::default());
    cluster.wait(0);
    assert_eq!(cluster.n_ready("a"), 0);

    for request in super::workloads::requests("job late 1") {
        cluster.submit(&[request]);
    }
    cluster.wait(120);
    assert_eq!(status(&cluster).state, DrainState::Drained);
    assert_eq!(cluster.places("late"), "n2");
}

#[test]
fn the_plan_knows_what_follows_if_a_job_does_not_finish() {
    let mut cluster = on_n1("job mail 1 retries=0 ignores-evictions");
    let plan = cluster.plan("n1", &DrainRequest::default());
    let forecast = &plan.drains["n1"];

    assert_eq!(forecast.jobs.awaited, [forecast.workloads[0].workload.clone()]);
    assert_eq!(
        describe_job_wait(600, forecast.workloads.first()),
        "gets up to 10m to finish first; otherwise it is interrupted, and restarts on another node"
    );

    cluster.start_drain("n1", &announced(&plan));
    assert_eq!(sentences(&cluster.finish_drain()), sentences(&plan.drains));
}

#[test]
fn a_crash_loop_that_is_ready_for_a_moment_during_the_wait_is_not_awaited() {
    let mut cluster = on_n1("deployment broken 1 | job mail 1");
    cluster.broken_nodes.extend(["n1".to_owned(), "n2".to_owned()]);
    cluster.report_crash_loop("broken", false);
    cluster.start_drain("n1", &DrainRequest::default());
    for is_running in [true, false] {
        cluster.wait(1);
        cluster.report_crash_loop("broken", is_running);
    }

    cluster.finish_job("mail");
    assert_eq!(verdicts(&cluster.finish_drain()), ["n1 Drained", "broken Restarted", "mail Moved"]);
}
