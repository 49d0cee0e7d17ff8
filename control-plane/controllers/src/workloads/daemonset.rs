//! Keeps a pod on each node that is eligible, for example to gather logs or metrics there, or to look after a device.
//!
//! A plan does one of three things, and the next view leads to the next one. First the set adopts what it may adopt;
//! then its template gets a revision; then pods are created and deleted (`pod_changes`).

mod daemon_nodes;
pub(crate) mod node_eligibility;
mod pod;
mod pod_changes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Request, RequestAction, Status, Timestamp, TypedResource, User,
    json::set_field,
    k8s_openapi::api::{
        apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus},
        core::v1::{Pod, PodSpec},
    },
    resource,
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use self::{daemon_nodes::DaemonNodes, pod_changes::DaemonPodChanges};
use crate::{
    Controller,
    controller_refs::{self, ClaimedObjects},
    pods, requests, time,
    workloads::{
        compose::takeover,
        controller_revisions::{TemplateRevision, TemplateRevisions},
        pod_creation, replica_failure,
        replicas::{self, to_i32},
        rollout_hold::RolloutHold,
        set_context::SetContext,
    },
};

pub const CONTROLLER: Controller = Controller { name: "daemonset-controller", wakes, all, reconcile, refused };

fn all(view: &View) -> Vec<Key> {
    view.keys(&DaemonSet::resource())
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let resource = &event.object.key.resource;
    if *resource == DaemonSet::resource() {
        vec![event.object.key.clone()]
    } else if *resource == resource::NODES && affects_eligibility(event) {
        all(view)
    } else if *resource == resource::PODS || *resource == ControllerRevision::resource() {
        controller_refs::owners(view, event, selector)
    } else {
        Vec::new()
    }
}

/// Whether a change of a node can change which pods it should have.
fn affects_eligibility(event: &WatchEvent) -> bool {
    let now = &event.object;
    event.kind == WatchEventKind::Deleted
        || event.previous.as_ref().is_none_or(|before| {
            before.meta.labels != now.meta.labels || before.node_facts().taints != now.node_facts().taints
        })
}

fn selector(set: &DaemonSet) -> Result<LabelSelector, String> {
    LabelSelector::from_typed(&set.spec.as_ref().ok_or("spec is missing")?.selector)
}

type DaemonSetContext<'a> = SetContext<'a, DaemonSet, DaemonSetSpec>;

impl<'a> DaemonSetContext<'a> {
    fn template(&self) -> Option<&'a PodSpec> {
        self.spec.template.spec.as_ref()
    }

    fn revisions(&self, own: &[Arc<Object>]) -> TemplateRevisions {
        let collisions = self.set.status.as_ref().and_then(|status| status.collision_count).unwrap_or(0);
        TemplateRevisions::read(self.view, self.user, self.set, own, (pod::HASH, collisions))
    }

    fn claim(&self, selector: &LabelSelector) -> (ClaimedObjects, ClaimedObjects) {
        let pods = ClaimedObjects::of::<Pod, DaemonSet>(self.view, self.set, selector);
        (pods, self.claim_revisions(selector))
    }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:daemon-set-controller");
    let mut plan = Plan::nothing();
    let Some(set) = view.get::<DaemonSet>(key.namespace(), key.name()) else { return plan };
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
    let work = DaemonSetContext { view, user: &user, set: &set, spec, now };
    let (pods, revisions) = work.claim(&selector);
    let posts = DaemonNodes::of(&work, &pods.own);
    let history = work.revisions(&revisions.own);
    if set.meta().is_terminating() || !requests::is_namespace_active(view, key.namespace()) {
        // The garbage collector deletes what the set has; only the status is kept up to date.
        write_status(&mut plan, &work, &posts, &history, &RolloutHold::default());
        return plan;
    }
    plan.requests.extend(pods.adopt_and_release(&user, &set));
    plan.requests.extend(revisions.adopt_and_release(&user, &set));
    if !plan.requests.is_empty() {
        return plan;
    }
    if let Some(request) = history.request.clone() {
        plan.push(request);
        write_status(&mut plan, &work, &posts, &history, &RolloutHold::default());
        return plan;
    }
    let is_refused = replica_failure::is_refused(set.object());
    let draft = pod_changes::draft(&work, &posts, &history.update, is_refused);
    create(&mut plan, &work, &history.update, &draft);
    delete(&mut plan, &work, &draft);
    let used: BTreeSet<&str> = pods.own.iter().filter_map(|pod| pod.meta.labels.get(pod::HASH)).collect();
    plan.requests.extend(history.truncate_history(&user, used, spec.revision_history_limit));
    write_status(&mut plan, &work, &posts, &history, &draft.hold);
    draft.hold.write(&mut plan, now);
    plan.requeue_at(draft.requeue_at);
    plan
}

