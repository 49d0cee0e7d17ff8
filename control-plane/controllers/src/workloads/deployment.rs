//! Replaces the pods of one template by those of another, without a gap.
//!
//! A Deployment owns one ReplicaSet for every template that it has had, up to a limit. A rollout scales the set of the
//! current template up and the others down. There are never more pods in all than `maxSurge` allows, and never fewer
//! available ones than `maxUnavailable` allows. After a rollback, the current template is an old one again.
//!
//! All sizes are decided on `DeploymentRollout`, a draft of the sets as they should be. What differs from the sets as
//! they are is written at the end, one patch for each set.

pub(crate) mod crashes;
mod revision;
pub(crate) mod rolling_update;
mod rollout;
mod status;

use copepod_api::{
    Key, Plan, Timestamp, User,
    k8s_openapi::api::apps::v1::{Deployment, ReplicaSet},
    resource,
    rollouts::{AUTO_ROLLBACK, next_images::NEXT_IMAGES},
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent, WatchEventKind};

use self::rollout::DeploymentRollout;
pub(super) use self::{revision::REVISION_HISTORY, rollout::stop_first::prefer_prefetching_node};
use crate::{
    Controller,
    controller_refs::{self, ClaimedObjects},
    pods, requests, time,
    workloads::{replica_failure, rollout_hold::RolloutHold},
};

pub const CONTROLLER: Controller = Controller {
    name: "deployment-controller",
    wakes,
    all: |view| view.keys(&resource::DEPLOYMENTS),
    reconcile,
    refused: |view, key, why, now| replica_failure::report_refusal(view, USER, key, why, now),
};

const USER: &str = "system:controller:deployment-controller";

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let mut woken = Vec::new();
    if key.resource == resource::DEPLOYMENTS {
        woken.push(key.clone());
    } else if key.resource == resource::REPLICA_SETS {
        for set in [Some(&event.object), event.previous.as_ref()].into_iter().flatten() {
            match set.meta.controller() {
                Some(owner) => {
                    woken.push(Key::new(resource::DEPLOYMENTS, key.name.namespace.clone(), owner.name.as_str()));
                }
                // Without a controller: every Deployment that selects it may adopt it.
                None => woken.extend(controller_refs::may_select::<Deployment>(view, set, |it| selector(it).ok())),
            }
        }
    } else if key.resource == resource::PODS && event.kind != WatchEventKind::Added {
        // A stop-first rollout waits for the last old pod, which its set does not count any more, and for its images.
        // Any rollout waits for the ports of its young pods.
        let n_ports_before = event.previous.as_ref().and_then(|pod| pod.facts().n_listening_ports);
        let is_awaited = event.kind == WatchEventKind::Deleted
            || event.object.facts().n_listening_ports != n_ports_before
            || pods::has_ended(&event.object)
            || event.object.meta.annotations.contains_key(NEXT_IMAGES);
        let may_fail = !pods::is_ready(&event.object) || event.object.facts().restarts > 0;
        let set = event.object.meta.controller().filter(|owner| (is_awaited || may_fail) && owner.kind == "ReplicaSet");
        let set = set.and_then(|owner| view.object(&Key::new(resource::REPLICA_SETS, key.namespace(), &*owner.name)));
        let set = set.filter(|set| is_awaited || set.meta.annotations.get(AUTO_ROLLBACK) == Some("true"));
        if let Some(owner) = set.and_then(|set| set.meta.controller()) {
            woken.push(Key::new(resource::DEPLOYMENTS, key.name.namespace.clone(), owner.name.as_str()));
        }
    }
    woken.sort();
    woken.dedup();
    woken
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    let Some(deployment) = view.get::<Deployment>(key.namespace(), key.name()) else {
        return plan;
    };
    if let Some(waiting) = super::configuration::wait_for_pins(deployment.object()) {
        return waiting;
    }
    let selector = match selector(&deployment) {
        Ok(selector) if !selector.is_everything() => selector,
        Ok(_) => {
            plan.because("spec.selector is empty: it would select every pod");
            return plan;
        }
        Err(error) => {
            plan.because(format!("invalid spec.selector: {error}"));
            return plan;
        }
    };
    let user = User::system(USER);
    let claims = ClaimedObjects::of::<ReplicaSet, Deployment>(view, &deployment, &selector);
    let mut rollout = DeploymentRollout::read(view, &deployment, &claims.own_as());

    let is_deleted = deployment.meta().is_terminating() || !requests::is_namespace_active(view, key.namespace());
    let changes_owners = !claims.adopt.is_empty() || !claims.release.is_empty();
    let mut hold = RolloutHold::default();
    if !is_deleted && !changes_owners {
        hold = rollout.hold(view);
        rollout.review_release(&mut plan, view, &user, &hold, now);
        if rollout.is_rolled_back() || rollout.is_paused() {
            hold = RolloutHold::default();
        }
    }
    if is_deleted {
        // The garbage collector deletes its sets; only the status is kept up to date.
    } else if changes_owners {
        // Sets must belong to the Deployment before they are resized. Their adoption wakes it again.
        plan.requests.extend(claims.adopt_and_release(&user, &deployment));
    } else if rollout.is_paused() || rollout.was_resized() {
        rollout.annotate_revision();
        rollout.scale_proportionally();
        if rollout.is_paused() {
            rollout.clean_up_old_sets();
        }
    } else {
        advance(&mut rollout, view, &hold);
        hold.write(&mut plan, now);
    }
    if rollout.is_complete() {
        rollout.clean_up_old_sets();
    }

    rollout.write(&mut plan, view, &user, now);
    status::write(&mut plan, &user, &rollout, &hold, now);
    plan
}

/// Takes the next step from the old sets to the new one.
fn advance(rollout: &mut DeploymentRollout<'_>, view: &View, hold: &RolloutHold) {
    let to_stop = rollout.sets_to_stop(view);
    if hold.is_holding() {
        // The set exists from now on, so that a failed download is the failure of its revision.
        rollout.ensure_new_set(view);
        if to_stop.is_empty() {
            rollout.scale_up_new_set();
        }
    } else if !rollout.stop_sets(view, &to_stop) {
        rollout.ensure_new_set(view);
        rollout.scale_up_new_set();
        if !rollout.is_recreate() {
            rollout.scale_down_old_sets();
        }
    }
    rollout.note_prefetch(hold);
}

fn selector(deployment: &Deployment) -> Result<LabelSelector, String> {
    let spec = deployment.spec.as_ref().ok_or("spec is missing")?;
    LabelSelector::from_typed(&spec.selector)
}

#[cfg(test)]
mod tests;
