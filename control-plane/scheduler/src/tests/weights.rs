//! Every pod has a weight: its request, its workload's measured memory, or the default.

use copepod_api::{
    Key, Timestamp,
    object::metadata::REPLACE_ANNOTATION,
    resource::{DEPLOYMENTS, PODS, REPLICA_SETS},
    rollouts::REVISION,
};
use serde_json::json;

use super::World;
use crate::{MeasuredMemory, Scheduler};

impl World {
    /// Adds services of one replica each.
    fn services(&mut self, n_services: usize, words: &str) {
        for number in 0..n_services {
            self.add(&format!("pods s{number} 1 {words}"));
        }
    }

    /// Makes the pods called `name` those of a ReplicaSet of the Deployment `shop`, which is then at that revision.
    fn roll_out(&mut self, name: &str, revision: u32) {
        let annotations = json!({REVISION: revision.to_string()});
        let owner = json!({"kind": "Deployment", "name": "shop", "uid": "shop", "controller": true});

        let metadata = json!({"uid": format!("set-{name}"), "annotations": annotations, "ownerReferences": [owner]});
        let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": metadata});
        self.put(Key::new(REPLICA_SETS, "default", name), &set);

        let metadata = json!({"uid": "shop", "annotations": annotations});
        let spec = json!({"selector": {}, "template": {}});
        self.put(shop(), &json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}));
    }

    /// Gives the scheduler measurements in MiB, by uid.
    fn measure(&mut self, workloads: &[(&str, u64)]) {
        let measured = workloads.iter().map(|(uid, mebibytes)| ((*uid).to_owned(), mebibytes << 20));
        self.scheduler.set_measured_memory(measured.collect());
    }

    /// The node that the only waiting pod would get. A new scheduler must choose the same one.
    fn choice(&mut self) -> String {
        let plans = self.plans();

        let mut fresh = Scheduler::new();
        fresh.set_measured_memory(self.scheduler.table.weights().measured.clone());
        assert_eq!(plans, fresh.schedule(&self.view, &[], Timestamp::UNIX_EPOCH));

        match &plans[0].requests[0].action {
            copepod_api::RequestAction::Create { object } => object["target"]["name"].as_str().unwrap().to_owned(),
            other => panic!("the pod is not bound: {other:?}"),
        }
    }
}

fn shop() -> Key {
    Key::new(DEPLOYMENTS, "default", "shop")
}

fn spread_of_services(fixture: &str, n_services: usize, words: &str) -> Vec<usize> {
    let mut world = World::read(fixture);
    world.services(n_services, words);
    world.spread()
}

#[test]
fn services_without_requests_use_all_nodes_of_any_size() {
    for size in ["cpu=1 memory=500Mi", "cpu=4 memory=8Gi", "cpu=192 memory=2Ti"] {
        let nodes = format!("node a {size} | node b {size} | node c {size}");
        assert_eq!(spread_of_services(&nodes, 60, ""), [20, 20, 20], "{size}");
    }
}

#[test]
fn a_request_weighs_as_much_as_the_defaults_that_add_up_to_it() {
    let world =
        "node a | node b | node c | pods db 1 cpu=600m memory=1200Mi on=a | pods mq 1 cpu=600m memory=1200Mi on=b";

    assert_eq!(spread_of_services(world, 24, ""), [6, 6, 12]);
}

#[test]
fn nodes_get_services_in_proportion_to_their_size() {
    let nodes = "node a cpu=16 memory=32Gi | node b cpu=2 memory=4Gi | node c cpu=2 memory=4Gi";

    assert_eq!(spread_of_services(nodes, 60, ""), [48, 6, 6]);
}

#[test]
fn an_image_decides_between_equal_nodes_but_attracts_no_crowd() {
    let nodes = "node a | node b | node c image=shop";

    assert_eq!(spread_of_services(nodes, 1, "image=shop"), [0, 0, 1]);
    assert_eq!(spread_of_services(nodes, 24, "image=shop"), [8, 8, 8]);
}