fn create(plan: &mut Plan, work: &DaemonSetContext<'_>, revision: &TemplateRevision, draft: &DaemonPodChanges<'_>) {
    let Some(template) = work.template().filter(|_| !draft.create.is_empty()) else { return };
    let names: Vec<String> =
        pod_creation::names(work.view, work.set, work.set.key().name()).take(draft.create.len()).collect();
    for (node, name) in draft.create.iter().zip(&names) {
        let mut object = pod::for_node(work.set, template, revision, node);
        let is_old = |other: &Object| other.meta.labels.get(pod::HASH) != Some(revision.hash.as_str());
        takeover::mark_daemon(work.view, work.set.object(), is_old, &mut object);
        set_field(&mut object, ["metadata", "name"], json!(name));
        plan.push(Request::of::<Pod>(
            work.user,
            work.set.key().namespace(),
            name,
            "",
            RequestAction::Create { object },
        ));
    }
    work.record_event(plan, "Normal", "SuccessfulCreate", pod_creation::event_message("Created", &names));
}

fn delete(plan: &mut Plan, work: &DaemonSetContext<'_>, draft: &DaemonPodChanges<'_>) {
    let named = |pods: &[&Arc<Object>]| pods.iter().map(|pod| pod.key.name().to_owned()).collect::<Vec<_>>();
    plan.requests.extend(draft.delete.iter().map(|pod| requests::delete(work.user, pod, DeleteOptions::default())));
    if !draft.failed.is_empty() {
        let message =
            format!("Found failed daemon {}; replacing it", pod_creation::pod_list("pod", &named(&draft.failed)));
        work.record_event(plan, "Warning", "FailedDaemonPod", message);
    }
    if !draft.delete.is_empty() {
        work.record_event(
            plan,
            "Normal",
            "SuccessfulDelete",
            pod_creation::event_message("Deleted", &named(&draft.delete)),
        );
    }
}

/// Updates the status, and requeues the set for the time when the status changes by itself.
fn write_status(
    plan: &mut Plan,
    work: &DaemonSetContext<'_>,
    posts: &DaemonNodes<'_>,
    history: &TemplateRevisions,
    hold: &RolloutHold,
) {
    let mut conditions = replica_failure::conditions(work.set.object());
    if posts.wanted().all(|post| !post.pods.is_empty()) {
        conditions.retain(|condition| !replica_failure::is_failure(condition));
    }
    replica_failure::explain(plan, &conditions);
    hold.update_conditions(&mut conditions, work.now);
    let status = status(work, posts, history, conditions);
    if work.set.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(work.user, work.set, &status));
    }
    let min_ready = work.spec.min_ready_seconds.unwrap_or(0);
    let ready = posts
        .wanted()
        .flat_map(|post| post.staying())
        .filter_map(|pod| pods::available_at(pod, min_ready, work.now).max(work.uptime_due(pod)));
    plan.requeue_at(ready.filter(|at| *at > work.now).min());
}

fn status(
    work: &DaemonSetContext<'_>,
    posts: &DaemonNodes<'_>,
    history: &TemplateRevisions,
    conditions: Vec<Value>,
) -> DaemonSetStatus {
    let count =
        |is: &dyn Fn(&Object) -> bool| to_i32(posts.wanted().filter(|post| post.staying().any(|pod| is(pod))).count());
    let wanted = to_i32(posts.wanted().count());
    let available = count(&|pod| work.is_proven(pod));
    let some = |count: i32| (count > 0).then_some(count);
    let misplaced = posts
        .all
        .iter()
        .filter(|post| post.fit != node_eligibility::NodeEligibility::ShouldRun && !post.pods.is_empty());
    DaemonSetStatus {
        collision_count: some(history.collisions),
        conditions: replicas::conditions(conditions),
        current_number_scheduled: to_i32(posts.wanted().filter(|post| !post.pods.is_empty()).count()),
        desired_number_scheduled: wanted,
        number_available: some(available),
        number_misscheduled: to_i32(misplaced.count()),
        number_ready: count(&pods::is_ready),
        number_unavailable: some(wanted - available),
        observed_generation: Some(work.set.meta().generation),
        updated_number_scheduled: some(count(&|pod| pod::is_of(pod, &history.update))),
    }
}

/// Records on the set, and as an event, why a pod cannot be created: a quota is used up, or a policy forbids it.
fn refused(view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let user = User::system("system:controller:daemon-set-controller");
    let mut plan = Plan::nothing();
    let set = view.get::<DaemonSet>(key.namespace(), key.name()).filter(|set| !set.meta().is_terminating());
    let Some((set, selector)) = set.and_then(|set| selector(&set).ok().map(|selector| (set, selector))) else {
        return plan;
    };
    let Some(spec) = set.spec.as_ref() else { return plan };
    let work = DaemonSetContext { view, user: &user, set: &set, spec, now };
    let (pods, revisions) = work.claim(&selector);
    // The refused plan had a status update in it. Other changes have to be recorded even while pods are refused.
    let (posts, history) = (DaemonNodes::of(&work, &pods.own), work.revisions(&revisions.own));
    let words = replica_failure::refusal_message(why);
    let conditions = replica_failure::with_failure(replica_failure::conditions(set.object()), &words, now);
    let status = status(&work, &posts, &history, conditions);
    if set.status.as_ref() != Some(&status) {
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
