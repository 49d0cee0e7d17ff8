//! Clusters in a line, bindings in a line.
//!
//! `node n1 cpu=2 zone=a cordoned taint=k:NoSchedule | pods web 3 cpu=500m | pods db 1 on=n1`: `pods` has a name and a
//! number of replicas.

mod devices;
mod heaps;
mod preemption;
mod preferences;
mod pressure;
mod quorum;
mod volumes;
mod weights;
mod work;

use std::collections::BTreeMap;

use copepod_api::{EncodedObject, Key, Op, Patch, Plan, Precondition, RequestAction, Timestamp, Txn, resource};
use copepod_store::{View, WatchEvent};
use insta::assert_snapshot;
use serde_json::{Value, json};

use crate::Scheduler;

struct World {
    view: View,
    scheduler: Scheduler,
    events: Vec<WatchEvent>,
}

impl World {
    fn read(fixture: &str) -> World {
        let mut world = World { view: View::default(), scheduler: Scheduler::new(), events: Vec::new() };
        world.add(fixture);
        world
    }

    fn add(&mut self, fixture: &str) {
        for line in fixture.split('|') {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[0] {
                "node" => self.node(&words),
                "pods" => self.pods(&words),
                other => panic!("a fixture has no {other}"),
            }
        }
    }

    fn node(&mut self, words: &[&str]) {
        let mut labels = json!({"kubernetes.io/hostname": words[1]});
        let mut allocatable = json!({"cpu": "4", "memory": "8Gi", "pods": "110"});
        let mut spec = json!({});
        let mut ready = "True";
        let mut images = json!([]);
        for word in &words[2..] {
            match word.split_once('=') {
                Some(("zone", zone)) => labels["topology.kubernetes.io/zone"] = json!(zone),
                Some(("image", image)) => images = json!([{"names": [image]}]),
                Some(("taint", taint)) => {
                    let (key, effect) = taint.split_once(':').unwrap();
                    spec["taints"] = json!([{"key": key, "effect": effect}]);
                }
                Some((name @ ("cpu" | "memory" | "pods" | "gpu"), amount)) => allocatable[name] = json!(amount),
                Some((label, value)) => labels[label] = json!(value),
                None if *word == "cordoned" => spec["unschedulable"] = json!(true),
                None if *word == "silent" => ready = "Unknown",
                None => panic!("a node has no {word}"),
            }
        }
        let object = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": words[1], "labels": labels}, "spec": spec,
            "status": {
                "allocatable": allocatable, "images": images, "conditions": [{"type": "Ready", "status": ready}],
            },
        });
        self.put(Key::new(resource::NODES, "", words[1]), &object);
    }

    fn pods(&mut self, words: &[&str]) {
        for n in 0..words[2].parse::<usize>().unwrap() {
            let name = format!("{}-{n}", words[1]);
            let mut object = json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {
                    "name": name, "namespace": "default", "uid": name, "labels": {"app": words[1]},
                    "ownerReferences": [{"uid": format!("set-{}", words[1]), "controller": true}],
                },
                "spec": {"containers": [{"name": "c", "resources": {"requests": {}}}]},
            });
            let mut object_labels = object["metadata"]["labels"].clone();
            let spec = &mut object["spec"];
            let same =
                json!({"labelSelector": {"matchLabels": {"app": words[1]}}, "topologyKey": "kubernetes.io/hostname"});
            for word in &words[3..] {
                match word.split_once('=') {
                    Some(("on", node)) => spec["nodeName"] = json!(node),
                    Some((name @ ("cpu" | "memory" | "gpu"), amount)) => {
                        spec["containers"][0]["resources"]["requests"][name] = json!(amount);
                    }
                    Some(("port", port)) => {
                        let port: i32 = port.parse().unwrap();
                        spec["containers"][0]["ports"] = json!([{"containerPort": port, "hostPort": port}]);
                    }
                    Some(("tolerates", key)) => spec["tolerations"] = json!([{"key": key, "operator": "Exists"}]),
                    Some(("near", app)) => {
                        let mut term = same.clone();
                        term["labelSelector"]["matchLabels"]["app"] = json!(app);
                        spec["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                            json!([term]);
                    }
                    // `bare` has no selector.
                    Some((rule @ ("skew" | "wish" | "bare"), key)) => {
                        let what = if rule == "wish" { "ScheduleAnyway" } else { "DoNotSchedule" };
                        let mut constraint = json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": what});
                        if rule != "bare" {
                            constraint["labelSelector"] = same["labelSelector"].clone();
                        }
                        match spec["topologySpreadConstraints"].as_array_mut() {
                            Some(constraints) => constraints.push(constraint),
                            None => spec["topologySpreadConstraints"] = json!([constraint]),
                        }
                    }
                    Some(("claim", claim)) => {
                        let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": claim}});
                        spec["volumes"] = json!([volume]);
                    }
                    Some(("ephemeral", volume)) => {
                        let template = json!({"volumeClaimTemplate": {"spec": {}}});
                        spec["volumes"] = json!([{"name": volume, "ephemeral": template}]);
                    }
                    Some(("device", claim)) => {
                        spec["resourceClaims"] = json!([{"name": "d", "resourceClaimName": claim}]);
                    }
                    Some(("priority", priority)) => spec["priority"] = json!(priority.parse::<i32>().unwrap()),
                    Some(("app", app)) => object_labels = json!({"app": app}),
                    Some(("rather", term)) => {
                        let (app, key) = term.split_once(':').unwrap();
                        let term = json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key});
                        spec["affinity"]["podAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
                            json!([{"weight": 50, "podAffinityTerm": term}]);
                    }
                    Some(("image", image)) => spec["containers"][0]["image"] = json!(image),
                    Some((rule @ ("likes" | "avoids" | "prefers"), term)) => add_preference(spec, rule, term),
                    Some(("named", node)) => {
                        let term =
                            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
                        spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                            json!({"nodeSelectorTerms": [term]});
                    }
                    Some(("wants", expression)) => {
                        let (key, rest) = expression.split_once(':').unwrap();
                        let (operator, value) = rest.split_once(':').unwrap();
                        spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] = json!({
                            "nodeSelectorTerms": [{"matchExpressions": [
                                {"key": key, "operator": operator, "values": value.split(',').collect::<Vec<_>>()}
                            ]}],
                        });
                    }
                    Some((label, value)) => spec["nodeSelector"] = json!({label: value}),
                    None if *word == "apart" => {
                        spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                            json!([same]);
                    }
                    None if *word == "polite" => spec["preemptionPolicy"] = json!("Never"),
                    None if *word == "gated" => spec["schedulingGates"] = json!([{"name": "g"}]),
                    None => panic!("a pod has no {word}"),
                }
            }
            object["metadata"]["labels"] = object_labels;
            self.put(Key::new(resource::PODS, "default", name), &object);
        }
    }

    fn put(&mut self, key: Key, object: &Value) {
        self.commit(Op::Put { key, body: EncodedObject::encode(object), expect: Precondition::Any });
    }

    fn change(&mut self, key: Key, change: impl FnOnce(&mut Value)) {
        let mut object = self.view.object(&key).unwrap().value().clone();
        change(&mut object);
        self.put(key, &object);
    }

    /// Schedules, and returns how many pods each node gets, in the order of their names.
    fn spread(&mut self) -> Vec<usize> {
        let before = self.view.clone();
        self.schedule();

        let nodes = before.objects(&resource::NODES, None).map(|node| node.key.name());
        nodes.map(|node| self.view.pods_on(node).count() - before.pods_on(node).count()).collect()
    }

    fn delete(&mut self, pod: &str) {
        self.commit(Op::Delete { key: Key::new(resource::PODS, "default", pod), expect: Precondition::Present });
    }

    fn commit(&mut self, op: Op) {
        let (view, events) = self.view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap();
        self.view = view;
        self.events.extend(events);
    }

    fn plans(&mut self) -> Vec<Plan> {
        let events = std::mem::take(&mut self.events);
        self.scheduler.schedule(&self.view, &events, Timestamp::UNIX_EPOCH)
    }

    /// Schedules, carries the plans out and prints what happened: nodes with their pods, and pods that wait.
    fn schedule(&mut self) -> String {
        let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut waiting: Vec<String> = Vec::new();
        for request in self.plans().into_iter().flat_map(|plan| plan.requests) {
            let key = request.target.key();
            let mut pod = self.view.object(&key).unwrap().value().clone();
            match request.action {
                RequestAction::Create { object } => {
                    let node = object["target"]["name"].as_str().unwrap().to_owned();
                    pod["spec"]["nodeName"] = json!(node);
                    self.put(key.clone(), &pod);
                    nodes.entry(node).or_default().push(key.name().to_owned());
                }
                RequestAction::Patch { patch: Patch::Merge(patch) } if &*request.target.subresource == "status" => {
                    assert!(patch["spec"].is_null(), "a cycle holds no copies of pods");
                    pod["status"] = copepod_api::patch::merge(pod["status"].take(), &patch["status"]);
                    let condition = &pod["status"]["conditions"][0];
                    let nominated = pod["status"]["nominatedNodeName"].as_str();
                    let message = condition["message"].as_str().unwrap();
                    waiting.push(match nominated {
                        Some(node) => format!("{} is to get room on {node}", key.name()),
                        None => format!("{}: {message}", key.name()),
                    });
                    self.put(key, &pod);
                }
                RequestAction::Patch { patch: Patch::Merge(patch) } => {
                    // A claim gets its node, and a volume its claim.
                    if !patch["metadata"]["annotations"].is_null() {
                        pod["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
                    }
                    if !patch["spec"]["claimRef"].is_null() {
                        pod["spec"]["claimRef"] = patch["spec"]["claimRef"].clone();
                    }
                    self.put(key, &pod);
                }
                RequestAction::Delete { options } => {
                    assert_eq!(options.disruption.unwrap().reason, "PreemptionByScheduler");
                    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
                    waiting.push(format!("{} leaves", key.name()));
                    self.put(key, &pod);
                }
                other => panic!("the scheduler does not {other:?}"),
            }
        }
        let mut lines: Vec<String> = nodes.iter().map(|(node, pods)| format!("{node}: {}", pods.join(" "))).collect();
        lines.extend(waiting);
        lines.join("\n")
    }
}

