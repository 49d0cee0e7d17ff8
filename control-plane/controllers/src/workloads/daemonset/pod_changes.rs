//! Which pods of a DaemonSet are created and deleted now.
//!
//! First each node gets the pod that it lacks and loses surplus ones. When nothing of that is left to do, a new
//! template is rolled out over the nodes. The rules are those of
//! <https://kubernetes.io/docs/tasks/manage-daemon/update-daemon-set/> and, for `maxSurge`, of KEP-1591. One is ours: a
//! node on which no pod may be started any more keeps the old one, as nothing would replace it.

use std::sync::Arc;

use copepod_api::{Key, Object, Timestamp, persistent_volumes::is_reachable, resource::NODES};
use copepod_store::writers::{is_single_pod, stop_first_claims};

use super::{
    DaemonSetContext,
    daemon_nodes::{DaemonNode, DaemonNodes},
    node_eligibility::NodeEligibility,
    pod,
};
use crate::{
    int_or_percent::{self, Round},
    pods::{self, ReplicaState},
    time,
    workloads::{controller_revisions::TemplateRevision, pod_creation, rollout_hold::RolloutHold},
};

/// A pod that fails as soon as it starts is replaced no more often than that, in seconds.
const FAILURE_PAUSE: i64 = 10;

#[derive(Default)]
pub struct DaemonPodChanges<'a> {
    /// The nodes to make pods for.
    pub create: Vec<&'a str>,
    pub delete: Vec<&'a Arc<Object>>,
    /// Those in `delete` that have failed.
    pub failed: Vec<&'a Arc<Object>>,
    pub requeue_at: Option<Timestamp>,
    pub hold: RolloutHold,
}

impl DaemonPodChanges<'_> {
    fn is_empty(&self) -> bool {
        self.create.is_empty() && self.delete.is_empty()
    }
}

/// `is_refused`: pods were refused before, so they are created one by one, as many as still fit.
pub fn draft<'a>(
    work: &DaemonSetContext<'_>,
    posts: &DaemonNodes<'a>,
    newest: &TemplateRevision,
    is_refused: bool,
) -> DaemonPodChanges<'a> {
    let limits = Limits::of(work, posts);
    let mut draft = DaemonPodChanges { delete: posts.strays.clone(), ..DaemonPodChanges::default() };
    for post in &posts.all {
        adjust_node(&mut draft, work, post, newest, limits.surge > 0);
    }
    if draft.is_empty() && work.is_rolling() {
        if limits.surge > 0 {
            surge(&mut draft, work, posts, newest, limits.surge);
        } else {
            replace(&mut draft, work, posts, newest, limits.unavailable);
        }
    }
    let burst = pod_creation::burst(work.set.object().size());
    draft.create.truncate(if is_refused { 1 } else { burst });
    draft.delete.truncate(burst);
    draft
}

/// How many nodes may have one pod too many, or none that works, during a rollout.
struct Limits {
    surge: usize,
    unavailable: usize,
}

impl Limits {
    fn of(work: &DaemonSetContext<'_>, posts: &DaemonNodes<'_>) -> Limits {
        let wanted = i32::try_from(posts.wanted().count()).unwrap_or(i32::MAX);
        let strategy = work.spec.update_strategy.as_ref().filter(|_| work.is_rolling());
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let share = |stated: Option<&_>| {
            stated.map(|value| usize::try_from(int_or_percent::resolve(value, wanted, Round::Up)).unwrap_or(0))
        };
        let surge = share(rolling.and_then(|rolling| rolling.max_surge.as_ref())).unwrap_or(0);
        let unavailable = share(rolling.and_then(|rolling| rolling.max_unavailable.as_ref())).unwrap_or(1);

        // A second writer would be held, and the rollout must not wait for pods that their volume keeps from running.
        let claims = stop_first_claims(work.view, work.set.object());
        if !claims.is_empty() {
            let excluded = posts.wanted().filter(|post| claims.iter().any(|claim| may_exclude(work, claim, post.node)));
            return Limits { surge: 0, unavailable: unavailable.max(1).saturating_add(excluded.count()) };
        }

        // If both were zero, nothing would ever move.
        Limits { surge, unavailable: if surge == 0 { unavailable.max(1) } else { unavailable } }
    }
}

/// Returns whether a PVC may keep the pod of a node from running. A `hostPath` PV can be on all nodes.
fn may_exclude(work: &DaemonSetContext<'_>, claim: &str, node: &str) -> bool {
    let (view, namespace) = (work.view, work.set.object().key.namespace());
    let Some(volume) = view.bound_volume(namespace, claim) else { return true };
    let (Some(spec), Some(object)) = (&volume.spec, view.object(&Key::new(NODES, "", node))) else { return true };

    is_single_pod(view, namespace, claim) || !is_reachable(spec, node, |label| object.meta.labels.get(label))
}

