//! Keeps pods with an identity: each has a number, a stable name, and storage that waits for it.
//!
//! A plan does one of three things, and the next view leads to the next one. First the set adopts what it may adopt;
//! then its template gets a revision; then pods are created and deleted (`pod_changes`), with their claims
//! (`volume_claims`).

mod history;
mod identity;
mod ordinal_pods;
mod pod_changes;
#[cfg(test)]
mod tests;
mod volume_claims;

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Request, RequestAction, Status, Timestamp, TypedResource, User,
    k8s_openapi::api::{
        apps::v1::{ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus},
        core::v1::{PersistentVolumeClaim, Pod},
    },
    pod::CLAIM_TEMPLATES_MAX,
    resource,
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::Value;

use self::{history::StatefulSetHistory, ordinal_pods::OrdinalPods, pod_changes::StatefulPodChanges};
use crate::{
    Controller,
    controller_refs::{self, ClaimedObjects},
    pods, requests, time,
    workloads::{
        pod_creation, replica_failure,
        replicas::{self, to_i32},
        set_context::SetContext,
    },
};

pub const CONTROLLER: Controller = Controller { name: "statefulset-controller", wakes, all, reconcile, refused };

fn all(view: &View) -> Vec<Key> {
    view.keys(&StatefulSet::resource())
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (key, is_gone) = (&event.object.key, event.kind == WatchEventKind::Deleted);
    let named = |name: &str| Key::new(StatefulSet::resource(), key.name.namespace.clone(), name);
    let mut woken = Vec::new();
    if key.resource == StatefulSet::resource() {
        woken.push(key.clone());
    } else if key.resource == resource::PODS || key.resource == ControllerRevision::resource() {
        woken = controller_refs::owners(view, event, selector);
        // Whatever the pod belonged to, its name is free now.
        let set = identity::set_name(key.name()).filter(|_| is_gone && key.resource == resource::PODS).map(named);
        woken.extend(set.filter(|set| view.object(set).is_some()));
    } else if key.resource == PersistentVolumeClaim::resource() && is_gone {
        let sets = view.list::<StatefulSet>(Some(key.namespace()));
        woken.extend(sets.filter(|set| volume_claims::is_of(set, key.name())).map(|set| set.key().clone()));
    }
    woken.sort();
    woken.dedup();
    woken
}

fn selector(set: &StatefulSet) -> Result<LabelSelector, String> {
    let spec = set.spec.as_ref().ok_or("spec is missing")?;
    LabelSelector::from_typed(&spec.selector)
}

type StatefulSetContext<'a> = SetContext<'a, StatefulSet, StatefulSetSpec>;

impl StatefulSetContext<'_> {
    fn replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1).max(0)
    }

    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:statefulset-controller");
    let mut plan = Plan::nothing();
    let Some(set) = view.get::<StatefulSet>(key.namespace(), key.name()) else { return plan };
    if let Some(waiting) = super::configuration::wait_for_pins(set.object()) {
        return waiting;
    }
    let selector = match selector(&set) {
        Ok(selector) => selector,
        Err(error) => {
            plan.because(format!("invalid spec.selector: {error}"));
            return plan;
        }
    };
    let Some(spec) = set.spec.as_ref() else { return plan };
    let work = StatefulSetContext { view, user: &user, set: &set, spec, now };
    if let Some(templates) = spec.volume_claim_templates.as_ref().filter(|all| all.len() > CLAIM_TEMPLATES_MAX) {
        let n = templates.len();
        let why = format!("skipped: spec.volumeClaimTemplates has {n} items; the limit is {CLAIM_TEMPLATES_MAX}");
        plan.because(&why);
        work.record_event(&mut plan, "Warning", "LimitExceeded", why);
        return plan;
    }
    let (pods, revisions) = claim(&work, &selector);
    let members = OrdinalPods::of(&work, &pods.own);

    if set.meta().is_terminating() || !requests::is_namespace_active(view, key.namespace()) {
        // The garbage collector deletes what the set has; only the status is kept up to date.
        write_status(&mut plan, &work, &members, &StatusRevisions::known(&set), &StatefulPodChanges::default());
        return plan;
    }
    plan.requests.extend(pods.adopt_and_release(&user, &set));
    plan.requests.extend(revisions.adopt_and_release(&user, &set));
    if !plan.requests.is_empty() {
        return plan;
    }
    let history = StatefulSetHistory::read(&work, &revisions.own);
    let names = StatusRevisions::of(&history);
    if let Some(request) = history.revisions.request.clone() {
        plan.push(request);
        write_status(&mut plan, &work, &members, &names, &StatefulPodChanges::default());
        return plan;
    }
    let is_refused = replica_failure::is_refused(set.object());
    let draft = pod_changes::draft(&work, &members, &history.update().name, is_refused);
    repair_pods(&mut plan, &work, &members);
    create(&mut plan, &work, &members, &history, &draft);
    delete(&mut plan, &work, &draft);
    plan.requests.extend(history.truncate_history(&work, members.all()));
    write_status(&mut plan, &work, &members, &names, &draft);
    plan.requeue_at(members.next_change());
    draft.hold.write(&mut plan, now);
    plan.reasons.extend(draft.waits);
    plan
}

