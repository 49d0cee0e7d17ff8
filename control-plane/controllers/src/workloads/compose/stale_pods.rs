//! Replaces a service's pod that cannot start with what it got at admission.
//!
//! A pod's pull Secrets and resources cannot be changed. Its replacement gets the registry login that was stored after a
//! failed pull, or the GPU resource of a device plugin that was installed in the meantime.

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Timestamp, User,
    compose::{
        SERVICE_LABEL,
        gpus::{NVIDIA_GPU, SHARED_GPU, gpu_resource},
    },
    json::{at, list_at, text_at},
    k8s_openapi::api::core::v1::Pod,
    pod::{
        obstacles::{PullFailureKind, StartObstacle},
        status,
    },
    registry_logins::is_registry_login,
    request::Disruption,
    resource::{NODES, PODS, SECRETS},
};
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::{Controller, pods, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "stale-pod-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How often a pod that waits for a GPU looks for a device plugin. Changes of nodes do not wake it.
const PLUGIN_RECHECK_SECONDS: i64 = 15;

/// The failures that a login may fix. Some registries answer that a private image does not exist.
const LOGIN_FAILURES: [PullFailureKind; 3] =
    [PullFailureKind::AccessDenied, PullFailureKind::NotFound, PullFailureKind::RateLimited];

fn all(view: &View) -> Vec<Key> {
    candidates(view, None)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if event.kind == WatchEventKind::Deleted {
        Vec::new()
    } else if key.resource == SECRETS {
        candidates(view, Some(key.namespace()))
    } else {
        Vec::from_iter((key.resource == PODS && is_candidate(&event.object)).then(|| key.clone()))
    }
}

fn candidates(view: &View, namespace: Option<&str>) -> Vec<Key> {
    view.objects(&PODS, namespace).filter(|pod| is_candidate(pod)).map(|pod| pod.key.clone()).collect()
}

fn is_candidate(pod: &Object) -> bool {
    pod.meta.labels.contains_key(SERVICE_LABEL)
        && pod.meta.controller().is_some()
        && !pod.meta.is_terminating()
        && pods::is_pending(pod)
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(pod) = view.object(key).filter(|pod| is_candidate(pod)) else { return plan };

    if pod.node.is_some() {
        if let Some(secret) = untried_login(view, pod) {
            replace(&mut plan, pod, format!("the Secret {secret} has a registry login that the pod has not tried"));
        }
    } else if let Some(requested) = requested_gpu(pod) {
        let offered = gpu_resource(view.objects(&NODES, None).map(|node| &**node));
        if offered == requested {
            plan.requeue_at(Some(time::after(now, PLUGIN_RECHECK_SECONDS)));
        } else {
            replace(&mut plan, pod, format!("services now get their GPUs as {offered}"));
        }
    }
    plan
}

/// Returns the name of a Secret that may fix a pod's failed pull. A node would use a changed Secret too, but only after a
/// back-off of several minutes. No Secret is newer than the replacement, so this does not repeat.
fn untried_login<'a>(view: &'a View, pod: &'a Object) -> Option<&'a str> {
    let typed = pod.decoded::<Pod>().ok()?;
    let needs_login = status::containers(&typed).iter().any(|container| {
        matches!(StartObstacle::of(&typed, container), Some(StartObstacle::Image(kind)) if LOGIN_FAILURES.contains(&kind))
    });
    if !needs_login {
        return None;
    }

    let references = list_at(pod.value(), "spec.imagePullSecrets");
    let is_untried = |secret: &Object| {
        let is_listed = references.iter().any(|reference| text_at(reference, "name") == secret.key.name());
        secret.revision > pod.revision || !is_listed && secret.meta.creation_timestamp >= pod.meta.creation_timestamp
    };
    let mut secrets = view.objects(&SECRETS, Some(pod.key.namespace()));
    secrets.find(|secret| is_untried(secret) && is_registry_login(secret)).map(|secret| secret.key.name())
}

fn requested_gpu(pod: &Object) -> Option<&'static str> {
    let containers = list_at(pod.value(), "spec.containers");
    [NVIDIA_GPU, SHARED_GPU].into_iter().find(|name| {
        containers.iter().any(|it| at(it, "resources.limits")[name].as_str().is_some_and(|amount| amount != "0"))
    })
}

