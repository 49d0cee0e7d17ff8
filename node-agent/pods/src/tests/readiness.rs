//! Probes, and the conditions that follow from them.

use copepod_api::Timestamp;
use k8s_openapi::api::core::v1::PodStatus;
use serde_json::json;

use crate::probe::{ProbeKind, ProbeRecord};

use super::life::{BEGIN, Life, one, story};

#[test]
fn readiness_is_found_early_and_liveness_restarts() {
    let probe = |threshold: i32| json!({"periodSeconds": 10, "failureThreshold": threshold, "httpGet": {"port": 80}});
    let mut life = Life::of(
        json!({"containers": [{"name": "a", "image": "x:1", "readinessProbe": probe(3), "livenessProbe": probe(2)}]}),
    );
    life.tell("a Readiness fails\nuntil 0s");
    story(
        &mut life,
        "status\nuntil 1s\na Readiness passes\nuntil 2s\nstatus",
        "Running a=Running(0)\nRunning Ready a=Running(0)",
    );
    // Not ready only after three failures in a row, ten seconds apart.
    story(
        &mut life,
        "a Readiness fails\nuntil 30s\nstatus\nuntil 45s\nstatus",
        "Running Ready a=Running(0)\nRunning a=Running(0)",
    );
    story(
        &mut life,
        "a Liveness fails\nuntil 62s\nstatus",
        "60.0s stop a 30s\n61.0s start a 1\nRunning a=Running<143(1)",
    );
}

#[test]
fn a_leaving_pod_is_asked_whether_it_takes_requests_and_nothing_else() {
    let probe = json!({"periodSeconds": 1, "failureThreshold": 1, "httpGet": {"port": 80}});
    let container = json!({"name": "a", "image": "x:1", "readinessProbe": probe, "livenessProbe": probe});
    let mut life = Life::of(json!({"containers": [container]}));
    life.tell("until 1s\na ignores signals\ndelete 30");
    story(&mut life, "a Liveness fails\nuntil 4s\nstatus", "Running Ready a=Running(0)");
    story(&mut life, "a Readiness fails\nuntil 6s\nstatus", "Running a=Running(0)");
    story(&mut life, "released\na Readiness passes\nuntil 9s\nstatus", "6.0s stop a 30s\nRunning Ready a=Running(0)");
}

#[test]
fn a_server_that_just_begins_is_asked_again_soon_and_no_process_is_started_for_that() {
    let asked = |probe: serde_json::Value| {
        let (probe, since) = (serde_json::from_value(probe).unwrap(), Timestamp::UNIX_EPOCH);
        let mut record = ProbeRecord::default();
        let mut due = || {
            let at = record.due(ProbeKind::Readiness, &probe, since);
            record.record(&probe, false, String::new(), at);
            at.as_millisecond()
        };
        [due(), due(), due(), due()]
    };
    assert_eq!(asked(json!({"httpGet": {"port": 80}})), [0, 20, 40, 60]);
    assert_eq!(asked(json!({"exec": {"command": ["true"]}})), [0, 100, 200, 300]);
}

#[test]
fn a_slow_start_holds_the_other_probes_back() {
    let mut life = Life::of(json!({"containers": [{"name": "a", "image": "x:1",
        "startupProbe": {"periodSeconds": 5, "failureThreshold": 4},
        "livenessProbe": {"periodSeconds": 1, "failureThreshold": 1}}]}));
    life.tell("a Startup fails\na Liveness fails\nuntil 0s");
    story(&mut life, "until 14s\nstatus", "Running a=Running(0)");
    let told = life.tell("until 16s");
    assert!(told.contains("stop a 30s"), "given up after four periods: {told}");
}

#[test]
fn times_of_conditions_tell_when_they_changed() {
    let mut life = Life::of(one());
    let since = |status: &PodStatus, type_: &str| {
        let condition = status.conditions.iter().flatten().find(|c| c.type_ == type_).unwrap();
        condition.last_transition_time.as_ref().unwrap().0.as_second() - BEGIN
    };
    life.tell("status\nuntil 3s\nstatus\nuntil 9s");
    let status = life.status();
    assert_eq!((since(&status, "PodScheduled"), since(&status, "Ready")), (0, 3));
    life.tell("a exits 1");
    assert_eq!(since(&life.status(), "Ready"), 9);
}

#[test]
fn readiness_gates_and_foreign_conditions_are_respected() {
    let mut life =
        Life::of(json!({"readinessGates": [{"conditionType": "x/y"}], "containers": [{"name": "a", "image": "x:1"}]}));
    life.tell("until 1s");
    story(&mut life, "status", "Running a=Running(0)");
    life.pod.status = serde_json::from_value(json!({"conditions": [{"type": "x/y", "status": "True"}]})).unwrap();
    story(&mut life, "status", "Running Ready a=Running(0)");
    assert!(life.status().conditions.unwrap().iter().any(|condition| condition.type_ == "x/y"));
}

#[test]
fn a_pod_is_only_ready_while_its_sidecars_are() {
    let mut life = Life::of(json!({
        "initContainers": [
            {"name": "s", "image": "x:1", "restartPolicy": "Always", "readinessProbe": {"periodSeconds": 1}}],
        "containers": [{"name": "a", "image": "x:1"}],
    }));
    life.tell("s Readiness fails\nuntil 5s");
    story(&mut life, "status", "Running s=Running(0) a=Running(0)");
    let conditions = life.status().conditions.unwrap();
    let ready = conditions.iter().find(|condition| condition.type_ == "ContainersReady").unwrap();
    assert_eq!(ready.message.as_deref(), Some("containers with unready status: [s]"));
    story(&mut life, "s Readiness passes\nuntil 7s\nstatus", "Running Ready s=Running(0) a=Running(0)");
    story(&mut life, "s exits 1\nstatus", "Running s=Error:1(0) a=Running(0)");
}

/// Otherwise its Deployment would count it as unavailable for `minReadySeconds`.
#[test]
fn a_pod_is_ready_since_the_same_time_after_a_restart_of_the_agent() {
    let mut life = Life::of(json!({"containers": [{"name": "a", "image": "x:1"}]}));
    life.tell("until 0s");
    let before = life.status();
    life.tell("until 60s");
    (life.observed.reported, life.pod.status) = (None, None);
    life.observed.previous_status = Some(Box::new(before.clone()));
    assert_eq!(life.status().conditions, before.conditions);
}

#[test]
fn probes_restarts_and_stops_go_on_when_the_clock_has_gone_back() {
    let probe = json!({"periodSeconds": 10, "failureThreshold": 1, "httpGet": {"port": 80}});
    let after_a_month_ahead = |ahead: &str, corrected: &str| {
        let mut life = Life::of(json!({"containers": [{"name": "a", "image": "x:1", "livenessProbe": probe}]}));
        life.tell(&format!("clock 2592000s\nuntil 2592001s\n{ahead}\nclock 5s"));
        life.tell(&format!("{corrected}\nuntil 30s"))
    };
    let told = after_a_month_ahead("", "a Liveness fails");
    assert!(told.starts_with("15.0s stop a"), "{told}");
    let told = after_a_month_ahead("a exits 1\nuntil 2592003s\na exits 1", "");
    assert!(told.contains("5.0s start a 2"), "{told}");
    let told = after_a_month_ahead("delete 30\nuntil 2592002s", "");
    assert!(told.contains("stop a"), "{told}");
}
