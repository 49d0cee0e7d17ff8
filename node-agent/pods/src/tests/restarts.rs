//! What runs again, when, and what does not.

use serde_json::json;

use super::life::{BEGIN, Life, one, story};

#[test]
fn who_ends_again_and_again_is_spaced_out() {
    let mut life = Life::of(one());
    life.tell("until 0s");
    story(&mut life, "a exits 1\nstatus\nuntil 1s", "Running a=Error:1(0)\n1.0s start a 1");
    story(
        &mut life,
        "a exits 1\nstatus\nuntil 3s\nstatus",
        "Running a=Waiting:CrashLoopBackOff<1(1)\n3.0s start a 2\nRunning Ready a=Running<1(2)",
    );
    story(&mut life, "a exits 1\nuntil 10s", "7.0s start a 3");
    story(&mut life, "a exits 0\nuntil 20s", "18.0s start a 4");
}

#[test]
fn a_success_is_repeated_at_once_unless_it_is_one_of_many() {
    let mut life = Life::of(one());
    life.tell("until 0s");
    story(&mut life, "a exits 0\nstatus\nuntil 0s", "Running a=Completed:0(0)\n0.0s start a 1");
    story(&mut life, "a exits 0\nstatus\nuntil 3s", "Running a=Waiting:CrashLoopBackOff<0(1)\n2.0s start a 2");
    story(&mut life, "a exits 0\nuntil 10s", "7.0s start a 3");
    // It worked for a minute, and there is more to do.
    story(&mut life, "until 67s\na exits 0\nuntil 67s", "67.0s start a 4");
}

#[test]
fn the_longest_wait_is_a_minute_and_a_long_run_clears_the_slate() {
    let mut life = Life::of(one());
    life.tell("until 0s");
    for _ in 0..12 {
        let now = life.now.as_second() - BEGIN;
        life.tell(&format!("a exits 1\nuntil {}s", now + 61));
        assert!(life.observed.containers["a"].running().is_some(), "waited longer than a minute");
    }
    let now = life.now.as_second() - BEGIN + 600;
    story(&mut life, &format!("until {now}s\na exits 1\nuntil {}s", now + 1), &format!("{}.0s start a 13", now + 1));
}

#[test]
fn a_node_can_have_another_longest_wait() {
    for max in [5, 300] {
        let mut life = Life::of(one());
        life.observed.restart_wait_max = Some(std::time::Duration::from_secs(max));
        life.tell("until 0s");
        life.observed.containers.get_mut("a").unwrap().ends = 20;
        story(&mut life, "a exits 1\nuntil 400s", &format!("{max}.0s start a 1"));
    }
}

#[test]
fn restart_policies_decide_who_runs_again() {
    let cases = [
        ("Never", 0, "0.0s stop sandbox\nSucceeded a=Completed:0(0)"),
        ("Never", 3, "0.0s stop sandbox\nFailed a=Error:3(0)"),
        ("OnFailure", 0, "0.0s stop sandbox\nSucceeded a=Completed:0(0)"),
        ("OnFailure", 3, "1.0s start a 1\nRunning Ready a=Running<3(1)"),
        ("Always", 0, "0.0s start a 1\nRunning Ready a=Running<0(1)"),
    ];
    for (policy, code, expected) in cases {
        let mut life = Life::of(json!({"restartPolicy": policy, "containers": [{"name": "a", "image": "x:1"}]}));
        life.tell("until 0s");
        story(&mut life, &format!("a exits {code}\nuntil 2s\nstatus"), expected);
    }
}

#[test]
fn rules_for_exit_codes_come_before_policies() {
    let container = |rule: serde_json::Value| {
        let rules = json!([{"action": "Restart", "exitCodes": rule}]);
        json!({"name": "a", "image": "x:1", "restartPolicy": "Never", "restartPolicyRules": rules})
    };
    let among = json!({"operator": "In", "values": [42, 43]});
    let cases = [
        (container(among.clone()), 43, "1.0s start a 1\nRunning Ready a=Running<43(1)"),
        (container(among), 1, "0.0s stop sandbox\nFailed a=Error:1(0)"),
        (container(json!({"operator": "NotIn", "values": [0]})), 1, "1.0s start a 1\nRunning Ready a=Running<1(1)"),
        (container(json!({"operator": "NotIn", "values": [0]})), 0, "0.0s stop sandbox\nSucceeded a=Completed:0(0)"),
        (
            json!({"name": "a", "image": "x:1", "restartPolicy": "OnFailure"}),
            0,
            "0.0s stop sandbox\nSucceeded a=Completed:0(0)",
        ),
    ];
    for (container, code, expected) in cases {
        let mut life = Life::of(json!({"containers": [container]}));
        life.tell("until 0s");
        story(&mut life, &format!("a exits {code}\nuntil 2s\nstatus"), expected);
    }
    // An init container that succeeded does not run again, whatever its rules say about the exit code.
    let mut init = container(json!({"operator": "NotIn", "values": [1]}));
    init["name"] = json!("i");
    let mut life = Life::of(json!({"initContainers": [init], "containers": [{"name": "a", "image": "x:1"}]}));
    life.tell("until 0s");
    story(&mut life, "i exits 0\nuntil 9s", "0.0s start a 0");
}

