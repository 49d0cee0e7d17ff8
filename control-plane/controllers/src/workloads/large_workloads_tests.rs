//! Workloads that ask for far more than fits into memory cost a plan of bounded size.

use copepod_api::{Plan, RequestAction, validation::names};
use serde_json::json;

use super::{deployment, job, replicaset};
use crate::{fixture::ControllerFixture, nodes::podgc};

fn n_created_pods(plan: &Plan) -> usize {
    let created = plan.requests.iter().filter(|request| matches!(request.action, RequestAction::Create { .. }));
    created.filter(|request| request.target.resource.plural == "pods").count()
}

#[test]
fn a_plan_creates_fewer_pods_the_larger_they_are() {
    const SET: &str = "replicasets.apps default/web";
    let mut world = ControllerFixture::read("replicaset web 2000000000");
    assert_eq!(n_created_pods(&world.plan(&replicaset::CONTROLLER, SET)), 500);
    world.edit(SET, |set| set["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["x".repeat(1_000_000)]));
    assert_eq!(n_created_pods(&world.plan(&replicaset::CONTROLLER, SET)), 2);
}

#[test]
fn a_success_policy_may_name_billions_of_indexes() {
    let mut world = ControllerFixture::read("node n1");
    let spec = json!({
        "completionMode": "Indexed", "completions": i32::MAX, "parallelism": 3, "selector": {"matchLabels": {"job": "a"}},
        "successPolicy": {"rules": [{"succeededIndexes": "0-2147483646"}]},
        "template": {"metadata": {"labels": {"job": "a"}}, "spec": {"containers": [{"name": "c"}]}},
    });
    world.create("batch", "jobs", "Job", "default", "a", json!({"spec": spec}));
    assert_eq!(n_created_pods(&world.plan(&job::CONTROLLER, "jobs.batch default/a")), 3);
}

#[test]
fn a_namespace_keeps_a_bounded_size_of_large_ended_pods() {
    let mut world = ControllerFixture::read("node n1");
    let pod = json!({"spec": {"containers": [{"args": ["x".repeat(1 << 20)]}]}, "status": {"phase": "Failed"}});
    (0..66).for_each(|n| world.create("", "pods", "Pod", "default", &format!("p{n}"), pod.clone()));
    let keys = (podgc::CONTROLLER.all)(&world.view);
    let plans = keys.iter().map(|key| (podgc::CONTROLLER.reconcile)(&world.view, key, world.now));
    assert_eq!(plans.map(|plan| plan.requests.len()).sum::<usize>(), 3);
}

#[test]
fn the_longest_name_leaves_valid_names_for_replica_sets_and_events() {
    let (mut world, name) = (ControllerFixture::read("node n1"), format!("{}.{}", "a".repeat(235), "b".repeat(17)));
    let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c"}]}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "a"}}, "template": template});
    world.create("apps", "deployments", "Deployment", "default", &name, json!({"spec": spec}));
    let plan = world.plan(&deployment::CONTROLLER, &format!("deployments.apps default/{name}"));
    assert!(plan.requests.iter().any(|request| request.target.resource.plural == "events"));
    assert!(plan.requests.iter().all(|request| names::dns_subdomain(&request.target.name).is_ok()));
}
