//! Rebalancing of clusters in memory. `drains/tests/cluster.rs` explains the texts that describe them.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    ClusterLevel, Key, Patch, Plan, Request, RequestAction, StatusResult, Timestamp, User,
    drain::{DrainRequest, DrainState},
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{ConfigMap, Node, Pod},
    },
    node::restriction::{NODE_SERVICE_USER, SEEN_AT_ANNOTATION},
    rebalancing::{MOVE_ANNOTATION, REBALANCE_ANNOTATION},
    reboots::{RebootRequest, RollingReboot},
    resource::{DEPLOYMENTS, PODS},
    time::{self, SignedDuration},
};
use copepod_controllers::nodes::reboot;
use copepod_registry::{TxnEnv, transact};
use copepod_scheduler::MeasuredMemory;
use serde_json::{Value, json};

use super::{Rebalancer, is_paused, wakes};
use crate::{
    drains::tests::{cluster::Cluster, workloads::create},
    tests::roll,
};

const MINUTE: i64 = 60;
const HOUR: i64 = 3600;
const GIB: u64 = 1 << 30;

/// More moves than any of these clusters has use for.
const MOVES_MAX: usize = 30;

struct Scene {
    cluster: Cluster,
    measured_memory: MeasuredMemory,
}

#[test]
fn replicas_are_separated_in_the_sixth_minute_after_a_node_returns() {
    let mut scene = Scene::of("node n1 | deployment web 2 budget=2 | deployment api 2 tmpfs | node n2", 1);
    scene.set_ready("n2", "Unknown");
    assert_eq!(scene.run(HOUR), 0);
    assert!(!scene.will_separate("web"));

    scene.set_ready("n2", "True");
    let returned = scene.cluster.now;
    scene.cluster.wait(0);
    assert!(scene.will_separate("web") && scene.will_separate("api"));
    assert_eq!(scene.run(5 * MINUTE - 2), 0);
    assert_eq!(scene.run(MINUTE), 2);

    assert!(scene.cluster.now.duration_since(returned).as_secs() < 6 * MINUTE);
    for name in ["web", "api"] {
        assert_eq!(scene.nodes_of(name).len(), 2);
        assert_eq!(scene.cluster.seen[name].fewest_ready, 2);
    }
    assert!(scene.plan().is_nothing());
}

#[test]
fn pods_stay_if_a_move_would_do_harm_or_gain_nothing() {
    for workload in [
        "deployment web 1",
        "deployment web 2 recreate",
        "deployment web 2 surge=0",
        "deployment web 2 scratch",
        "deployment web 2 nfs",
        "deployment web 2 local=n1",
        "deployment web 2 pinned=n1",
        "deployment web 2 host-network",
        "deployment web 2 host-path=/srv",
        "deployment web 2 quota=2",
        "deployment web 2 budget=3",
        "deployment web 2 cpu=1200",
        "deployment web 2 cpu=1500",
        "statefulset web 2",
        "job web 1",
    ] {
        let mut scene = Scene::of(&format!("node n1 | {workload} | node n2 cpu=1000"), 1);
        assert!(!scene.will_separate("web"), "{workload}");
        assert_eq!(scene.run(HOUR), 0, "{workload}");
    }
}

#[test]
fn a_single_replica_leaves_the_server_of_two_machines() {
    for (text, places) in [
        ("deployment web 1 | node n2", "n2"),
        ("deployment web 2 | node n2", "n1 n2"),
        ("deployment web 1 | node n2 | node n3", "n1"),
        ("deployment web 1 local=n1 | node n2", "n1"),
        ("deployment web 1 pinned=n1 | node n2", "n1"),
        ("deployment web 1 recreate | node n2", "n1"),
    ] {
        let mut scene = Scene::with_server_on_n1(text);
        scene.raise_level(None);

        assert_eq!(scene.run(HOUR), usize::from(places != "n1"), "{text}");
        assert_eq!(scene.cluster.places("web"), places, "{text}");
        assert!(scene.cluster.seen["web"].fewest_ready >= 1, "{text}");
    }
}

