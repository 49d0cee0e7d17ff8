//! Stops the services of a deleted Compose project in the reverse order of `depends_on`.
//!
//! The project is deleted in one transaction, so that it can be undone and needs no client to continue. That transaction
//! leaves a finalizer on its workloads, Services and NetworkPolicies. A workload loses it when its dependents have
//! exited, and the garbage collector then deletes its pods. The other objects stay until the last pod has exited.

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    compose::{self, PROJECT_LABEL, SERVICE_LABEL},
    resource::{NETWORK_POLICIES, PODS, SERVICES},
    stops::{EXIT_MARGIN_SECONDS, STOP_ORDER_FINALIZER, STOP_ORDER_KINDS},
};
use copepod_store::{View, WatchEvent};
use serde_json::Value;

use crate::{Controller, controller_refs::controller_of, pods, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "stop-order-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const RECHECK_SECONDS: i64 = 1;

/// The longest wait of an object. It ends a cycle of dependencies, or the wait for a pod whose deletion is refused.
const WAIT_SECONDS_MAX: i64 = 3600;

fn is_held(object: &Object) -> bool {
    object.meta.is_terminating() && object.meta.finalizers().iter().any(|name| name == STOP_ORDER_FINALIZER)
}

fn is_workload(object: &Object) -> bool {
    ![SERVICES, NETWORK_POLICIES].contains(&object.key.resource)
}

fn held_objects<'a>(view: &'a View, namespace: Option<&'a str>) -> Vec<&'a Object> {
    let mut held = Vec::new();
    for resource in STOP_ORDER_KINDS {
        held.extend(view.objects(&resource, namespace).map(|object| &**object).filter(|object| is_held(object)));
    }
    held
}

fn all(view: &View) -> Vec<Key> {
    held_objects(view, None).into_iter().map(|object| object.key.clone()).collect()
}

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    if is_held(&event.object) { vec![event.object.key.clone()] } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key).filter(|object| is_held(object)) else { return plan };

    let deleted_at = object.meta.deletion_timestamp().unwrap_or(now);
    if now < time::end_of_wait(deleted_at, WAIT_SECONDS_MAX, now)
        && let Some(dependent) = awaited_dependent(view, object, now)
    {
        plan.because(format!("waiting for {} to stop", dependent.key.name()));
        plan.requeue_at(time::after(now, RECHECK_SECONDS));
        return plan;
    }

    let user = User::system("system:controller:compose-controller");
    plan.push(requests::remove_finalizer(&user, object, STOP_ORDER_FINALIZER));
    plan
}

/// Returns a deleted workload or a pod of the project that still needs an object.
fn awaited_dependent<'a>(view: &'a View, object: &'a Object, now: Timestamp) -> Option<&'a Object> {
    let namespace = Some(object.key.namespace());
    let project = object.meta.labels.get(PROJECT_LABEL);

    for workload in held_objects(view, namespace).into_iter().filter(|other| is_workload(other)) {
        if workload.meta.labels.get(PROJECT_LABEL) == project && needs(compose::pod_template(workload.value()), object)
        {
            return Some(workload);
        }
    }

    view.objects(&PODS, namespace).map(|pod| &**pod).find(|pod| {
        pod.meta.labels.get(PROJECT_LABEL) == project && is_exiting(view, pod, now) && needs(pod.value(), object)
    })
}

/// Returns whether a pod or a pod template needs an object of its project.
fn needs(pod: &Value, object: &Object) -> bool {
    let service = object.meta.labels.get(SERVICE_LABEL);
    !is_workload(object) || compose::dependencies(pod).any(|(name, _)| Some(name) == service)
}

/// Returns whether a running pod is terminating, or is about to be deleted because its workload is gone.
fn is_exiting(view: &View, pod: &Object, now: Timestamp) -> bool {
    if pod.node.is_none() || pods::has_ended(pod) {
        return false;
    }
    if let Some(end_of_grace) = pod.meta.deletion_timestamp() {
        return now < time::after(end_of_grace, EXIT_MARGIN_SECONDS);
    }

    let owner = controller_of(view, pod).unwrap_or(pod);
    owner.meta.controller().is_some() && controller_of(view, owner).is_none()
}

#[cfg(test)]
mod tests {
    use copepod_api::{compose::DEPENDS_ON, time::rfc3339};
    use serde_json::json;

    use super::*;
    use crate::fixture::ControllerFixture;

    fn metadata(service: &str, depends_on: &str) -> Value {
        json!({"labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: service}, "annotations": {DEPENDS_ON: depends_on}})
    }

    fn held(service: &str, depends_on: &str, now: Timestamp) -> Value {
        let metadata = metadata(service, depends_on);
        let mut object = json!({"metadata": metadata, "spec": {"template": {"metadata": metadata}}});
        object["metadata"]["finalizers"] = json!([STOP_ORDER_FINALIZER]);
        object["metadata"]["deletionTimestamp"] = json!(rfc3339(now));
        object
    }

    fn released(world: &ControllerFixture) -> Vec<String> {
        let keys = all(&world.view).into_iter();
        let released = keys.filter(|key| !reconcile(&world.view, key, world.now).requests.is_empty());
        released.map(|key| key.name().to_owned()).collect()
    }

    #[test]
    fn a_database_and_its_address_outlive_dependents_but_not_a_lost_node() {
        let mut world = ControllerFixture::read("configmap x");
        let now = world.now;
        world.create("apps", "deployments", "Deployment", "default", "db", held("db", "", now));
        world.create("apps", "deployments", "Deployment", "default", "web", held("web", "db=service_started", now));
        world.create("", "services", "Service", "default", "address", held("db", "", now));
        assert_eq!(released(&world), ["web"]);

        let mut pod = json!({"metadata": metadata("web", "db=service_started"), "spec": {"nodeName": "n1"}});
        pod["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "gone", "controller": true}]);
        world.create("", "pods", "Pod", "default", "web-1", pod);
        world.delete("deployments.apps default/web");
        assert!(released(&world).is_empty());

        world.edit("pods default/web-1", |pod| pod["metadata"]["deletionTimestamp"] = json!(rfc3339(now)));
        assert!(released(&world).is_empty());
        world.wait(EXIT_MARGIN_SECONDS);
        assert_eq!(released(&world), ["db"]);

        world.delete("deployments.apps default/db");
        assert_eq!(released(&world), ["address"]);
    }
}