#[test]
fn a_pod_goes_where_the_measured_memory_leaves_room() {
    for n_sites in [4, 40] {
        let mut world = World::read("node a cpu=2 memory=500Mi | node b cpu=2 memory=500Mi");
        world.add(&format!("pods db 1 on=a | pods blog {n_sites} on=b | pods worker 1"));
        assert_eq!(world.choice(), "a");

        world.measure(&[("set-db", 220), ("set-blog", 1), ("set-worker", 180)]);
        assert_eq!(world.choice(), "b", "beside {n_sites} sites");

        world.scheduler.set_measured_memory(MeasuredMemory::default());
        assert_eq!(world.choice(), "a");
    }
}

#[test]
fn a_pod_weighs_the_larger_of_its_request_and_its_measurement() {
    let mut world = World::read("node a | node b | pods x 1 memory=1Gi on=a | pods y 1 memory=512Mi on=b | pods web 1");

    world.measure(&[("set-x", 10)]);
    assert_eq!(world.choice(), "b");

    world.measure(&[("set-x", 10), ("set-y", 2000)]);
    assert_eq!(world.choice(), "a");
}

#[test]
fn a_measurement_is_found_by_the_uid_of_the_deployment_or_of_the_pod() {
    for uid in ["shop", "old-0"] {
        let mut world = World::read("node a | node b | pods old 1 on=a | pods other 1 on=b | pods web 1");
        world.roll_out("old", 1);
        assert_eq!(world.choice(), "a");

        world.measure(&[(uid, 1000)]);
        assert_eq!(world.choice(), "b", "{uid}");
    }
}

#[test]
fn measurements_exclude_no_node() {
    let mut world = World::read("node a memory=1Gi | pods web 3");
    world.measure(&[("set-web", u64::MAX >> 20)]);

    assert_eq!(world.spread(), [3]);
}

#[test]
fn replicas_share_a_node_only_if_the_other_would_run_out_of_memory() {
    for (mebibytes, expected) in [(6500, [1, 1]), (8000, [0, 2])] {
        let mut world = World::read("node a | node b | pods db 1 on=a | pods web 2");
        world.measure(&[("set-db", mebibytes), ("set-web", 300)]);

        assert_eq!(world.spread(), expected);
    }
}

#[test]
fn the_old_pods_of_a_rollout_weigh_nothing_while_it_proceeds() {
    let mut world = World::read("node a | node b | pods old 3 on=a | pods other 1 on=b | pods web 1");
    world.roll_out("old", 1);
    assert_eq!(world.choice(), "b");

    world.roll_out("new", 2);
    assert_eq!(world.choice(), "a");

    world.change(shop(), |shop| shop["spec"]["paused"] = json!(true));
    assert_eq!(world.choice(), "b");

    world.change(shop(), |shop| shop["spec"]["paused"] = json!(false));
    assert_eq!(world.choice(), "a");

    world.change(shop(), |shop| shop["status"] = json!({"conditions": [{"type": "Progressing", "status": "False"}]}));
    assert_eq!(world.choice(), "b");
}

#[test]
fn the_old_pods_of_a_rollout_keep_their_room_but_repel_nothing() {
    for (rules, expected) in [("avoids=web:1", [1, 1]), ("wish=kubernetes.io/hostname", [1, 1]), ("cpu=1500m", [0, 2])]
    {
        let mut world = World::read(&format!("node a | node b | pods old 3 app=web cpu=1 on=a | pods web 2 {rules}"));
        world.roll_out("old", 1);
        world.roll_out("web", 2);

        assert_eq!(world.spread(), expected, "{rules}");
    }
}

#[test]
fn a_pod_that_is_marked_for_replacement_neither_weighs_nor_crowds() {
    let mut world = World::read("node a | node b | pods other 1 on=b | pods web 2 | pods web 1 cpu=1 on=a");
    let marked = Key::new(PODS, "default", "web-0");
    world.change(marked.clone(), |pod| pod["metadata"]["generation"] = json!(1));
    assert_eq!(world.choice(), "b");

    world.change(marked.clone(), |pod| pod["metadata"]["annotations"] = json!({REPLACE_ANNOTATION: "true"}));
    assert_eq!(world.choice(), "a");

    world.change(marked, |pod| pod["metadata"]["annotations"] = json!({}));
    assert_eq!(world.choice(), "b");
}
