//! What happens to DaemonSets, shown by the pods on each node.

use copepod_api::{Status, resource::PODS};
use insta::assert_snapshot;
use serde_json::{Value, json};

use crate::{fixture::ControllerFixture, pods};

const KEY: &str = "daemonsets.apps default/log";

/// `n1 log:1, n2 log:1 starting`.
fn standing(world: &ControllerFixture) -> String {
    let mut pods: Vec<String> = Vec::new();
    for pod in world.view.objects(&PODS, None) {
        let value = pod.value();
        let node = super::pod::node_of(pod).unwrap_or_default();
        let image = value["spec"]["containers"][0]["image"].as_str().unwrap_or_default();
        let state = match () {
            () if pod.meta.is_terminating() => " leaving",
            () if pods::has_ended(pod) => " ended",
            () if pods::is_ready(pod) => "",
            () => " starting",
        };
        pods.push(format!("{node} {image}{state}"));
    }
    pods.sort();
    pods.join(", ")
}

/// Runs the controller until nothing changes any more, one step of a pod at a time: a line for each change.
fn story(world: &mut ControllerFixture) -> String {
    let mut lines = vec![standing(world)];
    for _ in 0..500 {
        let plan = world.plan(&super::CONTROLLER, KEY);
        if plan.requests.is_empty() {
            world.play_node();
        } else {
            world.apply(&plan);
        }
        let now = standing(world);
        if lines.last() != Some(&now) {
            lines.push(now);
        } else if plan.requests.is_empty() {
            return lines.join("\n");
        }
    }
    panic!("it does not come to rest:\n{}", lines.join("\n"));
}

fn status(world: &ControllerFixture) -> String {
    world.value(&world.key(KEY))["status"].to_string().replace('"', "")
}

fn started(fixture: &str) -> ControllerFixture {
    let mut world = ControllerFixture::read(fixture);
    story(&mut world);
    world
}