#[test]
fn one_container_has_all_of_them_run_anew() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [88]}}]);
    let hooks = json!({"preStop": {"exec": {"command": ["x"]}}});
    let mut life = Life::of(json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "i", "image": "x:1"}],
        "containers": [
            {"name": "a", "image": "x:1", "restartPolicy": "Never", "restartPolicyRules": rules},
            {"name": "b", "image": "x:1", "lifecycle": hooks},
            {"name": "c", "image": "x:1"},
        ],
    }));
    life.tell("until 0s\ni exits 0\nuntil 1s\nc exits 0\nuntil 1s");
    story(
        &mut life,
        "a exits 88
         status
         until 1s
         status
         i exits 0
         until 3s
         status",
        "Running Restarting i=Completed:0(0) a=Error:88(0) b=Running(0) c=Completed:0(0)
         1.0s stop b 30s
         1.0s begin anew
         1.0s start i 1
         Running i=Running<0(1) a=Waiting:RestartingAllContainers<88(0) b=Waiting:RestartingAllContainers<143(0) \
         c=Waiting:RestartingAllContainers<0(0)
         1.0s start b 1
         1.0s start c 1
         2.0s start a 1
         Running Ready i=Completed:0<0(1) a=Running<88(1) b=Running<143(1) c=Running<0(1)",
    );
    // A container that ends for good after that has ended for good.
    story(
        &mut life,
        "a exits 0\nb exits 0\nc exits 0\nuntil 9s\nstatus",
        "3.0s stop sandbox\nSucceeded i=Completed:0<0(1) a=Completed:0<88(1) b=Completed:0<143(1) c=Completed:0<0(1)",
    );
}

#[test]
fn who_has_all_run_anew_waits_even_where_it_succeeds() {
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [0]}}]);
    let init = json!({"name": "i", "image": "x:1", "restartPolicy": "Never", "restartPolicyRules": rules});
    let mut life = Life::of(json!({"initContainers": [init], "containers": [{"name": "a", "image": "x:1"}]}));
    life.tell("until 0s");
    story(
        &mut life,
        "i exits 0\nuntil 9s\ni exits 0\nuntil 99s",
        "0.0s begin anew\n0.0s start i 1\n9.0s begin anew\n11.0s start i 2",
    );
}

#[test]
fn a_registry_is_asked_before_each_run_unless_there_are_many() {
    let mut life = Life::of(json!({"containers": [{"name": "a", "image": "x", "imagePullPolicy": "Always"}]}));
    life.tell("until 0s");
    story(&mut life, "a exits 1\nuntil 2s", "1.0s image a\n1.0s start a 1");
    story(&mut life, "a exits 1\nuntil 400s", "4.0s start a 2");
    story(&mut life, "a exits 1\nuntil 500s", "404.0s image a\n404.0s start a 3");
}

#[test]
fn a_changed_image_replaces_the_container_after_a_second() {
    let mut life = Life::of(one());
    life.tell("until 0s");
    story(&mut life, "a image y:1\nuntil 2s", "1.0s stop a 30s\n1.0s start a 1");
}

#[test]
fn after_a_reboot_everything_is_made_anew() {
    let mut life = Life::of(one());
    life.tell("until 1s");
    story(
        &mut life,
        "reboot\nuntil 3s\nstatus",
        "1.0s remove sandbox\n1.0s sandbox 0\n2.0s start a 1\nRunning Ready a=Running<137(1)",
    );
}

#[test]
fn another_sandbox_is_initialized_anew() {
    let mut life = Life::of(json!({
        "initContainers": [{"name": "i", "image": "x:1"}, {"name": "s", "image": "x:1", "restartPolicy": "Always"}],
        "containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "x:1"}],
    }));
    life.tell("until 0s\ni exits 0\nuntil 1s");
    story(
        &mut life,
        "status\nreboot\nuntil 4s\nstatus\ni exits 0\nuntil 5s\nstatus",
        "Running Ready i=Completed:0(0) s=Running(0) a=Running(0) b=Running(0)
         1.0s remove sandbox
         1.0s sandbox 0
         1.0s start i 1
         Running i=Running<0(1) s=Error:137(0) a=Error:137(0) b=Error:137(0)
         4.0s start s 1
         4.0s start a 1
         4.0s start b 1
         Running Ready i=Completed:0<0(1) s=Running<137(1) a=Running<137(1) b=Running<137(1)",
    );
}

#[test]
fn a_pod_that_is_known_to_be_over_is_not_run_again() {
    let mut life = Life::of(one());
    life.pod.status = serde_json::from_value(json!({"phase": "Succeeded", "podIP": "10.0.0.9"})).unwrap();
    story(&mut life, "until 9s", "");
    let status = life.status();
    assert_eq!((status.phase.as_deref(), status.pod_ip.as_deref()), (Some("Succeeded"), Some("10.0.0.9")));
}