#[test]
fn a_single_replica_stays_if_the_other_machine_is_short_of_memory() {
    let mut scene = Scene::with_server_on_n1("deployment a 1 | node n2 | deployment b 1 pinned=n2");
    scene.raise_level(None);
    scene.measure([2 * GIB, 5 * GIB]);

    assert_eq!(scene.run(HOUR), 0);
}

#[test]
fn an_upgrade_moves_no_single_replica_but_one_returns_after_a_drain() {
    let mut scene = Scene::with_server_on_n1("deployment old 1 | node n2 | deployment web 1");
    assert_eq!(scene.run(HOUR), 0);
    scene.raise_level(Some(scene.cluster.now));
    assert_eq!(scene.run(HOUR), 0);
    assert_eq!([scene.cluster.places("old"), scene.cluster.places("web")], ["n1", "n2"]);

    scene.cluster.start_drain("n2", &DrainRequest::default());
    assert_eq!(scene.cluster.finish_drain()["n2"].state, DrainState::Drained);
    scene.cluster.patch_node("n2", json!({"spec": {"unschedulable": null}}));

    assert_eq!(scene.run(HOUR), 1);
    assert_eq!([scene.cluster.places("old"), scene.cluster.places("web")], ["n1", "n2"]);
}

#[test]
fn exemptions_and_preferences_are_respected() {
    let exempt = json!({"metadata": {"annotations": {REBALANCE_ANNOTATION: "false"}}});
    let on_n1 = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]}]});
    let preference = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": on_n1}]});

    for (patch, n_moves) in [
        (json!({"spec": {"template": {"metadata": {"annotations": {"other": "false"}}}}}), 1),
        (json!({"spec": {"template": exempt}}), 0),
        (exempt.clone(), 0),
        (json!({"spec": {"paused": true}}), 0),
        (json!({"spec": {"template": {"spec": {"affinity": {"nodeAffinity": preference}}}}}), 0),
    ] {
        let mut scene = Scene::of("node n1 | deployment web 2", 1);
        scene.patch_deployment("web", patch.clone());
        scene.cluster.wait(5 * MINUTE);
        scene.cluster.add("node n2");
        assert_eq!(scene.run(HOUR), n_moves, "{patch}");
    }
}

#[test]
fn a_failed_replacement_is_withdrawn_and_the_workload_is_left_alone_for_a_day() {
    let mut scene = Scene::of("node n1 | deployment web 2 | node n2", 1);
    scene.cluster.broken_nodes.insert("n2".to_owned());
    let pods = scene.pod_keys("web");

    assert_eq!(scene.run(23 * HOUR), 1);
    assert_eq!(scene.pod_keys("web"), pods);

    scene.cluster.broken_nodes.clear();
    assert_eq!(scene.run(2 * HOUR), 1);
    assert_eq!(scene.cluster.places("web"), "n1 n2");
}

#[test]
fn a_drain_takes_over_or_cancels_a_move() {
    for (node, places) in [("n1", "n2 n2"), ("n2", "n1 n1")] {
        let mut scene = Scene::during_move();
        scene.cluster.start_drain(node, &DrainRequest::default());
        assert_eq!(scene.cluster.finish_drain()[node].state, DrainState::Drained);

        assert_eq!(scene.run(HOUR), 0);
        assert_eq!(scene.cluster.places("web"), places);
        assert!(scene.cluster.seen["web"].fewest_ready >= 2);
    }
}

#[test]
fn a_move_whose_target_fails_is_repeated_after_the_target_returns() {
    let mut scene = Scene::during_move();
    scene.set_ready("n2", "Unknown");
    scene.cluster.wait(2);
    assert!(!is_paused(&scene.cluster.view));

    scene.set_ready("n2", "True");
    assert_eq!(scene.run(HOUR), 1);
    assert_eq!(scene.nodes_of("web").len(), 2);
}

