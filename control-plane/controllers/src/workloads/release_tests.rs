//! Releases that fail: the minimum uptime of containers without probes, and automatic rollback.

use copepod_api::{
    compose::PROJECT_LABEL,
    listening_ports,
    resource::{ENDPOINT_SLICES, PODS},
    rollouts::{AUTO_ROLLBACK, MAX_UNREADY, MIN_UPTIME, WATCH_SECONDS},
};
use serde_json::{Value, json};

use crate::{fixture::ControllerFixture, planned_outages::OUTAGE_ANNOTATION};

const WEB: &str = "deployments.apps default/web";

impl ControllerFixture {
    fn release(&mut self, key: &str, image: &str) {
        self.edit(key, |workload| workload["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
        self.run_until_stable();
    }

    fn pass(&mut self, seconds: i64) {
        for _ in 0..seconds {
            self.wait(1);
            self.run_until_stable();
        }
    }

    /// Sets the status of the container in the first pod of an image.
    fn report(&mut self, image: &str, container: Value) {
        let pod = self.view.objects(&PODS, None).find(|pod| pod.value()["spec"]["containers"][0]["image"] == image);
        let key = pod.unwrap().key.to_string();
        self.edit(&key, |pod| pod["status"]["containerStatuses"] = json!([container]));
        self.run_until_stable();
    }

    fn crash(&mut self, image: &str, reason: &str) {
        self.restart(image, reason, 3, 1);
    }

    fn restart(&mut self, image: &str, reason: &str, code: i32, n_restarts: i32) {
        let state = json!({"running": {"startedAt": copepod_api::time::rfc3339(self.now)}});
        let last = json!({"terminated": {"exitCode": code, "reason": reason}});
        for count in 1..=n_restarts {
            self.report(image, json!({"name": "c", "restartCount": count, "state": state, "lastState": last}));
        }
    }

    /// Reports crashes of runs that have just started.
    fn crash_three_times(&mut self, image: &str, n_earlier: i32) {
        let now = copepod_api::time::rfc3339(self.now);
        let state = json!({"running": {"startedAt": now}});
        let last = json!({"terminated": {"exitCode": 1, "reason": "Error", "startedAt": now}});
        for count in n_earlier + 1..=n_earlier + 3 {
            if !self.progress().contains("Rolled back") {
                self.report(image, json!({"name": "c", "restartCount": count, "state": state, "lastState": last}));
            }
        }
    }

    /// Adds a drained node whose database does not return, so that its outage lasts until its time limit.
    fn end_outage_in(&mut self, seconds: i64) {
        self.add("node drained cordoned | deployment db 1");
        let db = "deployments.apps default/db";
        self.release(db, "broken:db");

        let uid = self.value(&self.key(db))["metadata"]["uid"].take();
        let workload = json!({"namespace": "default", "name": "db", "kind": "Deployment", "uid": uid});
        let record = json!({"until": crate::time::after(self.now, seconds), "workloads": [[workload, 1]]});
        self.edit("nodes drained", |node| {
            node["metadata"]["annotations"] = json!({OUTAGE_ANNOTATION: record.to_string()})
        });
    }

    fn n_pods_of(&self, image: &str) -> usize {
        self.view.objects(&PODS, None).filter(|pod| pod.value()["spec"]["containers"][0]["image"] == image).count()
    }

    fn n_ready_endpoints(&self) -> usize {
        let slice = self.view.objects(&ENDPOINT_SLICES, None).next().unwrap().value();
        slice["endpoints"].as_array().unwrap().iter().filter(|it| it["conditions"]["ready"] == true).count()
    }

    /// Reports the open ports of all pods of an image. `None` is the report of a node that cannot see them.
    fn listen(&mut self, image: &str, ports: Option<&str>) {
        let pods = self.view.objects(&PODS, None).filter(|pod| pod.value()["spec"]["containers"][0]["image"] == image);
        for key in pods.map(|pod| pod.key.to_string()).collect::<Vec<_>>() {
            self.edit(&key, |pod| {
                let conditions = pod["status"]["conditions"].as_array_mut().unwrap();
                conditions.retain(|it| it["type"] != listening_ports::CONDITION);
                conditions.extend(
                    ports.map(|it| json!({"type": listening_ports::CONDITION, "status": "True", "message": it})),
                );
            });
        }
        self.run_until_stable();
    }

    fn progress(&self) -> String {
        let status = self.value(&self.key(WEB))["status"].take();
        let condition = status["conditions"].as_array().unwrap().iter().find(|it| it["type"] == "Progressing").unwrap();
        format!("{} {}", condition["reason"].as_str().unwrap(), condition["message"].as_str().unwrap())
    }
}

fn guarded(words: &str) -> ControllerFixture {
    let mut world = ControllerFixture::read(&format!("node n1 | service web 80 | deployment web {words}"));
    world.edit(WEB, |web| {
        web["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "true"});
        web["spec"]["revisionHistoryLimit"] = json!(0);
    });
    world.release(WEB, "timed:1");
    world.pass(6);
    world
}

/// Starts a release that replaces one pod at a time, as that of a Compose service does.
fn rolling(replicas: usize, change: impl FnOnce(&mut Value)) -> ControllerFixture {
    let mut world = guarded(&replicas.to_string());
    world.edit(WEB, |web| {
        web["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
        web["spec"]["template"]["spec"]["containers"][0]["image"] = json!("timed:2");
        change(web);
    });
    world.bounds("web", replicas, replicas + 1);
    world.run_until_stable();
    world
}

const ROLLBACK_SETTINGS: [fn(&mut Value); 2] = [|_| (), without_rollback];

fn without_rollback(web: &mut Value) {
    web["metadata"]["annotations"] = json!({});
}

fn as_site(web: &mut Value) {
    let template = &mut web["spec"]["template"];
    template["metadata"]["annotations"] = json!({MIN_UPTIME: "5"});
    template["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"port": 80}});
}

#[test]
fn any_number_of_replicas_waits_for_the_first_pod_and_for_the_last() {
    for (replicas, change) in [2, 3, 8].into_iter().flat_map(|n| ROLLBACK_SETTINGS.map(|change| (n, change))) {
        let mut world = rolling(replicas, change);
        world.pass(5);
        assert_eq!(["timed:1", "timed:2"].map(|image| world.n_pods_of(image)), [replicas, 1]);

        world.pass(1);
        assert_eq!(["timed:1", "timed:2"].map(|image| world.n_pods_of(image)), [0, replicas]);
        assert_eq!(world.n_ready_endpoints(), replicas);
        assert!(!world.value(&world.key(WEB))["status"].to_string().contains("MinimumReplicasUnavailable"));

        world.pass(5);
        assert!(world.progress().starts_with("ReplicaSetUpdated"), "{}", world.progress());
        world.pass(1);
        assert!(world.progress().starts_with("NewReplicaSetAvailable"), "{}", world.progress());
        assert_eq!(world.n_ready_endpoints(), replicas);
    }
}

#[test]
fn a_site_keeps_all_its_endpoints_while_young_pods_replace_old_ones() {
    let mut world = rolling(4, as_site);
    for second in 0..=6 {
        assert_eq!(world.n_ready_endpoints(), 4, "after {second} s");
        assert_eq!(world.n_pods_of("timed:1"), if second < 6 { 4 } else { 0 }, "after {second} s");
        world.pass(1);
    }
}

#[test]
fn a_young_pod_gets_traffic_and_replaces_an_old_one_once_it_listens() {
    for change in ROLLBACK_SETTINGS {
        let mut world = rolling(4, change);
        let service = "services default/web";
        world.edit(service, |service| service["metadata"]["labels"] = json!({PROJECT_LABEL: "shop"}));
        world.listen("timed:1", Some("80/TCP 9100/TCP"));
        world.listen("timed:2", Some("8080/TCP 9100/TCP"));
        world.pass(6);

        for n_old in [3, 2, 1] {
            world.pass(2);
            assert_eq!((world.n_pods_of("timed:1"), world.n_ready_endpoints()), (n_old, 4));
            world.listen("timed:2", Some("9100/TCP"));
            assert_eq!(world.n_pods_of("timed:1"), n_old, "one of two ports is not enough");
            world.listen("timed:2", Some("8080/TCP 9100/TCP"));
        }
        assert_eq!((world.n_pods_of("timed:1"), world.n_ready_endpoints()), (0, 4));
    }
}

#[test]
fn a_kubernetes_service_has_every_ready_pod_as_an_endpoint() {
    let mut world = rolling(4, without_rollback);
    world.listen("timed:1", Some("80/TCP"));
    assert_eq!(world.n_ready_endpoints(), 5);
}

#[test]
fn each_pod_waits_in_turn_if_it_is_slow_to_listen_or_ports_are_not_reported() {
    for change in ROLLBACK_SETTINGS {
        for old_ports in [Some("80/TCP"), None] {
            let mut world = rolling(4, change);
            world.listen("timed:1", old_ports);
            for n_old in [4, 3, 2, 1] {
                assert_eq!(world.n_pods_of("timed:1"), n_old);
                assert!(world.n_ready_endpoints() >= 4);
                world.pass(6);
            }
            assert_eq!(world.summary_of("pods"), "4 × pod of timed:2");
        }
    }
}

#[test]
fn a_stated_wait_applies_to_each_pod() {
    let changes: [fn(&mut Value); 2] = [
        |spec| spec["minReadySeconds"] = json!(7),
        |spec| spec["template"]["metadata"]["annotations"] = json!({MIN_UPTIME: "6"}),
    ];
    for change in changes {
        let mut world = rolling(4, |web| {
            without_rollback(web);
            change(&mut web["spec"]);
        });
        world.pass(10);
        assert_eq!(["timed:1", "timed:2"].map(|image| world.n_pods_of(image)), [3, 2]);
    }
}

#[test]
fn a_pod_that_has_restarted_proves_nothing_for_the_others() {
    let mut world = rolling(4, without_rollback);
    world.crash("timed:2", "Error");
    world.pass(10);
    assert_eq!(["timed:1", "timed:2"].map(|image| world.n_pods_of(image)), [3, 2]);
}

#[test]
fn a_rollback_keeps_the_young_pods_that_have_replaced_old_ones() {
    let mut world = rolling(4, as_site);
    world.pass(7);

    // The old set may create its pods before the failed one has deleted the crashed pod.
    world.bounds("web", 3, 6);
    world.crash("timed:2", "Error");
    assert!(world.progress().contains("Rolled back"), "{}", world.progress());
    world.pass(30);
    assert_eq!(world.summary_of("pods"), "4 × pod of timed:1");
}

#[test]
fn no_second_pod_goes_before_the_first_new_one_has_run_for_a_while() {
    for (fixture, key, during) in [
        ("deployment web 2", WEB, "2 × pod of timed:1\npod of timed:2"),
        ("statefulset web 2", "statefulsets.apps default/web", "pod of timed:1\npod of timed:2"),
        ("daemonset web", "daemonsets.apps default/web", "pod of timed:1\npod of timed:2"),
    ] {
        let mut world = ControllerFixture::read(&format!("node n1 | node n2 | {fixture}"));
        world.release(key, "timed:1");
        assert_eq!(world.summary_of("pods"), "2 × pod of timed:1", "no creation waits");
        let status = world.value(&world.key(key))["status"].take();
        assert!(status["availableReplicas"].as_u64().or(status["numberAvailable"].as_u64()) < Some(1), "{status}");
        world.release(key, "timed:2");
        world.pass(5);
        assert_eq!(world.summary_of("pods"), during, "{fixture}");
        world.pass(7);
        assert_eq!(world.summary_of("pods"), "2 × pod of timed:2", "{fixture}");
    }
}

#[test]
fn a_release_that_crashes_gets_no_traffic_and_stays_rolled_back() {
    let mut world = guarded("2");
    world.bounds("web", 2, 3);
    world.release(WEB, "timed:2");
    let slice = world.view.objects(&ENDPOINT_SLICES, None).next().unwrap().value();
    let ready = slice["endpoints"].as_array().unwrap().iter().map(|it| it["conditions"]["ready"] == true);
    assert_eq!((ready.len(), ready.filter(|is_ready| *is_ready).count()), (3, 2));
    world.crash("timed:2", "Error");
    world.edit(WEB, |web| web["spec"]["replicas"] = json!(3));
    world.pass(12);
    assert_eq!(world.summary_of("pods"), "3 × pod of timed:1");
    let told = world.progress();
    assert!(told.starts_with("ProgressDeadlineExceeded Revision 2 failed: container c exited with code 3"), "{told}");
    assert!(told.ends_with("Rolled back to revision 1."), "{told}");

    world.bounds("web", 3, 4);
    world.release(WEB, "timed:3");
    assert!(!world.progress().contains("Exceeded"));
    world.pass(18);
    assert_eq!(world.summary_of("pods"), "3 × pod of timed:3");
}

#[test]
fn after_the_rollout_only_repeated_crashes_count_while_the_release_is_watched() {
    for (words, wait, reason, code, n_restarts, runs) in [
        ("2", 60, "Error", 3, 3, "timed:1"),
        ("2", 60, "Error", 3, 1, "timed:2"),
        ("2", 60, "Completed", 0, 9, "timed:2"),
        ("2 recreate", 60, "OOMKilled", 137, 3, "timed:1"),
        ("2", 60, "ContainerStatusUnknown", 3, 3, "timed:2"),
        ("2", WATCH_SECONDS, "Error", 3, 3, "timed:2"),
    ] {
        let mut world = guarded(words);
        world.release(WEB, "timed:2");
        world.pass(12);
        assert_eq!(world.summary_of("pods"), "2 × pod of timed:2");
        world.wait(wait.into());
        world.restart("timed:2", reason, code, n_restarts);
        assert!(world.summary_of("pods").contains(runs), "at once");
        world.pass(12);
        assert_eq!(
            world.summary_of("pods"),
            format!("2 × pod of {runs}"),
            "{words} {wait} {reason} {code} {n_restarts}"
        );
    }
}

#[test]
fn crashes_during_a_planned_outage_fail_no_release_but_later_ones_do() {
    for seconds_of_rollout in [0, 12] {
        let mut world = guarded("1");
        world.release(WEB, "timed:2");
        world.pass(seconds_of_rollout);
        world.end_outage_in(60);

        world.crash_three_times("timed:2", 0);
        world.pass(100);
        assert!(!world.progress().contains("Rolled back"), "{seconds_of_rollout} s: {}", world.progress());

        world.crash_three_times("timed:2", 3);
        assert!(world.progress().contains("Rolled back"), "{seconds_of_rollout} s: {}", world.progress());
    }
}

#[test]
fn the_progress_deadline_starts_again_after_a_planned_outage() {
    let mut world = guarded("1");
    world.release(WEB, "broken:1");
    world.end_outage_in(300);

    for (seconds, is_rolled_back) in [(900, false), (60, true)] {
        world.wait(seconds);
        world.run_until_stable();
        assert_eq!(world.progress().contains("Rolled back"), is_rolled_back, "{}", world.progress());
    }
}

#[test]
fn a_node_that_restarts_fails_no_release() {
    let runs_after = |happen: fn(&mut ControllerFixture)| {
        let mut world = guarded("1");
        world.release(WEB, "timed:2");
        world.pass(12);
        happen(&mut world);
        world.summary_of("pods")
    };
    fn killed(restarts: i32) -> Value {
        json!({"name": "c", "restartCount": restarts, "lastState": {"terminated": {"exitCode": 137, "reason": "Error"}}})
    }
    assert_eq!(runs_after(|world| world.report("timed:2", killed(1))), "pod of timed:2");
    assert!(runs_after(|world| (1..=3).for_each(|count| world.report("timed:2", killed(count)))).contains("timed:1"));
    let after_return = runs_after(|world| {
        let now = copepod_api::time::rfc3339(world.now);
        world.edit("nodes n1", |node| node["status"]["conditions"][0]["lastTransitionTime"] = json!(now));
        world.restart("timed:2", "Error", 3, 3);
    });
    assert_eq!(after_return, "pod of timed:2");
}

#[test]
fn what_may_pass_gets_time() {
    let waiting = |reason: &str, message: &str| json!({"name": "c", "state": {"waiting": {"reason": reason, "message": message}}});
    let running = json!({"name": "c", "state": {"running": {"startedAt": "2001-09-09T01:46:46Z"}}});
    for (container, seconds) in [
        (waiting("CreateContainerConfigError", "secret a not found"), 10),
        (waiting("ErrImagePull", "it does not exist"), 10),
        (running, 30),
        (waiting("ErrImagePull", "timed out"), 600),
        (waiting("ErrImagePull", "r.example/pages/access-denied:2: connection refused"), 600),
        (waiting("ContainerCreating", "network interface eth0 not found"), 600),
    ] {
        let mut world = guarded("1");
        world.edit(WEB, |web| web["metadata"]["annotations"][MAX_UNREADY] = json!("30"));
        world.release(WEB, "broken:1");
        world.report("broken:1", container);
        world.wait(seconds - 2);
        world.pass(1);
        assert!(world.summary_of("pods").contains("broken"), "{seconds}");
        world.pass(1);
        assert_eq!(world.summary_of("pods"), "pod of timed:1", "{seconds}");
    }
}

#[test]
fn the_rollback_of_a_site_reports_the_status_of_its_response() {
    let mut world = guarded("1");
    world.edit(WEB, |web| web["metadata"]["annotations"][MAX_UNREADY] = json!("30"));
    world.release(WEB, "broken:1");

    let pod = world.view.objects(&PODS, None).find(|pod| pod.value()["spec"]["containers"][0]["image"] == "broken:1");
    let key = pod.unwrap().key.to_string();
    world.edit(&key, |pod| {
        let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.push(json!({"type": "site.copepod.io/c", "status": "False", "message": "returned status 502"}));
        pod["status"]["conditions"] = conditions.into();
    });
    let state = json!({"running": {"startedAt": copepod_api::time::rfc3339(world.now)}});
    world.report("broken:1", json!({"name": "c", "state": state}));

    world.pass(31);
    assert!(world.progress().contains("was not ready for 30 s (returned status 502)"), "{}", world.progress());
}

#[test]
fn a_volume_without_its_source_fails_the_release_early() {
    let mut world = guarded("1");
    world.release(WEB, "broken:1");
    let pod = world.view.objects(&PODS, None).find(|pod| pod.value()["spec"]["containers"][0]["image"] == "broken:1");
    let key = pod.unwrap().key.to_string();
    world.edit(&key, |pod| {
        let mut conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.push(json!({"type": "volume.copepod.io/v", "status": "False", "reason": "SourceNotFound"}));
        pod["status"]["conditions"] = conditions.into();
    });
    world.report("broken:1", json!({"name": "c", "state": {"waiting": {"reason": "ContainerCreating"}}}));

    world.pass(9);
    assert!(world.summary_of("pods").contains("broken"));
    world.pass(1);
    assert_eq!(world.summary_of("pods"), "pod of timed:1");
}

#[test]
fn the_refusal_of_an_old_set_does_not_fail_the_release_that_corrects_it() {
    let mut world = ControllerFixture::read("node n1 | deployment web 1");
    world.release(WEB, "timed:1");
    let set = world
        .view
        .objects(&copepod_api::Resource::known("apps", "replicasets"), None)
        .find(|set| set.value()["spec"]["replicas"] == 1);
    let set = set.unwrap().key.to_string();
    let conditions = |world: &mut ControllerFixture| {
        world.apply(&world.plan(&super::deployment::CONTROLLER, WEB));
        world.value(&world.key(WEB))["status"]["conditions"].to_string()
    };
    for message in ["no quota", "no seccomp"] {
        let failure = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": message});
        world.edit(&set, |set| set["status"]["conditions"] = json!([failure]));
        assert!(conditions(&mut world).contains(message));
    }
    world.edit(WEB, |web| web["spec"]["template"]["spec"]["containers"][0]["image"] = json!("timed:2"));
    assert!(!conditions(&mut world).contains("ReplicaFailure"));
}

#[test]
fn nothing_goes_back_to_a_revision_that_fails_too() {
    let mut world = guarded("1 recreate");
    world.crash("timed:1", "Error");
    world.release(WEB, "timed:2");
    world.crash("timed:2", "Error");
    assert_eq!(world.summary_of("pods"), "pod of timed:2");
}

#[test]
fn the_good_template_ends_a_rollback_and_the_bad_one_is_then_tried_again() {
    let mut world = guarded("1");
    world.edit(WEB, |web| web["spec"]["revisionHistoryLimit"] = json!(10));
    world.release(WEB, "timed:2");
    world.crash("timed:2", "Error");
    world.release(WEB, "timed:1");
    assert!(world.progress().starts_with("NewReplicaSetAvailable"));
    world.release(WEB, "timed:2");
    world.pass(6);
    assert_eq!(world.summary_of("pods"), "pod of timed:2");
}
