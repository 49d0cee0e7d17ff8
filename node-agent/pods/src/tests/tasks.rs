//! Compose services that finish, fail, or are stopped.

use copepod_api::{compose::tasks::RESTART_ANNOTATION, pod::status};
use serde_json::{Value, json};

use super::life::{Life, one, story};
use crate::tasks;

fn started(spec: Value, restart: &str) -> Life {
    let mut life = Life::of(spec);
    life.pod.metadata.annotations = Some([(RESTART_ANNOTATION.to_owned(), format!("a={restart}"))].into());
    life.tell("until 0s");
    life
}

#[test]
fn the_exit_code_and_restart_decide_whether_a_service_runs_again() {
    for (restart, code, expected) in [
        ("on-failure", 0, "0.0s stop sandbox\nSucceeded a=Completed:0(0)"),
        ("on-failure", 3, "1.0s start a 1\nRunning Ready a=Running<3(1)"),
        ("on-failure:0", 3, "Running a=Waiting:RestartLimitReached<3(0)"),
        ("always", 0, "0.0s start a 1\nRunning Ready a=Running<0(1)"),
        ("on-failure:x", 0, "0.0s start a 1\nRunning Ready a=Running<0(1)"),
    ] {
        story(&mut started(one(), restart), &format!("a exits {code}\nuntil 2s\nstatus"), expected);
    }
}

#[test]
fn only_an_exit_that_the_node_ordered_is_reported_as_stopped() {
    let probed =
        || json!({"containers": [{"name": "a", "image": "x:1", "livenessProbe": {"exec": {"command": ["x"]}}}]});
    let once = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "x:1"}]});

    for (spec, restart, events, is_interruption) in [
        (one(), "always", "machine ends\na exits 0", true),
        (one(), "always", "machine ends\na exits 143", true),
        (one(), "always", "a image y:1\nuntil 2s", true),
        (one(), "always", "a exits 0", false),
        (once, "always", "machine ends\na exits 143", false),
        (probed(), "always", "a Liveness fails\nuntil 35s", false),
        (probed(), "on-failure", "a Liveness fails\nuntil 35s", false),
    ] {
        let mut life = started(spec, restart);
        life.tell(events);

        let container = life.status().container_statuses.unwrap().remove(0);
        let end = status::terminated(&container).or(status::last_terminated(&container)).unwrap();
        assert_eq!(status::is_interruption(end), is_interruption, "{restart}, {events}: {end:?}");
    }
}

#[test]
fn a_limit_of_two_allows_three_runs() {
    story(
        &mut started(one(), "on-failure:2"),
        "a exits 1\nuntil 1s\na exits 1\nuntil 3s\na exits 1\nuntil 99s\nstatus",
        "1.0s start a 1\n3.0s start a 2\nRunning a=Waiting:RestartLimitReached<1(2)",
    );
}

#[test]
fn a_configuration_change_adds_no_retries() {
    let mut life = started(one(), "on-failure:2");
    for step in ["a exits 1", "until 1s\na exits 1", "until 3s\na exits 1"] {
        life.tell(step);
        life.observed.reset_backoff(&life.pod);
    }

    story(&mut life, "until 99s\nstatus", "Running a=Waiting:RestartLimitReached<1(2)");
}

#[test]
fn a_configuration_change_shortens_the_backoff_of_a_service_without_a_limit() {
    let mut life = started(one(), "on-failure");
    life.tell("a exits 1\nuntil 1s\na exits 1");
    life.observed.reset_backoff(&life.pod);

    assert!(life.tell("until 2s").contains("start a 2"));
}

#[test]
fn a_finished_task_leaves_a_shared_pod_ready_and_does_not_run_after_a_reboot() {
    let spec = json!({"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "x:1"}]});
    let mut life = started(spec, "on-failure");
    assert!(life.tell("a exits 0\nuntil 5s\nstatus").starts_with("Running Ready a=Completed"));

    let actions = life.tell("reboot\nuntil 20s");
    assert!(actions.contains("start b 1") && !actions.contains("start a"), "{actions}");
}

#[test]
fn a_new_agent_restarts_a_service_unless_its_exit_was_its_own() {
    for (before_report, after_report, runs_again) in [
        ("a exits 0", "reboot", false),
        ("", "a exits 0", false),
        ("", "a exits 0\nreboot", true),
        ("machine ends\na exits 0", "reboot", true),
        ("machine ends", "a exits 0", true),
    ] {
        let mut life = started(one(), "on-failure:0");
        life.tell(before_report);
        let reported = life.status();

        life.observed.shutdown_since = None;
        life.tell(after_report);
        tasks::classify_recovered_exits(&life.pod, Some(&reported), &mut life.observed);
        assert_eq!(life.tell("until 9s").contains("start a 1"), runs_again, "{before_report} / {after_report}");
    }
}