#[test]
fn nothing_moves_during_a_rollout_a_drain_or_an_upgrade() {
    let interruptions: [fn(&mut Scene); 3] = [
        |scene| {
            scene.patch_deployment("web", json!({"spec": {"template": {"metadata": {"labels": {"version": "2"}}}}}));
        },
        |scene| scene.cluster.start_drain("n3", &DrainRequest::default()),
        Scene::start_upgrade,
    ];

    for interrupt in interruptions {
        let mut scene = Scene::of("node n1 | deployment web 2 | node n2 | node n3", 1);
        scene.cluster.wait(HOUR);
        assert!(!scene.plan().requests.is_empty());

        interrupt(&mut scene);
        assert!(scene.plan().requests.is_empty());
    }
}

#[test]
fn a_reboot_pauses_rebalancing_until_it_stops() {
    let mut scene = Scene::of("node n1 | deployment web 2 | node n2", 1);
    let mut state = RollingReboot::new(RebootRequest::default(), Vec::new(), scene.cluster.now);
    let start = reboot::store(&scene.cluster.view, &state).unwrap();
    scene.cluster.submit(&[start]);
    assert_eq!(scene.run(HOUR), 0);

    state.stop("a machine has not returned");
    let stop = reboot::store(&scene.cluster.view, &state).unwrap();
    assert!(scene.is_woken_by(stop.clone()).unwrap());
    scene.cluster.submit(&[stop]);
    assert_eq!(scene.run(HOUR), 1);
}

#[test]
fn an_idle_cluster_causes_no_decisions() {
    let mut scene = Scene::of("node n1 | node n2 | deployment web 2", 1);
    assert_eq!(scene.run(HOUR), 0);
    assert!(scene.plan().is_nothing());

    let now = time::rfc3339(scene.cluster.now);
    for (status, is_woken) in [("True", false), ("False", true)] {
        let ready = json!({"type": "Ready", "status": status, "lastHeartbeatTime": now});
        let action = RequestAction::Patch { patch: Patch::Merge(json!({"status": {"conditions": [ready]}})) };
        let report = Request::of::<Node>(&User::system("admin"), "", "n1", "status", action);
        assert_eq!(scene.is_woken_by(report).unwrap(), is_woken);
    }

    for (version, kind) in [("coordination.k8s.io/v1", "Lease"), ("v1", "ConfigMap")] {
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "lock", "namespace": "web"}});
        assert!(!scene.is_woken_by(create(object)).unwrap(), "{kind}");
    }
}

#[test]
fn a_user_can_neither_record_nor_change_a_move() {
    let scene = Scene::during_move();
    for pod in scene.pod_keys("web") {
        for (annotation, is_allowed) in [(MOVE_ANNOTATION, false), ("other", true)] {
            let patch = json!({"metadata": {"annotations": {annotation: "{}"}}});
            let request = Request::merge::<Pod>(&User::system("admin"), "web", pod.name(), patch);
            assert_eq!(scene.is_woken_by(request).is_ok(), is_allowed, "{annotation}");
        }
    }
}

#[test]
fn a_rollout_that_never_ends_pauses_its_namespace_for_an_hour() {
    let mut scene = Scene::of("node n1 | deployment web 2", 1);
    let labels = json!({"app": "stuck"});
    let pod = json!({"automountServiceAccountToken": false, "containers": [{"name": "app", "image": "app:1"}]});
    scene.cluster.submit(&[create(json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "stuck", "namespace": "web"},
        "spec": {
            "progressDeadlineSeconds": 1000 * HOUR,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }))]);
    scene.cluster.wait(5 * MINUTE);

    let patch = json!({"spec": {"template": {"spec": {"nodeSelector": {"absent": "true"}}}}});
    scene.cluster.submit(&[Request::merge::<Deployment>(&User::system("admin"), "web", "stuck", patch)]);
    scene.cluster.add("node n2");

    assert_eq!(scene.run(50 * MINUTE), 0);
    assert_eq!(scene.run(20 * MINUTE), 1);
}

