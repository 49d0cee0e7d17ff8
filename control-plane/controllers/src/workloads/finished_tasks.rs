//! Counts the replicas of a Compose service that have finished, so that their ReplicaSet does not replace them.
//!
//! A finished pod may be deleted, for example with its node, so the set records its name. The record never has more
//! names than the set has replicas. A task therefore runs again after it was scaled to zero, or in a rollback.

use std::collections::BTreeSet;

use copepod_api::{
    DeleteOptions, Object, Plan, PodPhase, User,
    compose::{
        SERVICE_LABEL,
        tasks::{self, FINISHED_PODS_ANNOTATION},
    },
    k8s_openapi::api::core::v1::Pod,
    pod::status,
    resource::{DEPLOYMENTS, PODS, REPLICA_SETS},
    rollouts::workloads::present_replica_set,
};
use copepod_store::View;
use serde_json::json;

use crate::requests;

/// Returns how many replicas of a ReplicaSet, or of a Deployment's current template, have finished.
pub fn count(view: &View, workload: &Object) -> usize {
    if workload.key.resource != DEPLOYMENTS {
        return names(view, workload).len();
    }

    present_replica_set(view, workload).map_or(0, |set| names(view, set).len())
}

/// Returns the plan that updates a set's record and deletes its surplus finished pods, if either is necessary.
pub(super) fn update_record(view: &View, user: &User, set: &Object) -> Option<Plan> {
    if !is_set_of_service(set) || set.meta.is_terminating() {
        return None;
    }

    let mut plan = Plan::nothing();
    let names = names(view, set);
    let record = (!names.is_empty()).then(|| names.join(","));
    if set.meta.annotations.get(FINISHED_PODS_ANNOTATION) != record.as_deref() {
        plan.push(requests::patch(user, set, json!({"metadata": {"annotations": {FINISHED_PODS_ANNOTATION: record}}})));
    }

    for pod in finished_pods(view, set).filter(|pod| !names.contains(&pod.key.name())) {
        plan.push(requests::delete(user, pod, DeleteOptions::default()));
    }

    (!plan.requests.is_empty()).then_some(plan)
}

fn is_set_of_service(set: &Object) -> bool {
    set.key.resource == REPLICA_SETS && set.meta.labels.contains_key(SERVICE_LABEL)
}

/// Returns the names of the finished pods that count as replicas, whether they still exist or not.
fn names<'a>(view: &'a View, set: &'a Object) -> Vec<&'a str> {
    if !is_set_of_service(set) {
        return Vec::new();
    }

    let record = set.meta.annotations.get(FINISHED_PODS_ANNOTATION).unwrap_or_default();
    let mut names: BTreeSet<&str> = record.split(',').filter(|name| !name.is_empty()).collect();
    names.extend(finished_pods(view, set).map(|pod| pod.key.name()));

    let replicas = set.value()["spec"]["replicas"].as_u64().unwrap_or(1);
    names.into_iter().take(usize::try_from(replicas).unwrap_or(usize::MAX)).collect()
}

fn finished_pods<'a>(view: &'a View, set: &'a Object) -> impl Iterator<Item = &'a Object> {
    let owned = view.dependents(&set.meta.uid).map(|object| &**object);
    owned.filter(move |it| it.key.resource == PODS && it.key.namespace() == set.key.namespace() && has_finished(it))
}

fn has_finished(object: &Object) -> bool {
    // A deleted pod also succeeds if its program exits with 0 on the stop signal.
    if object.facts().phase != PodPhase::Succeeded || object.meta.is_terminating() {
        return false;
    }

    let Ok(pod) = object.decoded::<Pod>() else { return false };
    let containers = status::containers(&pod);
    !containers.is_empty() && containers.iter().all(|container| tasks::has_finished(&pod, container))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::ControllerFixture;

    const SET: &str = "replicasets.apps default/seed";
    const POD: &str = "pods default/seed-a";

    fn after_exit(reason: &str) -> ControllerFixture {
        let mut world = ControllerFixture::read("node n1 | replicaset seed 1 | pod seed-a seed ready on=n1");
        world.edit(SET, |set| set["metadata"]["labels"][SERVICE_LABEL] = json!("seed"));
        world.edit(POD, |pod| {
            let container = json!({"name": "c", "state": {"terminated": {"exitCode": 0, "reason": reason}}});
            pod["metadata"]["annotations"] = json!({tasks::RESTART_ANNOTATION: "c=on-failure"});
            pod["status"] = json!({"phase": "Succeeded", "containerStatuses": [container]});
        });
        world.run_until_stable();
        world
    }

    fn running_pods(world: &ControllerFixture) -> usize {
        world.view.objects(&PODS, None).filter(|pod| !pod.facts().has_ended()).count()
    }

    #[test]
    fn a_finished_task_stays_available_without_its_pod() {
        let mut world = after_exit("Completed");
        world.delete(POD);
        world.run_until_stable();

        assert_eq!(running_pods(&world), 0);
        assert_eq!(world.value(&world.key(SET))["status"]["availableReplicas"], 1);
    }

    #[test]
    fn a_task_runs_again_after_it_was_scaled_to_zero() {
        let mut world = after_exit("Completed");
        for replicas in [0, 1] {
            world.edit(SET, |set| set["spec"]["replicas"] = json!(replicas));
            world.run_until_stable();
            assert_eq!(running_pods(&world), replicas);
        }
    }

    #[test]
    fn a_stopped_pod_is_replaced() {
        assert_eq!(running_pods(&after_exit(tasks::STOPPED)), 1);
    }
}
