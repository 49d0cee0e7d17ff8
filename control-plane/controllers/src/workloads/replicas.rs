//! Keeps the wanted number of pods of a template running: what ReplicaSets and ReplicationControllers have in common.

mod deletion_order;
mod stored_counts;
mod surge_replacement;

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Request, RequestAction, Status, StringMap, Timestamp, TypedObject, TypedResource,
    User,
    json::set_field,
    k8s_openapi::api::core::v1::{Pod, PodTemplateSpec, ResourceQuota},
    resource, rollouts,
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent, writers};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{
    controller_refs::{self, ClaimedObjects},
    pods::{self, ReplicaState},
    requests, time,
    workloads::{compose, finished_tasks, pod_creation, pod_moves, replica_failure},
};

/// A kind whose objects want a number of equal pods.
pub trait ReplicaKind: TypedResource {
    type Status: Serialize + PartialEq;
    /// The user for whom the controller writes.
    const USER: &'static str;

    fn selector(&self) -> Result<LabelSelector, String>;
    fn wanted(&self) -> Option<i32>;
    fn min_ready_seconds(&self) -> Option<i32>;
    fn template(&self) -> Option<&PodTemplateSpec>;
    fn last_status(&self) -> Option<&Self::Status>;
    fn status(set: &TypedObject<Self>, counts: &ReplicaCounts, conditions: Vec<Value>) -> Self::Status;
}

/// What a status says about the pods.
#[derive(Debug, Default, PartialEq)]
pub struct ReplicaCounts {
    pub all: usize,
    pub fully_labeled: usize,
    pub ready: usize,
    pub available: usize,
    pub terminating: usize,
}

impl ReplicaCounts {
    /// Counts finished Compose tasks as available, which is how all clients recognize a complete rollout.
    fn add_finished(&mut self, n_finished: usize) {
        self.all += n_finished;
        self.fully_labeled += n_finished;
        self.ready += n_finished;
        self.available += n_finished;
    }

    /// Kubernetes leaves zeros out.
    pub fn nonzero(&self, count: usize) -> Option<i32> {
        (count > 0).then(|| to_i32(count))
    }
}

pub fn to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Conditions as the type of a kind; `None` if there are none.
pub fn conditions<C: DeserializeOwned>(conditions: Vec<Value>) -> Option<Vec<C>> {
    let typed: Vec<C> = conditions.into_iter().filter_map(|one| serde_json::from_value(one).ok()).collect();
    (!typed.is_empty()).then_some(typed)
}

pub fn all<S: ReplicaKind>(view: &View) -> Vec<Key> {
    view.objects(&S::resource(), None).map(|set| set.key.clone()).collect()
}

pub fn wakes<S: ReplicaKind>(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == S::resource() {
        return vec![key.clone()];
    }
    if key.resource == resource::PODS {
        controller_refs::owners(view, event, |set: &S| set.selector())
    } else {
        Vec::new()
    }
}