#[test]
fn a_tag_that_is_always_pulled_moves_only_with_a_digest() {
    for (image, n_moves) in [("app:latest".to_owned(), 0), (format!("app:latest@sha256:{}", "a".repeat(64)), 1)] {
        let mut scene = Scene::of("node n1 | deployment web 2", 1);
        let container = json!({"name": "app", "image": image, "imagePullPolicy": "Always"});
        scene.patch_deployment("web", json!({"spec": {"template": {"spec": {"containers": [container]}}}}));
        scene.cluster.wait(5 * MINUTE);

        scene.cluster.add("node n2");
        assert_eq!(scene.run(HOUR), n_moves, "{image}");
    }
}

#[test]
fn a_move_fails_if_the_target_has_another_image_under_the_tag() {
    for (on_target, places) in [("app@sha256:1", "n1 n2"), ("app@sha256:2", "n1 n1")] {
        let mut scene = Scene::during_move();
        let mut reports = Vec::new();
        for pod in scene.cluster.pods("web") {
            let id = if pod.node.as_deref() == Some("n2") { on_target } else { "app@sha256:1" };
            let status = json!({"name": "app", "image": "app:1", "imageID": id, "ready": true, "restartCount": 0});
            let patch = Patch::Merge(json!({"status": {"containerStatuses": [status]}}));
            let action = RequestAction::Patch { patch };
            reports.push(Request::of::<Pod>(&User::system("admin"), "web", pod.key.name(), "status", action));
        }

        scene.cluster.submit(&reports);
        scene.cluster.wait(5 * MINUTE);
        assert_eq!(scene.cluster.places("web"), places);
    }
}

#[test]
fn a_node_that_is_short_of_memory_causes_no_move() {
    // Each node has 8 GiB.
    let mut scene = Scene::of("node n1 | deployment a 1 | deployment b 1 | deployment c 1 | node n2", 1);
    scene.measure([3 * GIB, 2 * GIB, 2 * GIB]);

    assert_eq!(scene.run(HOUR), 0);
}

#[test]
fn replicas_are_separated_only_if_the_target_has_the_memory() {
    for (gibs_on_target, n_moves) in [(4, 1), (5, 0)] {
        let mut scene = Scene::of("node n1 | deployment a 2 | node n2 | deployment b 1 pinned=n2", 1);
        scene.measure([2 * GIB, gibs_on_target * GIB]);

        assert_eq!(scene.run(HOUR), n_moves, "{gibs_on_target} GiB");
    }
}

#[test]
fn seeded_clusters_come_to_rest_without_losing_availability() {
    let n_moves: usize = (0..40).map(check_seed).sum();
    assert!(n_moves > 10, "only {n_moves} moves were made");
}

#[test]
#[ignore = "long: 200 more clusters"]
fn many_seeded_clusters_come_to_rest_without_losing_availability() {
    let n_moves: usize = (40..240).map(check_seed).sum();
    assert!(n_moves > 50, "only {n_moves} moves were made");
}

