//! `pods/eviction`: a deletion that the pod's disruption budget must allow.
//!
//! The allowance is decremented in the transaction that deletes the pod, so two evictions never share one.

use std::sync::Arc;

use copepod_api::{
    DeleteOptions, NodeReadiness, Object, Request, RequestAction, Revision, Status, StatusResult, Timestamp,
    TypedObject, WriteResponse, join_first,
    k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta,
    request::{DeletionPropagation, Disruption},
    resource::{NODES, POD_DISRUPTION_BUDGETS, PODS},
    selector::LabelSelector,
    time,
    validation::field::FieldErrors,
};
use k8s_openapi::api::policy::v1::{Eviction, PodDisruptionBudget};
use serde::Deserialize;
use serde_json::{Value, json};

use super::set_condition;
use crate::{
    KindEntry,
    json::{self, text_at},
    pipeline::{delete_object, store_update, success_status},
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

/// How many evictions may be pending that the budget's controller has not seen yet.
const DISRUPTED_PODS_MAX: usize = 2_000;

/// How many pods the error names.
const BLOCKING_SHOWN_MAX: usize = 3;

pub fn evict(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request) -> StatusResult<WriteResponse> {
    let RequestAction::Create { object } = &request.action else {
        return Err(Status::method_not_allowed("pods/eviction supports only create"));
    };
    let eviction = Eviction::deserialize(object).map_err(|error| {
        Status::bad_request(format!("Eviction in version \"v1\" cannot be handled as a Eviction: {error}"))
    })?;
    let options = options(eviction.delete_options)?;
    let live = LiveObject::find_partial(txn, entry, &request.target)?;
    if let Some(uid) = options.uid.as_ref().filter(|uid| **uid != live.meta.uid) {
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", live.meta.uid);
        return Err(Status::conflict(&live.key.resource, live.key.name(), why));
    }

    if counts_for_budgets(&live) {
        ask_budget(txn, &live)?;
    }
    delete_object(txn, entry, &live, &options, None)?;
    Ok(txn.reply_value(&success_status(Some(201)), true))
}

/// Records in a terminating pod whether its deletion is a disruption.
pub fn mark_disrupted(pod: &mut Value, options: &DeleteOptions, now: Timestamp) {
    if let Some(Disruption { reason, message, also }) = &options.disruption {
        let condition = json!({
            "type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
            "observedGeneration": pod["metadata"]["generation"].as_i64().unwrap_or(1),
        });
        for condition in also.iter().cloned().chain([condition]) {
            set_condition(pod, condition, &time::rfc3339(now));
        }
    }
}

fn options(options: Option<meta::DeleteOptions>) -> StatusResult<DeleteOptions> {
    let options = options.unwrap_or_default();
    let preconditions = options.preconditions.unwrap_or_default();
    let revision = preconditions.resource_version.map(|revision| revision.parse().map(Revision)).transpose();
    let revision =
        revision.map_err(|_| Status::bad_request("deleteOptions.preconditions.resourceVersion: must be a number"))?;
    Ok(DeleteOptions {
        grace_period_seconds: options.grace_period_seconds,
        propagation: match options.propagation_policy.as_deref() {
            None => None,
            Some("Orphan") => Some(DeletionPropagation::Orphan),
            Some("Background") => Some(DeletionPropagation::Background),
            Some("Foreground") => Some(DeletionPropagation::Foreground),
            Some(other) => {
                let mut errors = FieldErrors::default();
                errors.not_supported("propagationPolicy", other, &["Foreground", "Background", "Orphan"]);
                return Err(Status::bad_request(errors.causes()[0].message.clone().unwrap_or_default()));
            }
        },
        uid: preconditions.uid,
        revision,
        disruption: Some(Disruption {
            reason: "EvictionByEvictionAPI".into(),
            message: "Eviction API: evicting".into(),
            also: Vec::new(),
        }),
        is_reviewed: false,
    })
}

/// A pod that has finished, has not started, or is terminating already does not count for budgets.
fn counts_for_budgets(pod: &LiveObject) -> bool {
    let phase = text_at(pod.value(), "status.phase");
    !pod.meta.is_terminating() && !["Succeeded", "Failed", "Pending"].contains(&phase)
}

/// Whether a pod is ready and stays so. Pods on a lost node do not count: they will be evicted, even if their status
/// does not say so yet.
fn is_healthy(txn: &WriteTxn<'_>, pod: &Object) -> bool {
    let facts = pod.facts();
    let node = pod.node.as_ref().and_then(|node| txn.get(&NODES, "", node));
    let is_lost = node.is_some_and(|node| node.node_facts().health == NodeReadiness::Unknown);
    facts.is_ready && !facts.has_ended() && !pod.meta.is_terminating() && !is_lost
}

fn selector(budget: &PodDisruptionBudget) -> Option<LabelSelector> {
    let typed = budget.spec.as_ref()?.selector.as_ref()?;
    LabelSelector::from_typed(typed).ok()
}

/// Takes one disruption from the pod's budget, or returns an error with the pods that block it.
fn ask_budget(txn: &mut WriteTxn<'_>, pod: &Arc<Object>) -> StatusResult<()> {
    let namespace = pod.key.namespace();
    let budgets: Vec<TypedObject<PodDisruptionBudget>> = txn
        .view
        .list::<PodDisruptionBudget>(Some(namespace))
        .filter(|budget| selector(budget).is_some_and(|selector| selector.matches(&pod.meta.labels)))
        .collect();
    let budget = match &budgets[..] {
        [] => return Ok(()),
        [budget] => budget,
        several => {
            let names: Vec<&str> = several.iter().map(|budget| budget.key().name()).collect();
            return Err(Status::new(
                500,
                "InternalError",
                format!(
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support: {}",
                    names.join(", ")
                ),
            ));
        }
    };
    let name = budget.key().name();
    let empty = Default::default();
    let status = budget.status.as_ref().unwrap_or(&empty);
    let desired = status.desired_healthy.unwrap_or(0);
    // The budget's status is as old as its controller's last run, and pods may have failed since: after a change of
    // leader, for seconds.
    let healthy = pods_of(txn, budget).filter(|pod| is_healthy(txn, pod)).count();
    let healthy = i32::try_from(healthy).unwrap_or(i32::MAX).min(status.current_healthy.unwrap_or(0));
    let allowed = status.disruptions_allowed.unwrap_or(0).min(healthy - desired);
    let policy = budget.spec.as_ref().and_then(|spec| spec.unhealthy_pod_eviction_policy.as_deref());
    if !pod.facts().is_ready && (policy == Some("AlwaysAllow") || (healthy >= desired && desired > 0)) {
        return Ok(());
    }

    if status.observed_generation.unwrap_or(0) < budget.meta().generation {
        let why = format!("The disruption budget {name} is still being processed by the server.");
        return Err(refusal().with_cause("DisruptionBudget", "", why));
    }
    if allowed <= 0 {
        let why = format!(
            "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently{}",
            blocking(txn, budget)
        );
        return Err(refusal().with_cause("DisruptionBudget", "", why));
    }
    if status.disrupted_pods.as_ref().map_or(0, |pods| pods.len()) >= DISRUPTED_PODS_MAX {
        let resource = POD_DISRUPTION_BUDGETS;
        return Err(Status::forbidden(
            &resource,
            name,
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }

    let mut new = budget.object().value().clone();
    let now = time::rfc3339(txn.now);
    if let Some(status) = json::object(&mut new, "status") {
        json::set(status, "disruptionsAllowed", allowed - 1);
        if let Some(disrupted) = json::object(status, "disruptedPods") {
            json::set(disrupted, pod.key.name(), &*now);
        }
    }
    if allowed == 1 {
        let condition = json!({
            "type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods", "message": "",
            "observedGeneration": status.observed_generation.unwrap_or(0),
        });
        set_condition(&mut new, condition, &now);
    }
    let Some(entry) = crate::entry(&POD_DISRUPTION_BUDGETS, "v1") else { return Ok(()) };
    store_update(txn, entry, &LiveObject::whole(budget.object().clone()), &new).map(|_| ())
}

/// The error has no `Retry-After`: client libraries would wait silently, and hide from users what blocks the eviction.
fn refusal() -> Status {
    Status::new(429, "TooManyRequests", "Cannot evict pod as it would violate the pod's disruption budget.")
}

fn pods_of<'a>(
    txn: &'a WriteTxn<'_>,
    budget: &'a TypedObject<PodDisruptionBudget>,
) -> impl Iterator<Item = &'a Arc<Object>> {
    let selector = selector(budget).unwrap_or_else(LabelSelector::nothing);
    let pods = txn.view.objects(&PODS, Some(budget.key().namespace()));
    pods.filter(move |pod| selector.matches(&pod.meta.labels))
}

/// The pods of a budget that are not ready. The eviction can succeed when they are.
fn blocking(txn: &WriteTxn<'_>, budget: &TypedObject<PodDisruptionBudget>) -> String {
    let names: Vec<&str> = pods_of(txn, budget).filter(|pod| !is_healthy(txn, pod)).map(|pod| pod.key.name()).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("; pod {} is not ready", names[0]),
        _ => format!("; pods {} are not ready", join_first(&names, BLOCKING_SHOWN_MAX)),
    }
}
