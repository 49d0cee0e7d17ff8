//! Stops the pods of an adoption or a restore, and creates those of a restore again that have no controller.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use copepod_api::{
    Key, Object, Request, RequestAction,
    hazards::{Hazard, HazardKind},
    json::{list_at, remove, text_at},
    k8s_openapi::api::core::v1::Pod,
    resource::PODS,
    volume_operations::{OperationPhase, StoredOperation},
};
use copepod_controllers::storage::claim_users;
use copepod_forecast::workload_of;
use serde_json::json;

use super::step::OperationStep;
use crate::{
    cluster::is_reporting,
    errors::{Halt, OperationError, TaskResult},
    requests::{delete_pod, mover, write_status},
    turn::Turn,
};

/// How long pods may take to stop, and controllers to replace a claim's volume.
const HOLD_TIMEOUT: Duration = Duration::from_mins(10);

/// The pause after a server error has kept a pod from being created.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Lists the pods that use one of these claims, have a node and have not ended.
pub fn bound(step: &OperationStep<'_, '_>, claims: &[String]) -> Vec<Arc<Object>> {
    let pods = claims.iter().flat_map(|claim| claim_users::pods_of(step.view, step.namespace, claim));
    let by_key = BTreeMap::from_iter(pods.filter(|pod| pod.node.is_some()).map(|pod| (&pod.key, pod)));
    by_key.into_values().cloned().collect()
}

/// Returns the hazards of restarting these pods for a restore that has no consent to that. A pod without a running
/// container is down already.
pub fn downtime(step: &OperationStep<'_, '_>, names: &[String]) -> Vec<Hazard> {
    if step.spec.consent.in_use {
        return Vec::new();
    }

    let namespace = step.namespace;
    let is_running = |pod: &Object| {
        let lists = ["status.initContainerStatuses", "status.containerStatuses"];
        lists.into_iter().flat_map(|path| list_at(pod.value(), path)).any(|it| it["state"]["running"].is_object())
    };
    let mut hazards = Vec::new();
    for name in names {
        let Some(pod) = step.view.object(&Key::new(PODS, namespace, name.as_str())).filter(|it| is_running(it)) else {
            continue;
        };
        let effect = if runs_once(pod) {
            format!("delete the pod {namespace}/{name}, which runs only once and is not replaced")
        } else {
            format!("restart the pod {namespace}/{name} once the files have arrived")
        };
        let subject = format!("{namespace}/{}", workload_of(step.view, pod).name);
        let fix = "stop the pods that use the volume first, or allow their restart with --in-use";
        hazards.push(Hazard::new(HazardKind::Downtime, subject, effect).with_fix(fix));
    }
    hazards
}

fn runs_once(pod: &Object) -> bool {
    pod.meta.controller().is_none() && matches!(text_at(pod.value(), "spec.restartPolicy"), "Never" | "OnFailure")
}

/// Fails if the operation has been waiting for too long with its pods held.
pub fn check_timeout(step: &mut OperationStep<'_, '_>) -> TaskResult<()> {
    if !step.turn.has_lasted("hold", HOLD_TIMEOUT) {
        return Ok(());
    }
    let why = format!("still {} after {} minutes", step.status.message, HOLD_TIMEOUT.as_secs() / 60);
    Err(OperationError::Unavailable(why).into())
}

/// Deletes the pods that may have the volumes, and waits for those whose nodes report. Later pods must be held.
pub fn stop(step: &mut OperationStep<'_, '_>, claims: &[String]) -> TaskResult<()> {
    let pods = bound(step, claims);
    if let Some(stopping) = &step.operation.status.stopping {
        let mut remaining = pods.iter().filter(|pod| stopping.contains(&pod.meta.uid));
        return match remaining.find(|pod| is_reporting(step.view, pod.node.as_deref().unwrap_or_default())) {
            Some(pod) => step.wait_for(format!("pod {} to stop", pod.key.name())),
            None => Ok(()),
        };
    }

    for pod in &pods {
        if !pod.meta.is_terminating() {
            step.requests.push(delete_pod(pod));
        }
        if let Some(node) = pod.node.as_deref().filter(|node| !is_reporting(step.view, node)) {
            let pod = pod.key.name();
            step.report(format!(
                "pod {pod} stays Terminating until {node} returns, or you run `copepod delete node/{node}`"
            ));
        }
    }
    step.status.stopping = Some(pods.iter().map(|pod| pod.meta.uid.clone()).collect());
    Err(Halt::Waiting)
}

/// Records a pod that this step deletes for `recreate`, if it has no controller and is meant to keep running. Returns
/// whether a pod will take its place and keep running.
pub fn plan_replacement(step: &mut OperationStep<'_, '_>, pod: &Object) -> bool {
    if pod.meta.is_terminating() {
        return false;
    }
    if let Some(owner) = pod.meta.controller() {
        return owner.kind != "Job";
    }
    // A task that ran again would repeat its changes on the restored data.
    if runs_once(pod) {
        step.warn(format!("warning: pod {} runs only once, and is deleted without a replacement", pod.key.name()));
        return false;
    }

    let mut metadata = pod.value()["metadata"].clone();
    for field in ["resourceVersion", "creationTimestamp", "generation", "managedFields"] {
        remove(&mut metadata, field);
    }
    let mut spec = pod.value()["spec"].clone();
    remove(&mut spec, "ephemeralContainers");
    step.status.recreated_pods.push(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
    true
}

/// Creates a remembered pod again once the operation has released its claims and the name is free. Returns whether that
/// has taken the turn.
pub fn recreate(turn: &mut Turn<'_>, operation: &StoredOperation) -> bool {
    if operation.status.phase < OperationPhase::Arrive || operation.status.recreated_pods.is_empty() {
        return false;
    }
    // The operation reports a server error, such as that of a webhook, and continues meanwhile.
    if turn.refusal().is_some_and(|refusal| refusal.code() >= 500) {
        turn.wake_after(RETRY_INTERVAL);
        return false;
    }

    let namespace = operation.metadata.namespace.as_str();
    for (index, manifest) in operation.status.recreated_pods.iter().enumerate() {
        turn.watch(PODS);
        let name = text_at(manifest, "metadata.name");
        let present = turn.view.object(&Key::new(PODS, namespace, name));
        if present.is_some_and(|pod| pod.meta.uid == text_at(manifest, "metadata.uid")) {
            continue;
        }

        let mut status = operation.status.clone();
        let mut object = status.recreated_pods.remove(index);
        if let Some(metadata) = object.get_mut("metadata") {
            remove(metadata, "uid");
        }

        let mut creation = None;
        if let Some(refusal) = turn.refusal().filter(|refusal| matches!(refusal.code(), 400 | 403 | 404 | 422)) {
            status.notes.push(format!("warning: failed to create pod {name} again: {}", refusal.message()));
        } else if present.is_none() {
            creation = Some(Request::of::<Pod>(&mover(), namespace, name, "", RequestAction::Create { object }));
        }
        turn.submit([write_status(operation, &status)]);
        turn.submit(creation);
        turn.keep_orders();
        return true;
    }
    false
}