/// The pods and revisions of the set. Only a pod with a matching name can be one of its pods.
fn claim(work: &StatefulSetContext<'_>, selector: &LabelSelector) -> (ClaimedObjects, ClaimedObjects) {
    let mut pods = ClaimedObjects::of::<Pod, StatefulSet>(work.view, work.set, selector);
    let set = work.set.key().name();
    let is_member = |pod: &Arc<Object>| identity::ordinal(set, pod.key.name()).is_some();
    pods.adopt.retain(is_member);
    let strangers = pods.own.extract_if(.., |pod| !is_member(pod));
    let strangers = strangers.filter(|pod| pod.meta.controller().is_some() && !pod.meta.is_terminating());
    pods.release.extend(strangers);
    (pods, work.claim_revisions(selector))
}

/// Repairs existing pods: their labels, their claims, and the owners of the claims.
fn repair_pods(plan: &mut Plan, work: &StatefulSetContext<'_>, members: &OrdinalPods<'_>) {
    for (ordinal, pod) in members.wanted() {
        plan.requests.extend(volume_claims::apply_retention_policy(work, ordinal, pod, false));
        if pod.meta.is_terminating() {
            continue;
        }
        plan.requests.extend(identity::label_patch(pod, ordinal).map(|patch| requests::patch(work.user, pod, patch)));
        if pods::is_pending(pod) {
            plan.requests.extend(volume_claims::missing_claims(work, ordinal));
        }
    }
    for (ordinal, pod) in members.surplus() {
        plan.requests.extend(volume_claims::apply_retention_policy(work, ordinal, pod, true));
    }
}

fn create(
    plan: &mut Plan,
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'_>,
    history: &StatefulSetHistory,
    draft: &StatefulPodChanges<'_>,
) {
    let (set, namespace) = (work.set.key().name(), work.set.key().namespace());
    let mut claims = Vec::new();
    let mut names = Vec::new();
    for ordinal in &draft.create {
        let name = identity::name(set, *ordinal);
        for claim in volume_claims::missing_claims(work, *ordinal) {
            claims.push(format!("create Claim {} Pod {name} in StatefulSet {set} success", claim.target.name));
            plan.push(claim);
        }
        let is_held = draft.hold.is_holding() && work.replicas() == 1;
        let revision = if is_held { &history.current } else { history.of(work, *ordinal, members.range.start) };
        let object = identity::pod(work.set, *ordinal, &revision.template, &revision.name);
        plan.push(Request::of::<Pod>(work.user, namespace, &name, "", RequestAction::Create { object }));
        names.push(name);
    }
    for message in claims.into_iter().take(pod_creation::NAMES_IN_EVENT) {
        work.record_event(plan, "Normal", "SuccessfulCreate", message);
    }
    if !names.is_empty() {
        let message = format!("create {} in StatefulSet {set} successful", pod_creation::pod_list("Pod", &names));
        work.record_event(plan, "Normal", "SuccessfulCreate", message);
    }
}

fn delete(plan: &mut Plan, work: &StatefulSetContext<'_>, draft: &StatefulPodChanges<'_>) {
    let names: Vec<String> = draft.delete.iter().map(|pod| pod.key.name().to_owned()).collect();
    plan.requests.extend(draft.delete.iter().map(|pod| requests::delete(work.user, pod, DeleteOptions::default())));
    if !names.is_empty() {
        let set = work.set.key().name();
        let message = format!("delete {} in StatefulSet {set} successful", pod_creation::pod_list("Pod", &names));
        work.record_event(plan, "Normal", "SuccessfulDelete", message);
    }
}

/// The names of the revisions in a status.
struct StatusRevisions {
    current: String,
    update: String,
    collisions: Option<i32>,
}

impl StatusRevisions {
    fn of(history: &StatefulSetHistory) -> StatusRevisions {
        StatusRevisions {
            current: history.current.name.clone(),
            update: history.update().name.clone(),
            collisions: Some(history.revisions.collisions),
        }
    }