/// Adds a preferred term. `likes=APP:WEIGHT` and `avoids=APP:WEIGHT` are about the pods on a node, and
/// `prefers=DISK:WEIGHT` is about its label `disk`.
fn add_preference(spec: &mut Value, rule: &str, term: &str) {
    let (value, weight) = term.split_once(':').unwrap();
    let pods = json!({"labelSelector": {"matchLabels": {"app": value}}, "topologyKey": "kubernetes.io/hostname"});
    let nodes = json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": [value]}]});

    let (affinity, mut term) = match rule {
        "likes" => ("podAffinity", json!({"podAffinityTerm": pods})),
        "avoids" => ("podAntiAffinity", json!({"podAffinityTerm": pods})),
        _ => ("nodeAffinity", json!({"preference": nodes})),
    };
    term["weight"] = json!(weight.parse::<i32>().unwrap());

    let terms = &mut spec["affinity"][affinity]["preferredDuringSchedulingIgnoredDuringExecution"];
    match terms.as_array_mut() {
        Some(terms) => terms.push(term),
        None => *terms = json!([term]),
    }
}

fn schedule(fixture: &str) -> String {
    World::read(fixture).schedule()
}

#[test]
fn replicas_lie_apart() {
    assert_snapshot!(schedule("node n1 | node n2 | node n3 | pods web 6"), @r"
        n1: web-0 web-3
        n2: web-1 web-4
        n3: web-2 web-5
    ");
}

#[test]
fn replicas_lie_over_zones_first() {
    assert_snapshot!(schedule("node n1 zone=a | node n2 zone=a | node n3 zone=a | node n4 zone=b | pods web 4"), @r"
        n1: web-0
        n2: web-2
        n3: web-3
        n4: web-1
    ");
}

#[test]
fn a_demand_to_spread_holds_beside_a_wish_that_no_node_can_grant() {
    let nodes = "node n1 | node n2 cpu=100m";
    let rules = "skew=kubernetes.io/hostname wish=topology.kubernetes.io/zone";
    let told = schedule(&format!("{nodes} | pods web 2 cpu=1 {rules}"));
    assert!(
        told.starts_with("n1: web-0\nweb-1: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match"),
        "{told}"
    );
}

#[test]
fn a_rule_without_a_selector_counts_nobody() {
    let told = schedule("node n1 | node n2 cpu=100m | pods web 3 cpu=1 bare=kubernetes.io/hostname");
    assert_eq!(told, "n1: web-0 web-1 web-2");
}

#[test]
fn a_full_node_takes_nobody() {
    assert_snapshot!(schedule("node n1 cpu=1 | node n2 cpu=2 | pods web 4 cpu=700m"), @r"
        n1: web-1
        n2: web-0 web-2
        web-3: 0/2 nodes are available: 2 Insufficient cpu. Nearest is n1: needs 700m cpu, 300m free of 1.
    ");
}

#[test]
fn every_refusal_has_a_reason() {
    assert_snapshot!(
        schedule("node n1 cordoned | node n2 taint=gpu:NoSchedule | node n3 disk=hdd | node n4 disk=ssd cpu=1 | node n5 silent \
                  | pods web 1 cpu=2 disk=ssd"),
        @"web-0: 0/5 nodes are available: 1 Insufficient cpu, 1 node(s) were unschedulable, 3 node(s) didn't match Pod's node affinity/selector. Nearest is n4: needs 2 cpu, 1 free of 1.");
}

#[test]
fn tolerated_taints_do_not_matter() {
    assert_snapshot!(schedule("node n1 taint=gpu:NoSchedule | pods web 1 tolerates=gpu"), @"n1: web-0");
}

#[test]
fn a_soft_taint_is_a_last_resort() {
    assert_snapshot!(schedule("node n1 taint=old:PreferNoSchedule | node n2 cpu=1 | pods web 2 cpu=800m"), @r"
        n1: web-1
        n2: web-0
    ");
}

#[test]
fn node_affinity_has_operators() {
    assert_snapshot!(
        schedule("node n1 cores=4 | node n2 cores=16 | node n3 | pods a 1 wants=cores:Gt:8 | pods b 1 wants=cores:DoesNotExist: \
                  | pods c 1 wants=cores:In:2,4"),
        @r"
        n1: c-0
        n2: a-0
        n3: b-0
    ");
}

#[test]
fn pods_that_keep_apart_do() {
    assert_snapshot!(schedule("node n1 | node n2 | pods web 3 apart"), @r"
        n1: web-0
        n2: web-1
        web-2: 0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.
    ");
}

#[test]
fn who_keeps_others_away_is_respected() {
    let mut world = World::read("node n1 | node n2 | pods web 1 apart on=n1");
    world.add("pods web2 0 | pods web 1 on=n1 apart");
    let same = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "late", "namespace": "default", "uid": "l", "labels": {"app": "web"}},
        "spec": {"containers": []},
    });
    world.put(Key::new(resource::PODS, "default", "late"), &same);
    assert_snapshot!(world.schedule(), @"n2: late");
}

#[test]
fn pods_that_want_company_get_it() {
    assert_snapshot!(schedule("node n1 | node n2 | pods db 1 on=n2 | pods web 2 near=db | pods lost 1 near=nobody"), @r"
        n2: web-0 web-1
        lost-0: 0/2 nodes are available: 2 node(s) didn't match pod affinity rules.
    ");
}

#[test]
fn the_first_of_a_company_may_go_anywhere() {
    assert_snapshot!(schedule("node n1 | node n2 | pods web 3 near=web"), @"n1: web-0 web-1 web-2");
}

#[test]
fn skew_is_bounded() {
    assert_snapshot!(
        schedule("node n1 zone=a | node n2 zone=b cpu=1 | pods web 4 cpu=600m skew=topology.kubernetes.io/zone"), @r"
        n1: web-0 web-2
        n2: web-1
        web-3: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't match pod topology spread constraints. Nearest is n2: needs 600m cpu, 400m free of 1.
    ");
}

#[test]
fn a_port_has_one_user() {
    assert_snapshot!(schedule("node n1 | pods web 2 port=80"), @r"
        n1: web-0
        web-1: 0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports. Nearest is n1: its port 80/TCP is in use.
    ");
}

#[test]
fn the_memory_of_a_node_is_shown_in_mebibytes() {
    use crate::fit_error::room;
    assert_eq!(room("memory", 24_577_744 << 10).to_string(), "24001Mi");
    assert_eq!(room("memory", 512 << 10).to_string(), "512Ki");
}

#[test]
fn huge_pages_are_bytes_and_have_their_own_cure() {
    use crate::fit_error::{FilterReason, quantity};
    assert_eq!(quantity("hugepages-2Mi", 100 << 30).to_string(), "100Gi");
    assert!(FilterReason::Insufficient("hugepages-2Mi").cure().unwrap().starts_with("reserve huge pages"));
}

#[test]
fn a_hugely_negative_capacity_is_no_room() {
    let outcome = schedule("node n1 cpu=-9e18 | pods old 1 cpu=1 on=n1 | pods web 1 cpu=1");
    assert!(outcome.contains("web-0: 0/1 nodes are available: 1 Insufficient cpu"), "{outcome}");
}

#[test]
fn other_resources_count_too() {
    assert_snapshot!(schedule("node n1 gpu=1 | node n2 | pods ml 2 gpu=1"), @r"
        n1: ml-0
        ml-1: 0/2 nodes are available: 2 Insufficient gpu. Nearest is n1: needs 1 gpu, 0 free of 1.
    ");
}

#[test]
fn gated_pods_wait() {
    assert_snapshot!(schedule("node n1 | pods web 1 gated"), @"web-0: Scheduling is blocked due to non-empty scheduling gates");
}

#[test]
fn without_nodes_nothing_fits() {
    assert_snapshot!(schedule("pods web 1"), @"web-0: no nodes available to schedule pods");
}

#[test]
fn a_parked_pod_is_tried_again_when_room_is_made() {
    let mut world = World::read("node n1 cpu=1 | pods old 1 cpu=1 on=n1 | pods web 1 cpu=1");
    assert_snapshot!(world.schedule(), @"web-0: 0/1 nodes are available: 1 Insufficient cpu. Nearest is n1: needs 1 cpu, 0 free of 1.");
    assert_eq!(world.schedule(), "", "nothing is said twice");
    world.delete("old-0");
    assert_snapshot!(world.schedule(), @"n1: web-0");
    assert_eq!(world.schedule(), "");
}

#[test]
fn a_node_that_comes_again_as_it_was_is_tried() {
    let mut world = World::read("node n1 | pods web 1");
    let node = world.view.object(&Key::new(resource::NODES, "", "n1")).unwrap().value().clone();
    world.plans();
    world.commit(Op::Delete { key: Key::new(resource::NODES, "", "n1"), expect: Precondition::Present });
    assert_eq!(world.schedule(), "web-0: no nodes available to schedule pods");
    world.schedule();
    world.put(Key::new(resource::NODES, "", "n1"), &node);
    assert_eq!(world.schedule(), "n1: web-0");
}

#[test]
fn a_note_that_comes_late_does_not_park_a_pod_again() {
    let mut world = World::read("pods web 1");
    assert_eq!(world.schedule(), "web-0: no nodes available to schedule pods");
    let note = std::mem::take(&mut world.events);
    world.add("node n1");
    world.events.extend(note);
    assert_eq!(world.schedule(), "n1: web-0");
}

#[test]
fn a_refused_binding_is_decided_again() {
    let mut world = World::read("node n1 | pods web 1");
    let first = world.plans();
    assert_eq!(first, world.plans());
}

#[test]
fn a_view_ahead_of_the_events_is_believed() {
    let mut world = World::read("node n1 cpu=1 | pods web 1 cpu=1");
    assert_eq!(world.schedule(), "n1: web-0");
    let late = std::mem::take(&mut world.events);
    world.add("pods db 1 cpu=1");
    assert_snapshot!(world.schedule(), @"db-0: 0/1 nodes are available: 1 Insufficient cpu. Nearest is n1: needs 1 cpu, 0 free of 1.");
    world.events.splice(0..0, late);
    assert_eq!(world.schedule(), "");
}

#[test]
fn a_table_kept_by_events_equals_one_made_afresh() {
    let mut world = World::read("node n1 cpu=1 | node n2 | pods web 3 cpu=500m");
    world.schedule();
    world.add("node n3 | node n1 cpu=2 cordoned | pods db 2 cpu=1");
    world.delete("web-1");
    let kept = world.plans();
    assert_eq!(kept, Scheduler::new().schedule(&world.view, &[], Timestamp::UNIX_EPOCH));
}

#[test]
fn a_cure_names_the_cordoned_node_that_would_take_the_pod() {
    let world = World::read("node n0 cpu=1 cordoned | node n1 cordoned | pods web 1 cpu=2");
    let pod = world.view.get("default", "web-0").unwrap();
    let cures = super::explain(&world.view, &pod, Timestamp::UNIX_EPOCH).cures;
    assert_eq!(cures, ["make n1 schedulable with `copepod uncordon n1`"]);
}

#[test]
fn nobody_is_advised_to_uncordon_a_node_that_is_down() {
    let world = World::read("node n1 cordoned taint=node.kubernetes.io/unreachable:NoSchedule | pods web 1");
    let pod = world.view.get("default", "web-0").unwrap();
    let cures = super::explain(&world.view, &pod, Timestamp::UNIX_EPOCH).cures;
    assert_eq!(cures, ["n1 is down or unhealthy; `copepod why node/n1` says how to bring it back"]);
}

#[test]
fn explain_tells_about_every_node() {
    let world = World::read("node n1 cordoned | node n2 cpu=1 | node n3 | pods web 1 cpu=2");
    let pod = world.view.get("default", "web-0").unwrap();
    assert_snapshot!(super::explain(&world.view, &pod, Timestamp::UNIX_EPOCH).reasons.join("\n"), @r"
        1 of 3 nodes fit
        n1: it is cordoned
        n2: needs 2 cpu, 1 free of 1
        n3: fits, score 65
    ");
}

#[test]
fn a_pod_that_shrinks_keeps_its_room_until_its_node_has_resized_it() {
    let mut world = World::read("node n1 cpu=2 | pods db 1 cpu=500m on=n1");
    let key = Key::new(resource::PODS, "default", "db-0");
    let run_with = |world: &mut World, cpu: &str| {
        let mut pod = world.view.object(&key).unwrap().to_value();
        let name = pod["spec"]["containers"][0]["name"].clone();
        pod["metadata"]["generation"] = json!(2);
        pod["status"]["containerStatuses"] = json!([{"name": name, "resources": {"requests": {"cpu": cpu}}}]);
        world.put(key.clone(), &pod);
    };
    run_with(&mut world, "2");
    world.add("pods web 1 cpu=1");
    assert!(world.schedule().contains("Insufficient cpu"));
    run_with(&mut world, "500m");
    assert_eq!(world.schedule(), "n1: web-0");
}