pub fn reconcile<S: ReplicaKind>(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let Some(set) = view.get::<S>(key.namespace(), key.name()) else {
        return Plan::nothing();
    };
    let mut plan = Plan::nothing();
    let selector = match set.selector() {
        Ok(selector) => selector,
        Err(error) => {
            plan.because(format!("invalid spec.selector: {error}"));
            return plan;
        }
    };
    let user = User::system(S::USER);
    if let Some(update) = finished_tasks::update_record(view, &user, set.object()) {
        return update;
    }

    let n_finished = finished_tasks::count(view, set.object());
    let wanted = wanted(&set).saturating_sub(n_finished);
    let counted = stored_counts::classify(view, &set, &selector, wanted, now);
    let claims =
        if counted.is_some() { ClaimedObjects::default() } else { ClaimedObjects::of::<Pod, S>(view, &set, &selector) };
    let mut pods = counted.unwrap_or_else(|| ClassifiedPods::classify(view, &set, &claims.own, now));
    let mut conditions = replica_failure::conditions(set.object());

    if !set.meta().is_terminating() && requests::is_namespace_active(view, key.namespace()) {
        plan.requests.extend(claims.adopt_and_release(&user, &set));
        let is_refused = replica_failure::is_refused(set.object());
        if is_refused && view.count_in(&ResourceQuota::resource(), Some(key.namespace())) > 0 {
            // A pod on a failed node counts towards the quota that its replacement needs.
            let lost = pods.replaced.extract_if(.., |pod| pod.meta.is_replaced_for_failed_node());
            plan.requests.extend(lost.map(|pod| requests::delete(&user, pod, DeleteOptions::default())));
        }
        match pods.n_kept.cmp(&wanted) {
            // A pod that is refused must not keep the set from adopting others: a plan is committed whole or not at
            // all.
            Ordering::Less if is_refused && !plan.requests.is_empty() => {}
            Ordering::Less if pods.n_kept + pods.n_awaited >= wanted => {
                plan.because(pod_moves::DELAY_REASON);
            }
            Ordering::Less => {
                let n_missing = wanted - pods.n_kept - pods.n_awaited;
                let n_created = create_missing(&mut plan, view, &user, &set, n_missing, now);
                // They exist as soon as anybody can read this status: a plan is committed whole or not at all.
                pods.counts.all += n_created;
                pods.counts.fully_labeled += n_created;
            }
            Ordering::Greater => {
                let deleted = delete_surplus(&mut plan, view, &user, &set, &pods, wanted, now);
                // Neither a rollout nor the replacement of marked pods may rely on the deleted pods.
                let n_deleted_available = ClassifiedPods::classify(view, &set, &deleted, now).kept_available;
                pods.counts.available -= n_deleted_available;
                pods.kept_available -= n_deleted_available;
            }
            Ordering::Equal => {}
        }
        if pods.n_kept >= wanted {
            conditions.retain(|condition| !replica_failure::is_failure(condition));
        }
        let mut gone = surge_replacement::deletable(&pods.replaced, pods.kept_available, wanted);
        gone.retain(|pod| !surge_replacement::is_evicted_by_move(view, pod));
        plan.requests.extend(gone.iter().map(|pod| requests::delete(&user, pod, DeleteOptions::default())));
        if pods.counts.available < wanted {
            plan.because(format!("{} of {wanted} pods are available", pods.counts.available));
        }
        replica_failure::explain(&mut plan, &conditions);
    }
    pods.counts.add_finished(n_finished);
    let status = S::status(&set, &pods.counts, conditions);
    if set.last_status() != Some(&status) {
        plan.push(requests::update_status(&user, &set, &status));
    }
    plan.requeue_at(pods.next_change);
    plan
}

fn wanted<S: ReplicaKind>(set: &TypedObject<S>) -> usize {
    usize::try_from(set.wanted().unwrap_or(1)).unwrap_or(0)
}

/// Records on the object why its pods cannot be created: a quota is used up, or a policy forbids them.
pub fn refused<S: ReplicaKind>(view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    let set = view.get::<S>(key.namespace(), key.name()).filter(|set| !set.meta().is_terminating());
    let Some((set, selector)) = set.and_then(|set| set.selector().ok().map(|selector| (set, selector))) else {
        return plan;
    };
    let user = User::system(S::USER);
    // The refused plan had a status update in it. Other changes have to be recorded even while pods are refused.
    let counted = stored_counts::classify(view, &set, &selector, wanted(&set), now);
    let claims =
        if counted.is_some() { ClaimedObjects::default() } else { ClaimedObjects::of::<Pod, S>(view, &set, &selector) };
    let mut pods = counted.unwrap_or_else(|| ClassifiedPods::classify(view, &set, &claims.own, now));
    pods.counts.add_finished(finished_tasks::count(view, set.object()));
    let words = replica_failure::refusal_message(why);
    let conditions = replica_failure::with_failure(replica_failure::conditions(set.object()), &words, now);
    let status = S::status(&set, &pods.counts, conditions);
    if set.last_status() != Some(&status) {
        plan.push(requests::update_status(&user, &set, &status));
    }
    replica_failure::record_failure(
        &mut plan,
        view,
        &user,
        set.object(),
        (format!("Error creating: {words}"), why),
        now,
    );
    plan
}

/// The pods of a set, classified and counted.
#[derive(Default)]
struct ClassifiedPods<'a> {
    /// How many pods count: neither terminating nor ended, and not to be replaced.
    n_kept: usize,
    /// The same pods one by one. Complete where there are too many; empty where stored counts are enough.
    kept: Vec<&'a Arc<Object>>,
    kept_available: usize,
    /// Pods that stay until others have replaced them.
    replaced: Vec<&'a Arc<Object>>,
    /// How many pods that are being moved have to exit before they are replaced.
    n_awaited: usize,
    counts: ReplicaCounts,
    /// When a ready pod will count as available.
    next_change: Option<Timestamp>,
}

