//! Marks the pods of a site that bring a new template while old pods are ready.
//!
//! Such a pod stays unready for as long as it responds with errors and an old pod does not. Its agent cannot tell it from
//! the pod of a rollback, drain or scale-up, which must become ready in any case (`api/src/pod/site_check.rs`).

use copepod_api::{
    Object,
    compose::{PROJECT_LABEL, SERVICE_LABEL, has_site_check},
    json::set_field,
    k8s_openapi::api::core::v1::Pod,
    pod::site_check::TAKEOVER_ANNOTATION,
    releases::{ReleaseCause, ReleasePhase},
    resource::PODS,
    rollouts::REVISION,
};
use copepod_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{controller_refs::controller_of, pods, workloads::deployment::REVISION_HISTORY};

/// Marks a new pod of a ReplicaSet.
pub(in crate::workloads) fn mark_replica(view: &View, set: &Object, pod: &mut Value) {
    let Some(deployment) = controller_of(view, set).filter(|it| it.meta.labels.contains_key(SERVICE_LABEL)) else {
        return;
    };

    // An older set gets pods when one is lost during a rollout, and in an automatic rollback.
    let revision = |set: &Object| set.meta.annotations.get(REVISION)?.parse::<u64>().ok();
    let others = || view.dependents(&deployment.meta.uid).filter(|other| other.key != set.key);
    let is_newest = others().all(|other| revision(other) < revision(set));

    if is_newest && others().flat_map(|other| view.dependents(&other.meta.uid)).any(|old| is_serving(old)) {
        mark(view, deployment, set.meta.annotations.contains_key(REVISION_HISTORY), pod);
    }
}

/// Marks a new pod of a DaemonSet.
pub(in crate::workloads) fn mark_daemon(view: &View, set: &Object, is_old: impl Fn(&Object) -> bool, pod: &mut Value) {
    if set.meta.labels.contains_key(SERVICE_LABEL)
        && view.dependents(&set.meta.uid).any(|other| is_serving(other) && is_old(other))
    {
        mark(view, set, false, pod);
    }
}

fn is_serving(pod: &Object) -> bool {
    pod.key.resource == PODS && pods::is_ready(pod) && !pod.meta.is_terminating()
}

fn mark(view: &View, workload: &Object, is_earlier_template: bool, pod: &mut Value) {
    let Ok(typed) = Pod::deserialize(&*pod) else { return };
    let is_checked = typed.spec.iter().flat_map(|spec| &spec.containers).any(|it| has_site_check(&typed, it));

    if is_checked && !is_rollback(view, workload, is_earlier_template) {
        set_field(pod, ["metadata", "annotations", TAKEOVER_ANNOTATION], json!("true"));
    }
}

/// An earlier template alone proves nothing, because a release that has failed can be applied again.
fn is_rollback(view: &View, workload: &Object, is_earlier_template: bool) -> bool {
    let project = workload.meta.labels.get(PROJECT_LABEL).unwrap_or_default();
    let history = copepod_releases::history(view, workload.key.namespace(), project);

    match history.newest().filter(|release| release.status.phase != ReleasePhase::Succeeded) {
        Some(release) => matches!(release.spec.cause, ReleaseCause::Rollback | ReleaseCause::AutomaticRollback),
        // `rollout undo` makes no release.
        None => is_earlier_template,
    }
}