fn adjust_node<'a>(
    draft: &mut DaemonPodChanges<'a>,
    work: &DaemonSetContext<'_>,
    post: &DaemonNode<'a>,
    newest: &TemplateRevision,
    surges: bool,
) {
    match post.fit {
        NodeEligibility::Ineligible => {
            draft.delete.extend(post.staying());
            return;
        }
        NodeEligibility::ShouldRun if is_vacant(post, surges) => draft.create.push(post.node),
        NodeEligibility::ShouldRun | NodeEligibility::MayContinue => {}
    }
    let (ended, running): (Vec<_>, Vec<_>) = post.staying().partition(|pod| pods::has_ended(pod));
    for pod in ended {
        let due = pod.meta.creation_timestamp.map_or(work.now, |made| time::end_of_wait(made, FAILURE_PAUSE, work.now));
        if due > work.now {
            draft.requeue_at = [draft.requeue_at, Some(due)].into_iter().flatten().min();
        } else {
            draft.delete.push(pod);
            draft.failed.push(pod);
        }
    }
    if !surges {
        draft.delete.extend(running.into_iter().skip(1));
        return;
    }

    // An old pod that works stays until the new one is available.
    let (new, mut old): (Vec<_>, Vec<_>) = running.into_iter().partition(|pod| pod::is_of(pod, newest));
    old.sort_by_key(|pod| !pods::is_ready(pod));
    let is_done =
        new.first().is_some_and(|new| work.is_proven(new) || old.first().is_some_and(|old| !pods::is_ready(old)));
    draft.delete.extend(new.into_iter().skip(1));
    draft.delete.extend(old.into_iter().skip(usize::from(!is_done)));
}

/// Whether a node has no pod that a new one must wait for.
///
/// A terminating pod that still runs may hold what the next one needs: a port, a device, a directory. A set that surges
/// has declared that two of its pods can share a node.
fn is_vacant(post: &DaemonNode<'_>, surges: bool) -> bool {
    post.pods.iter().all(|pod| pod.meta.is_terminating() && (surges || pods::has_ended(pod)))
}

/// A pod of the newest template on a node, and one of another template.
fn versions<'a>(
    post: &DaemonNode<'a>,
    newest: &TemplateRevision,
) -> (Option<&'a Arc<Object>>, Option<&'a Arc<Object>>) {
    let find = |is_new| post.staying().find(|pod| pod::is_of(pod, newest) == is_new);
    (find(true), find(false))
}

/// Rolls out without surge: old pods are deleted before new ones are created, and those that do not work go first.
/// A node without a working pod counts against `max_unavailable`, whichever template that pod has.
fn replace<'a>(
    draft: &mut DaemonPodChanges<'a>,
    work: &DaemonSetContext<'_>,
    posts: &DaemonNodes<'a>,
    newest: &TemplateRevision,
    max_unavailable: usize,
) {
    let mut n_unavailable = 0;
    let mut outdated = Vec::new();
    let mut working = Vec::new();
    for post in posts.wanted() {
        match versions(post, newest) {
            (None, Some(old)) if work.is_available(old) => working.push(old),
            (None, Some(old)) => {
                outdated.push(old);
                n_unavailable += 1;
            }
            (Some(new), None) if work.is_proven(new) => {}
            _ => n_unavailable += 1,
        }
    }
    outdated.extend(working.into_iter().take(max_unavailable.saturating_sub(n_unavailable)));

    if !outdated.is_empty() {
        draft.hold = RolloutHold::of(work.view, work.set.object(), outdated.iter().copied());
    }
    if !draft.hold.is_holding() {
        draft.delete.extend(outdated);
    }
}

/// Rolls out with surge: new pods are created before old ones are deleted, first where the old one does not work.
fn surge<'a>(
    draft: &mut DaemonPodChanges<'a>,
    work: &DaemonSetContext<'_>,
    posts: &DaemonNodes<'a>,
    newest: &TemplateRevision,
    max_surge: usize,
) {
    let mut n_surging = 0;
    let mut working = Vec::new();
    for post in posts.wanted() {
        match versions(post, newest) {
            (None, Some(old)) if work.is_available(old) => working.push(post.node),
            (None, Some(_)) => draft.create.push(post.node),
            (Some(_), Some(_)) => n_surging += 1,
            _ => {}
        }
    }
    draft.create.extend(working.into_iter().take(max_surge.saturating_sub(n_surging)));
}

impl DaemonSetContext<'_> {
    fn is_rolling(&self) -> bool {
        self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
    }

    pub fn is_available(&self, pod: &Object) -> bool {
        pods::replica_state(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now) == ReplicaState::Available
    }

    /// Available, and has reached its minimum uptime. Old pods are not judged so: one that has just started works.
    pub fn is_proven(&self, pod: &Object) -> bool {
        self.is_available(pod) && self.uptime_due(pod).is_none()
    }

    pub fn uptime_due(&self, pod: &Object) -> Option<copepod_api::Timestamp> {
        pods::uptime_due(pod, copepod_api::rollouts::min_uptime(&self.spec.template), self.now)
    }
}