impl<'a> ClassifiedPods<'a> {
    fn classify<S: ReplicaKind>(
        view: &View,
        set: &TypedObject<S>,
        own: &'a [Arc<Object>],
        now: Timestamp,
    ) -> ClassifiedPods<'a> {
        let min_ready = set.min_ready_seconds().unwrap_or(0);
        let (template_labels, min_uptime) = (template_labels(set), set.template().map_or(0, rollouts::min_uptime));
        let mut pods = ClassifiedPods::default();
        for pod in own {
            let uptime_due = pods::uptime_due(pod, min_uptime, now);
            let replica_state = match pods::replica_state(pod, min_ready, now) {
                ReplicaState::Available if uptime_due.is_some() => ReplicaState::Ready,
                state => state,
            };
            match replica_state {
                ReplicaState::Ended => continue,
                ReplicaState::Terminating => {
                    pods.counts.terminating += 1;
                    pods.n_awaited += usize::from(pod_moves::delays_replacement(view, pod));
                    continue;
                }
                ReplicaState::Available => {
                    pods.counts.ready += 1;
                    pods.counts.available += 1;
                }
                ReplicaState::Ready => {
                    pods.counts.ready += 1;
                    let at = pods::available_at(pod, min_ready, now).max(uptime_due);
                    pods.next_change = [pods.next_change, at].into_iter().flatten().min();
                }
                ReplicaState::Starting => {}
            }
            pods.counts.fully_labeled += usize::from(has_all(&pod.meta.labels, &template_labels));
            pods.counts.all += 1;
            if surge_replacement::starts_first(view, pod) {
                pods.replaced.push(pod);
            } else {
                pods.kept_available += usize::from(replica_state == ReplicaState::Available);
                pods.kept.push(pod);
            }
        }
        pods.n_kept = pods.kept.len();
        pods
    }
}

fn template_labels<S: ReplicaKind>(set: &TypedObject<S>) -> BTreeMap<String, String> {
    let template = set.template().and_then(|template| template.metadata.as_ref());
    template.and_then(|meta| meta.labels.clone()).unwrap_or_default()
}

fn has_all(labels: &StringMap, wanted: &BTreeMap<String, String>) -> bool {
    wanted.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Creates missing pods, and returns how many.
fn create_missing<S: ReplicaKind>(
    plan: &mut Plan,
    view: &View,
    user: &User,
    set: &TypedObject<S>,
    missing: usize,
    now: Timestamp,
) -> usize {
    // A plan is committed whole or not at all. If pods were refused before, they are created one by one, as many as
    // still fit.
    let burst = if replica_failure::is_refused(set.object()) { 1 } else { pod_creation::burst(set.object().size()) };
    let mut object = pod_creation::pod_from_template(set, &set.object().value()["spec"]["template"]);
    let deployment =
        controller_refs::controller_of(view, set.object()).filter(|_| writers::is_of_deployment(set.object()));
    writers::mark_pod(deployment.unwrap_or(set.object()), &mut object);
    compose::mark_first_start(view, set.object(), &mut object);
    compose::takeover::mark_replica(view, set.object(), &mut object);
    compose::drop_joining_affinity(view, set.object(), &mut object);
    super::deployment::prefer_prefetching_node(set.object(), &mut object);
    let names: Vec<String> = pod_creation::names(view, set, set.key().name()).take(missing.min(burst)).collect();
    for name in &names {
        let mut object = object.clone();
        set_field(&mut object, ["metadata", "name"], json!(name));
        plan.push(Request::of::<Pod>(user, set.key().namespace(), name, "", RequestAction::Create { object }));
    }
    let news = requests::ControllerEvent {
        kind: "Normal",
        reason: "SuccessfulCreate",
        message: pod_creation::event_message("Created", &names),
    };
    requests::record_event(plan, view, user, set.object(), news, now);
    names.len()
}

/// Deletes surplus pods, and returns them.
fn delete_surplus<S: ReplicaKind>(
    plan: &mut Plan,
    view: &View,
    user: &User,
    set: &TypedObject<S>,
    pods: &ClassifiedPods<'_>,
    wanted: usize,
    now: Timestamp,
) -> Vec<Arc<Object>> {
    let n_surplus = (pods.kept.len() - wanted).min(pod_creation::burst(set.object().size()));
    let terminating: Vec<_> = deletion_order::victims(view, set, &pods.kept, now).take(n_surplus).cloned().collect();
    let names: Vec<String> = terminating.iter().map(|pod| pod.key.name().to_owned()).collect();
    plan.requests.extend(terminating.iter().map(|pod| requests::delete(user, pod, DeleteOptions::default())));
    let news = requests::ControllerEvent {
        kind: "Normal",
        reason: "SuccessfulDelete",
        message: pod_creation::event_message("Deleted", &names),
    };
    requests::record_event(plan, view, user, set.object(), news, now);
    terminating
}