fn set_image(world: &mut ControllerFixture, image: &str) {
    world.edit(KEY, |set| set["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
}

fn roll(world: &mut ControllerFixture, strategy: Value) {
    world.edit(KEY, |set| set["spec"]["updateStrategy"] = json!({"type": "RollingUpdate", "rollingUpdate": strategy}));
    set_image(world, "log:2");
}

#[test]
fn each_node_has_a_pod_and_so_has_a_new_one() {
    let mut world = ControllerFixture::read("node n1 | node n2 | daemonset log");
    assert_snapshot!(story(&mut world), @r"
    n1 log:1 starting, n2 log:1 starting
    n1 log:1, n2 log:1 starting
    n1 log:1, n2 log:1
    ");
    assert_snapshot!(status(&world), @"{currentNumberScheduled:2,desiredNumberScheduled:2,numberAvailable:2,numberMisscheduled:0,numberReady:2,observedGeneration:1,updatedNumberScheduled:2}");
    world.add("node n3");
    assert_snapshot!(story(&mut world), @r"
    n1 log:1, n2 log:1
    n1 log:1, n2 log:1, n3 log:1 starting
    n1 log:1, n2 log:1, n3 log:1
    ");
    let pod = world.view.objects(&PODS, None).next().unwrap().value().clone();
    assert_snapshot!(pod["spec"].to_string().replace('"', ""), @"{affinity:{nodeAffinity:{requiredDuringSchedulingIgnoredDuringExecution:{nodeSelectorTerms:[{matchFields:[{key:metadata.name,operator:In,values:[n1]}]}]}}},containers:[{image:log:1,name:c}],nodeName:n1,tolerations:[{effect:NoExecute,key:node.kubernetes.io/not-ready,operator:Exists},{effect:NoExecute,key:node.kubernetes.io/unreachable,operator:Exists},{effect:NoSchedule,key:node.kubernetes.io/disk-pressure,operator:Exists},{effect:NoSchedule,key:node.kubernetes.io/memory-pressure,operator:Exists},{effect:NoSchedule,key:node.kubernetes.io/pid-pressure,operator:Exists},{effect:NoSchedule,key:node.kubernetes.io/unschedulable,operator:Exists}]}");
    let revisions = world.key("controllerrevisions.apps x").resource;
    let revision = world.view.objects(&revisions, None).next().unwrap();
    assert_eq!(pod["metadata"]["labels"][super::pod::HASH], revision.value()["metadata"]["labels"][super::pod::HASH]);
}

#[test]
fn a_node_is_chosen_by_its_labels_and_taints() {
    let nodes = "node plain | node cordoned cordoned taint=node.kubernetes.io/unschedulable:NoSchedule \
                 | node held taint=gpu:NoSchedule | node closed taint=gpu:NoExecute | daemonset log";
    let mut world = started(nodes);
    assert_eq!(standing(&world), "cordoned log:1, plain log:1");
    // A pod that runs already may stay where no new one may start.
    world.edit("nodes plain", |node| node["spec"]["taints"] = json!([{"key": "gpu", "effect": "NoSchedule"}]));
    assert_eq!(story(&mut world), "cordoned log:1, plain log:1");
    assert_snapshot!(status(&world), @"{currentNumberScheduled:1,desiredNumberScheduled:1,numberAvailable:1,numberMisscheduled:1,numberReady:1,observedGeneration:1,updatedNumberScheduled:1}");
    world.edit("nodes plain", |node| node["spec"]["taints"] = json!([{"key": "gpu", "effect": "NoExecute"}]));
    assert_snapshot!(story(&mut world), @r"
    cordoned log:1, plain log:1
    cordoned log:1, plain log:1 leaving
    cordoned log:1
    ");
    world.edit(KEY, |set| set["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "ssd"}));
    world.edit("nodes held", |node| node["metadata"]["labels"] = json!({"disk": "ssd"}));
    assert_snapshot!(story(&mut world), @r"
    cordoned log:1
    cordoned log:1 leaving
    ");
    world.edit("nodes held", |node| node["spec"]["taints"] = json!([]));
    assert_snapshot!(story(&mut world), @r"
    held log:1 starting
    held log:1
    ");
}

#[test]
fn a_new_template_goes_from_node_to_node() {
    let mut world = started("node n1 | node n2 | node n3 | daemonset log");
    set_image(&mut world, "log:2");
    assert_snapshot!(story(&mut world), @r"
    n1 log:1, n2 log:1, n3 log:1
    n1 log:1 leaving, n2 log:1, n3 log:1
    n2 log:1, n3 log:1
    n1 log:2 starting, n2 log:1, n3 log:1
    n1 log:2, n2 log:1, n3 log:1
    n1 log:2, n2 log:1 leaving, n3 log:1
    n1 log:2, n3 log:1
    n1 log:2, n2 log:2 starting, n3 log:1
    n1 log:2, n2 log:2, n3 log:1
    n1 log:2, n2 log:2, n3 log:1 leaving
    n1 log:2, n2 log:2
    n1 log:2, n2 log:2, n3 log:2 starting
    n1 log:2, n2 log:2, n3 log:2
    ");
    assert_snapshot!(status(&world), @"{currentNumberScheduled:3,desiredNumberScheduled:3,numberAvailable:3,numberMisscheduled:0,numberReady:3,observedGeneration:2,updatedNumberScheduled:3}");
}

#[test]
fn several_nodes_may_go_at_a_time() {
    let mut world = started("node n1 | node n2 | node n3 | daemonset log");
    roll(&mut world, json!({"maxUnavailable": "50%"}));
    assert_snapshot!(story(&mut world), @r"
    n1 log:1, n2 log:1, n3 log:1
    n1 log:1 leaving, n2 log:1 leaving, n3 log:1
    n1 log:1 leaving, n3 log:1
    n1 log:1 leaving, n2 log:2 starting, n3 log:1
    n2 log:2 starting, n3 log:1
    n1 log:2 starting, n2 log:2 starting, n3 log:1
    n1 log:2, n2 log:2 starting, n3 log:1
    n1 log:2, n2 log:2 starting, n3 log:1 leaving
    n1 log:2, n2 log:2 starting
    n1 log:2, n2 log:2 starting, n3 log:2 starting
    n1 log:2, n2 log:2 starting, n3 log:2
    n1 log:2, n2 log:2, n3 log:2
    ");
}

#[test]
fn with_a_surge_the_new_pod_comes_before_the_old_one_goes() {
    let mut world = started("node n1 | node n2 | daemonset log");
    roll(&mut world, json!({"maxSurge": 1, "maxUnavailable": 0}));
    assert_snapshot!(story(&mut world), @r"
    n1 log:1, n2 log:1
    n1 log:1, n1 log:2 starting, n2 log:1
    n1 log:1, n1 log:2, n2 log:1
    n1 log:1 leaving, n1 log:2, n2 log:1
    n1 log:1 leaving, n1 log:2, n2 log:1, n2 log:2 starting
    n1 log:2, n2 log:1, n2 log:2 starting
    n1 log:2, n2 log:1, n2 log:2
    n1 log:2, n2 log:1 leaving, n2 log:2
    n1 log:2, n2 log:2
    ");
}

#[test]
fn a_template_that_does_not_work_stops_at_the_first_node_and_is_mended() {
    let mut world = started("node n1 | node n2 | daemonset log");
    set_image(&mut world, "broken");
    story(&mut world);
    assert_eq!(standing(&world), "n1 broken starting, n2 log:1");
    set_image(&mut world, "log:1");
    story(&mut world);
    assert_eq!(standing(&world), "n1 log:1, n2 log:1");
    let revisions = world.key("controllerrevisions.apps x").resource;
    assert_eq!(world.view.objects(&revisions, None).count(), 2, "what comes back is its old revision");
}

#[test]
fn broken_releases_and_their_fix_stay_within_max_unavailable() {
    for (max_unavailable, n_ready_min) in [(json!(1), 4), (json!(2), 3), (json!("50%"), 2)] {
        let mut world = started("node n1 | node n2 | node n3 | node n4 | node n5 | daemonset log");
        world.edit(KEY, |set| {
            set["spec"]["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": max_unavailable}});
        });

        for image in ["broken:1", "broken:2", "broken:3", "log:2"] {
            set_image(&mut world, image);
            for line in story(&mut world).lines() {
                let n_ready = line.split(", ").filter(|pod| pod.ends_with("log:1") || pod.ends_with("log:2")).count();
                assert!(n_ready >= n_ready_min, "maxUnavailable {max_unavailable}, release {image}: {line}");
            }
        }

        assert_eq!(standing(&world), "n1 log:2, n2 log:2, n3 log:2, n4 log:2, n5 log:2");
    }
}

#[test]
fn broken_releases_that_surge_stop_no_working_pod() {
    let mut world = started("node n1 | node n2 | daemonset log");
    world.edit(KEY, |set| set["spec"]["updateStrategy"] = json!({"rollingUpdate": {"maxSurge": 1}}));

    // All pods are created within one second, so their age does not tell which of them works.
    for release in 1..=8 {
        set_image(&mut world, &format!("broken:{release}"));
        story(&mut world);
        assert_eq!(standing(&world), format!("n1 broken:{release} starting, n1 log:1, n2 log:1"));
    }
}

#[test]
fn only_a_set_that_surges_replaces_a_pod_that_is_still_terminating() {
    for (strategy, expected) in [
        (json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}), "n1 log:1 leaving, n1 log:1 starting"),
        (json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 0}}), "n1 log:1 leaving"),
        (json!({"type": "OnDelete", "rollingUpdate": {"maxSurge": 1}}), "n1 log:1 leaving"),
    ] {
        let mut world = started("node n1 | daemonset log");
        world.edit(KEY, |set| set["spec"]["updateStrategy"] = strategy.clone());
        let pod = world.view.objects(&PODS, None).next().unwrap().key.to_string();
        world.edit(&pod, |pod| pod["metadata"]["deletionTimestamp"] = json!("2001-09-09T01:47:10Z"));

        world.apply(&world.plan(&super::CONTROLLER, KEY));
        assert_eq!(standing(&world), expected, "{strategy}");
    }
}

#[test]
fn on_delete_a_pod_is_replaced_when_somebody_deletes_it() {
    let mut world = started("node n1 | node n2 | daemonset log");
    world.edit(KEY, |set| set["spec"]["updateStrategy"] = json!({"type": "OnDelete"}));
    set_image(&mut world, "log:2");
    assert_eq!(story(&mut world), "n1 log:1, n2 log:1");
    let name = world.view.objects(&PODS, None).next().unwrap().key.to_string();
    world.delete(&name);
    story(&mut world);
    assert_eq!(standing(&world).matches("log:2").count(), 1);
}

#[test]
fn a_pod_that_fails_is_replaced_and_not_all_the_time() {
    let mut world = started("node n1 | daemonset log");
    let name = world.view.objects(&PODS, None).next().unwrap().key.to_string();
    world.edit(&name, |pod| pod["status"] = json!({"phase": "Failed"}));
    assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, KEY)), @r"
    status daemonset log {conditions:null,currentNumberScheduled:1,desiredNumberScheduled:1,numberMisscheduled:0,numberReady:0,numberUnavailable:1,observedGeneration:1,updatedNumberScheduled:1}
    look again in 10s
    ");
    world.wait(10);
    assert_snapshot!(story(&mut world), @r"
    n1 log:1 ended
    n1 log:1 leaving
    n1 log:1 leaving, n1 log:1 starting
    n1 log:1 starting
    n1 log:1
    ");
}

#[test]
fn a_pod_that_waits_for_a_node_that_is_gone_goes_too() {
    let mut world = ControllerFixture::read("node n1 | node n2 | daemonset log");
    for _ in 0..2 {
        world.apply(&world.plan(&super::CONTROLLER, KEY));
    }
    world.delete("nodes n2");
    assert_snapshot!(story(&mut world), @r"
    n1 log:1 starting, n2 log:1 starting
    n1 log:1 starting
    n1 log:1
    ");
}

#[test]
fn a_refusal_is_told_and_what_fits_is_made() {
    let mut world = ControllerFixture::read("node n1 | node n2 | daemonset log");
    world.apply(&world.plan(&super::CONTROLLER, KEY));
    let full = Status::forbidden(&PODS, "", "exceeded quota: pods");
    let plan = (super::CONTROLLER.refused)(&world.view, &world.key(KEY), &full, world.now);
    assert_snapshot!(world.print(&plan), @r"
    status daemonset log {conditions:[ReplicaFailure=True:FailedCreate],currentNumberScheduled:0,desiredNumberScheduled:2,numberMisscheduled:0,numberReady:0,numberUnavailable:2,observedGeneration:1}
    event FailedCreate: Error creating: pods is forbidden: exceeded quota: pods
    ");
    world.apply(&plan);
    assert_snapshot!(story(&mut world), @r"
    n1 log:1 starting
    n1 log:1 starting, n2 log:1 starting
    n1 log:1 starting, n2 log:1
    n1 log:1, n2 log:1
    ");
    assert!(!status(&world).contains("ReplicaFailure"));
}

#[test]
fn a_change_of_a_node_is_a_look_at_each_set_if_it_matters() {
    let mut world = ControllerFixture::read("node n1 | daemonset log | daemonset other");
    let woken = |world: &mut ControllerFixture, change: fn(&mut Value)| {
        world.woken(&super::CONTROLLER, "nodes n1", change).len()
    };
    assert_eq!(woken(&mut world, |node| node["status"]["images"] = json!([{"names": ["x"]}])), 0);
    assert_eq!(woken(&mut world, |node| node["metadata"]["labels"] = json!({"a": "b"})), 2);
    assert_eq!(woken(&mut world, |node| node["spec"]["taints"] = json!([{"key": "a", "effect": "NoSchedule"}])), 2);
}