/// Deletes a pod as a disruption, which the Job of a service does not count as a failure.
fn replace(plan: &mut Plan, pod: &Object, message: String) {
    plan.because(message.clone());

    let disruption = Disruption { reason: "StalePod".to_owned(), message, also: Vec::new() };
    let options =
        DeleteOptions { revision: Some(pod.revision), disruption: Some(disruption), ..DeleteOptions::default() };
    plan.push(requests::delete(&User::system("system:controller:stale-pod-controller"), pod, options));
}

#[cfg(test)]
mod tests {
    use copepod_api::registry_logins::LOGIN_TYPE;
    use serde_json::{Value, json};

    use super::*;
    use crate::fixture::ControllerFixture;

    const POD: &str = "pods default/web";

    fn with_pod(spec: Value, status: Value) -> ControllerFixture {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u", "controller": true});
        let metadata = json!({"labels": {SERVICE_LABEL: "web"}, "ownerReferences": [owner]});

        let mut world = ControllerFixture::read("node n1");
        world.create(
            "",
            "pods",
            "Pod",
            "default",
            "web",
            json!({"metadata": metadata, "spec": spec, "status": status}),
        );
        world
    }

    fn with_failed_pull(reason: &str) -> ControllerFixture {
        let container = json!({
            "name": "web", "image": "web", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"waiting": {"reason": "ErrImagePull"}},
        });
        let condition = json!({"type": "image.copepod.io/web", "status": "False", "reason": reason});
        with_pod(
            json!({"nodeName": "n1", "containers": [{"name": "web"}]}),
            json!({"phase": "Pending", "conditions": [condition], "containerStatuses": [container]}),
        )
    }

    fn is_replaced(world: &ControllerFixture) -> bool {
        !world.plan(&CONTROLLER, POD).requests.is_empty()
    }

    #[test]
    fn a_refused_pull_is_repeated_once_for_each_new_or_changed_login() {
        let mut world = with_failed_pull("AccessDenied");
        world.create("", "secrets", "Secret", "default", "mail", json!({"type": "Opaque"}));
        assert!(!is_replaced(&world));

        world.create("", "secrets", "Secret", "default", "login", json!({"type": LOGIN_TYPE}));
        world.edit(POD, |pod| pod["status"]["message"] = json!("reported after the login"));
        assert!(is_replaced(&world));

        world.edit(POD, |pod| pod["spec"]["imagePullSecrets"] = json!([{"name": "login"}]));
        assert!(!is_replaced(&world));

        let woken = world.woken(&CONTROLLER, "secrets default/login", |secret| secret["data"] = json!({"a": "Yg=="}));
        assert_eq!(woken, [world.key(POD)]);
        assert!(is_replaced(&world));
    }

    #[test]
    fn a_login_does_not_replace_a_pod_with_another_problem() {
        let mut world = with_failed_pull("RegistryUnreachable");
        world.create("", "secrets", "Secret", "default", "login", json!({"type": LOGIN_TYPE}));
        assert!(!is_replaced(&world));
    }

    #[test]
    fn a_pod_that_waits_for_a_shared_gpu_is_replaced_when_a_plugin_arrives() {
        let container = json!({"name": "web", "resources": {"limits": {SHARED_GPU: "1"}}});
        let mut world = with_pod(json!({"containers": [container]}), json!({"phase": "Pending"}));
        assert!(!is_replaced(&world));

        world.edit("nodes n1", |node| node["status"]["capacity"] = json!({NVIDIA_GPU: "1"}));
        assert!(is_replaced(&world));
    }
}