/// Fills one node, lets a second one flap, and then lets the cluster recover. Returns the number of moves.
fn check_seed(seed: u64) -> usize {
    const MOVABLE: [&str; 5] = ["", "tmpfs", "budget=1", "min-ready=10", "cpu=200"];
    const FIXED: [&str; 2] = ["recreate", "scratch"];

    let mut dice = seed;
    let mut below = |limit: usize| (roll(&mut dice) >> 20) as usize % limit;

    let words = [&MOVABLE[..], &FIXED[..]].concat();
    let workloads = ["a", "b"].map(|name| (name, 1 + below(3), words[below(words.len())]));
    let items = workloads.map(|(name, replicas, word)| format!("deployment {name} {replicas} {word}")).join(" | ");
    let mut scene = Scene::of(&format!("node n1 | {items} | node n2"), seed);
    scene.cluster.steps_per_leader = 400;

    let is_measured = below(3) == 0;
    if is_measured {
        scene.measure(workloads.map(|_| (1 + below(4)) as u64 * GIB));
    }

    for _ in 0..3 {
        for ready in ["Unknown", "True"] {
            scene.set_ready("n2", ready);
            assert_eq!(scene.run(100 + below(195) as i64), 0, "seed {seed}: a move to a flapping node");
        }
    }

    let n_nodes = 2 + below(2);
    if n_nodes == 3 {
        scene.cluster.add("node n3");
    }
    let n_moves = scene.run(20 * MINUTE);

    for (name, replicas, word) in workloads {
        assert_eq!(scene.cluster.seen[name].fewest_ready, replicas, "seed {seed}: {items}");
        assert_eq!(scene.cluster.pods(name).count(), replicas, "seed {seed}: {items}");
        if FIXED.contains(&word) {
            assert_eq!(scene.nodes_of(name), BTreeSet::from(["n1"]), "seed {seed}: {items}");
        } else if !is_measured {
            assert_eq!(scene.nodes_of(name).len(), replicas.min(n_nodes), "seed {seed}: {items}");
        }
    }
    assert!(scene.plan().is_nothing(), "seed {seed}: work or a timer in a calm cluster");
    n_moves
}

impl Scene {
    fn of(text: &str, seed: u64) -> Scene {
        let mut cluster = Cluster::of(text, seed);
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": ClusterLevel::NAMESPACE}});
        cluster.submit(&[create(namespace), ClusterLevel::OLDEST.create()]);

        for (name, seen) in &mut cluster.seen {
            seen.fewest_ready = cluster.view.count_in(&PODS, Some(name.as_str()));
        }
        Scene { cluster, measured_memory: MeasuredMemory::default() }
    }