    fn known(set: &StatefulSet) -> StatusRevisions {
        let status = set.status.clone().unwrap_or_default();
        StatusRevisions {
            current: status.current_revision.unwrap_or_default(),
            update: status.update_revision.unwrap_or_default(),
            collisions: status.collision_count,
        }
    }
}

fn write_status(
    plan: &mut Plan,
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'_>,
    names: &StatusRevisions,
    draft: &StatefulPodChanges<'_>,
) {
    let mut conditions = replica_failure::conditions(work.set.object());
    if members.n_missing() == 0 {
        conditions.retain(|condition| !replica_failure::is_failure(condition));
    }
    replica_failure::explain(plan, &conditions);
    let status = status(work, members, names, draft, conditions);
    if work.set.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(work.user, work.set, &status));
    }
}

fn status(
    work: &StatefulSetContext<'_>,
    members: &OrdinalPods<'_>,
    names: &StatusRevisions,
    draft: &StatefulPodChanges<'_>,
    mut conditions: Vec<Value>,
) -> StatefulSetStatus {
    draft.hold.update_conditions(&mut conditions, work.now);

    // A pod that this plan deletes is gone or terminating when the next one is made.
    let doomed: BTreeSet<&str> = draft.delete.iter().map(|pod| pod.meta.uid.as_str()).collect();
    let counts = |pod: &Object| !pod.meta.is_terminating() && !doomed.contains(pod.meta.uid.as_str());
    let count = |is: &dyn Fn(&Object) -> bool| to_i32(members.all().filter(|pod| is(pod)).count());
    let of = |name: &str| count(&|pod| counts(pod) && identity::revision(pod) == Some(name));
    let some = |count: i32| (count > 0).then_some(count);
    let text = |name: &str| (!name.is_empty()).then(|| name.to_owned());
    let (replicas, updated) = (count(&|_| true), of(&names.update));
    let ready = count(&|pod| pods::is_ready(pod) && !pods::has_ended(pod));
    let strategy = work.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref());
    // The rollout is over when every pod is new and ready; from then on the new revision is the current one.
    let is_over = strategy != Some("OnDelete")
        && [replicas, updated, ready] == [work.replicas(); 3]
        && !members.all().any(|pod| members.is_young(pod));
    // A single pod that is held comes back with the revision that it has, even if its rollout never finished.
    let held = members.all().find(|_| draft.hold.is_holding() && work.replicas() == 1);
    let unfinished = held.and_then(|pod| identity::revision(pod)).unwrap_or(&names.current);
    let current = if is_over { &names.update } else { unfinished };
    StatefulSetStatus {
        replicas,
        ready_replicas: some(ready),
        available_replicas: Some(count(&|pod| members.is_relied_on(pod))),
        current_replicas: some(of(current)),
        updated_replicas: some(updated),
        current_revision: text(current),
        update_revision: text(&names.update),
        collision_count: names.collisions,
        observed_generation: Some(work.set.meta().generation),
        conditions: replicas::conditions(conditions),
    }
}

/// Records on the set, and as an event, why a pod cannot be created: a quota is used up, or a policy forbids it.
fn refused(view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:statefulset-controller");
    let mut plan = Plan::nothing();
    let set = view.get::<StatefulSet>(key.namespace(), key.name()).filter(|set| !set.meta().is_terminating());
    let Some((set, selector)) = set.and_then(|set| selector(&set).ok().map(|selector| (set, selector))) else {
        return plan;
    };
    let Some(spec) = set.spec.as_ref() else { return plan };
    let work = StatefulSetContext { view, user: &user, set: &set, spec, now };
    let (pods, revisions) = claim(&work, &selector);
    let (members, history) = (OrdinalPods::of(&work, &pods.own), StatefulSetHistory::read(&work, &revisions.own));
    let first = pod_changes::draft(&work, &members, &history.update().name, true).create.first().copied();
    let Some(first) = first.filter(|_| history.revisions.request.is_none()) else { return plan };

    // The refused plan had a status update in it. Other changes have to be recorded even while pods are refused.
    let message = why.message();
    let conditions = replica_failure::with_failure(replica_failure::conditions(set.object()), message, now);
    let status = status(&work, &members, &StatusRevisions::of(&history), &StatefulPodChanges::default(), conditions);
    if set.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(&user, &set, &status));
    }
    let (name, set) = (identity::name(key.name(), first), key.name());
    let message = format!("create Pod {name} in StatefulSet {set} failed error: {message}");
    replica_failure::record_failure(&mut plan, view, &user, work.set.object(), (message, why), now);
    plan
}