    fn with_server_on_n1(text: &str) -> Scene {
        let mut scene = Scene::of("node n1", 1);
        let seen_at = json!({"metadata": {"annotations": {SEEN_AT_ANNOTATION: "192.0.2.1"}}});
        scene.cluster.submit(&[Request::merge::<Node>(&User::system(NODE_SERVICE_USER), "", "n1", seen_at)]);
        scene.cluster.submit(&[create(json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"namespace": "default", "name": "kubernetes"},
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["192.0.2.1"]}],
        }))]);

        scene.cluster.add(text);
        for (name, seen) in &mut scene.cluster.seen {
            seen.fewest_ready = scene.cluster.view.count_in(&PODS, Some(name.as_str()));
        }
        scene
    }

    /// Without a time, the cluster is like one that was created at the newest level.
    fn raise_level(&mut self, at: Option<Timestamp>) {
        let data = json!({ClusterLevel::KEY: ClusterLevel::NEWEST.to_string(), ClusterLevel::RAISED_AT_KEY: at});
        let (user, patch) = (User::system(ClusterLevel::WRITER), json!({"data": data}));
        let request = Request::merge::<ConfigMap>(&user, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP, patch);
        self.cluster.submit(&[request]);
    }

    /// Returns a cluster in which a replacement is starting on `n2`.
    fn during_move() -> Scene {
        let mut scene = Scene::of("node n1 | deployment web 2 min-ready=30 | node n2", 1);
        scene.cluster.wait(HOUR);

        let plan = scene.plan();
        scene.cluster.submit(&plan.requests);
        scene.cluster.wait(0);
        assert_eq!(scene.cluster.places("web"), "n1 n1 n2");
        assert!(scene.plan().is_nothing() && scene.will_separate("web"));
        scene
    }

    fn rebalancer(&self) -> Rebalancer<'_> {
        Rebalancer {
            view: &self.cluster.view,
            measured_memory: &self.measured_memory,
            delay: Duration::from_secs(300),
            now: self.cluster.now,
        }
    }

    fn plan(&self) -> Plan {
        let mut seed = u64::MAX - self.cluster.view.revision().0;
        self.rebalancer().plan(&mut || roll(&mut seed), &|| true)
    }

    fn will_separate(&self, name: &str) -> bool {
        self.rebalancer().will_separate(&Key::new(DEPLOYMENTS, name, name), &|| true)
    }

    /// Returns whether a write would cause another decision. The write is not stored.
    fn is_woken_by(&self, request: Request) -> StatusResult<bool> {
        let mut seed = u64::MAX;
        let now = self.cluster.now;
        let done = transact(&self.cluster.view, &[request], &mut TxnEnv { now, dice: &mut || roll(&mut seed) })?;

        assert!(!done.events.is_empty());
        Ok(done.events.iter().any(wakes))
    }

    /// Lets time pass, and decides only after each move and when a plan asks for it. Returns the number of moves.
    fn run(&mut self, seconds: i64) -> usize {
        let end = self.cluster.now + SignedDuration::from_secs(seconds);
        let mut n_moves = 0;

        while self.cluster.now < end {
            self.cluster.wait(0);
            let plan = self.plan();
            if plan.requests.is_empty() {
                let next = plan.requeue_at.unwrap_or(Timestamp::MAX).min(end);
                self.cluster.wait(next.duration_since(self.cluster.now).as_secs().max(1));
                continue;
            }

            n_moves += 1;
            assert!(n_moves <= MOVES_MAX, "rebalancing does not end");
            self.cluster.submit(&plan.requests);
            self.cluster.run_until(|cluster| !is_paused(&cluster.view));
        }
        n_moves
    }

    /// Sets the bytes that one pod of each Deployment uses, in the order of their names.
    fn measure(&mut self, bytes: impl IntoIterator<Item = u64>) {
        let uids = self.cluster.view.objects(&DEPLOYMENTS, None).map(|deployment| deployment.meta.uid.clone());
        self.measured_memory = uids.zip(bytes).collect();
        self.cluster.set_measured_memory(self.measured_memory.clone());
    }

    fn set_ready(&mut self, node: &str, status: &str) {
        let ready = json!({"type": "Ready", "status": status, "lastTransitionTime": time::rfc3339(self.cluster.now)});
        let action = RequestAction::Patch { patch: Patch::Merge(json!({"status": {"conditions": [ready]}})) };
        self.cluster.submit(&[Request::of::<Node>(&User::system("admin"), "", node, "status", action)]);
    }

    fn patch_deployment(&mut self, name: &str, patch: Value) {
        self.cluster.submit(&[Request::merge::<Deployment>(&User::system("admin"), name, name, patch)]);
    }

    fn start_upgrade(&mut self) {
        let rollout = json!({
            "id": 1, "binaries": [], "isRollback": false, "timeoutSeconds": 60, "phase": "Running", "batch": [],
            "since": time::rfc3339(self.cluster.now), "message": "",
        });
        let patch = json!({"data": {"state": json!({"rollout": rollout, "isHeld": false}).to_string()}});

        let user = User::system(ClusterLevel::WRITER);
        let request = Request::merge::<ConfigMap>(&user, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP, patch);
        self.cluster.submit(&[request]);
    }

    /// Returns the nodes on which the workload serves.
    fn nodes_of<'a>(&'a self, workload: &'a str) -> BTreeSet<&'a str> {
        let serving = self.cluster.pods(workload).filter(|pod| pod.facts().is_ready && !pod.meta.is_terminating());
        serving.filter_map(|pod| pod.node.as_deref()).collect()
    }

    fn pod_keys(&self, workload: &str) -> Vec<Key> {
        self.cluster.pods(workload).map(|pod| pod.key.clone()).collect()
    }
}
