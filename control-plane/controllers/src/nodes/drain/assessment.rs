//! Decides what the move of one workload needs next, without regard to other workloads.

use std::sync::Arc;

use copepod_api::{
    Gate, Object, Timestamp,
    compose::machine::MachineTie,
    drain::{DrainedWorkload, MoveMethod, MoveState, WorkloadMove},
};
use copepod_store::View;

use super::workload::{self, Replacer, WorkloadPods};
use crate::{
    pods, time,
    workloads::{compose::host_paths, pod_moves},
};

/// How long the rejection of a replacement may be outdated after a pod has exited.
pub const PLACEMENT_SECONDS: i64 = 2;

/// How long a replacement that nothing has rejected may be missing. An operator may poll, and a leader may be new.
const VERDICT_SECONDS: i64 = 30;

/// The message of a move that is in the state `Queued`.
pub const QUEUED: &str = "is waiting for its turn";

/// A workload that has not finished moving.
pub struct ActiveMove<'v> {
    pub entry: WorkloadMove,
    pub pods: WorkloadPods<'v>,
    /// The drained nodes that it is leaving.
    pub nodes: Vec<&'v str>,
    /// The most harmful method that it may fall back to.
    pub allowed: MoveMethod,
    /// How many of its pods may have a replacement beside them at one time.
    surge_limit: usize,
}

/// What a move needs next. The texts are predicates whose subject is the workload.
pub enum Need<'v> {
    /// All pods have left, and their replacements are available or have found no node.
    Nothing,
    /// This pod can be marked or evicted when it is the workload's turn.
    Turn(&'v Arc<Object>),
    /// This marked pod has an available replacement, and can be evicted at once.
    Release(&'v Arc<Object>),
    /// A replacement is about to get a node. Until then, no other pod may compete for the room.
    Placement(String),
    /// The replacement of a marked pod was rejected, for this reason.
    Room(String),
    /// Pods are starting or terminating.
    Time(String),
}

/// The entry of a workload that a drain has just found.
pub fn first_entry(workload: DrainedWorkload, pods: &WorkloadPods<'_>, now: Timestamp) -> WorkloadMove {
    let before = pods.placed.iter().chain(&pods.terminating);
    WorkloadMove {
        workload,
        method: MoveMethod::StartFirst,
        can_surge: Gate::ImpliedCapabilities.is_needed(),
        reason: String::new(),
        state: MoveState::Queued,
        message: QUEUED.to_owned(),
        since: now,
        progressed: now,
        placed_before: before.clone().count(),
        ready_before: before.filter(|pod| pods.is_serving(pod)).count(),
        remaining: 0,
        stranded: 0,
        refusal: None,
        is_evicted: false,
    }
}

impl<'v> ActiveMove<'v> {
    /// Brings a stored entry up to date with the pods of its workload.
    pub fn new(
        view: &View,
        mut entry: WorkloadMove,
        mut pods: WorkloadPods<'v>,
        nodes: Vec<&'v str>,
        allowed: MoveMethod,
        now: Timestamp,
    ) -> ActiveMove<'v> {
        let remaining = pods.leaving.len() + pods.terminating.len();
        if entry.remaining != remaining {
            entry.remaining = remaining;
            entry.progressed = now;
        }

        // A pod that was still starting when the drain began needs an available replacement once it serves.
        let serving = pods.placed.iter().filter(|pod| pods.is_serving(pod) && !is_replacement(&entry, pod));
        entry.ready_before = entry.ready_before.max(serving.count());

        // A gated pod that is older than the move, as of a release that waits for `depends_on`, replaces nothing.
        pods.pending.retain(|pod| is_replacement(&entry, pod) || !workload::is_gated(pod));

        let mut active = ActiveMove { entry, pods, nodes, allowed, surge_limit: usize::MAX };
        active.follow_strategy(view, now);
        active
    }

    /// Returns what the move needs, and the time at which that may change without an event.
    pub fn assess(&mut self, view: &View, now: Timestamp) -> (Need<'v>, Option<Timestamp>) {
        if self.pods.is_pinned() && !self.pods.leaving.is_empty() {
            self.fall_back(MoveMethod::Stop, "its template sets nodeName".to_owned(), now);
            return (Need::Nothing, None);
        }

        if self.entry.method == MoveMethod::StartFirst && !self.pods.leaving.is_empty() {
            return (self.assess_surge(view), self.pods.next_available);
        }

        if let Some(pod) = self.pods.terminating.first() {
            let wait = format!("is waiting for pod {} to terminate", pod.key.name());
            let is_replaced_later = self.entry.method == MoveMethod::StopFirst && self.pods.replacer == Replacer::Set;
            return (if is_replaced_later { Need::Placement(wait) } else { Need::Time(wait) }, None);
        }
        if let Some(waiting) = self.await_placement(view, now) {
            return waiting;
        }
        if self.awaits_availability(view) {
            return (Need::Time(self.describe_start()), self.pods.next_available);
        }

        // Pods that do not serve go first, because that costs nothing.
        let next = self.pods.leaving.iter().min_by_key(|pod| pods::is_ready(pod));
        (next.map_or(Need::Nothing, |pod| Need::Turn(pod)), None)
    }

    /// Continues with a more harmful method.
    pub fn fall_back(&mut self, method: MoveMethod, reason: String, now: Timestamp) {
        if self.entry.method < method {
            self.entry.method = method;
            self.entry.reason = reason;
            self.entry.progressed = now;
        }
    }

    /// The pods that are waiting for their replacements to become available.
    pub fn marked(&self) -> impl Iterator<Item = &'v Arc<Object>> + use<'v, '_> {
        self.pods.leaving.iter().copied().filter(|pod| pod_moves::is_marked(pod))
    }

    /// How many pods have not begun to move.
    pub fn n_unmoved(&self) -> usize {
        self.pods.leaving.len() - self.marked().count()
    }

    /// Whether the move uses room or quota that it will release.
    pub fn has_surplus(&self) -> bool {
        !self.pods.terminating.is_empty() || self.pods.placed.len() > self.n_expected()
    }

    /// The replacements that have a node.
    pub fn replacements(&self) -> impl Iterator<Item = &'v Arc<Object>> + use<'v, '_> {
        let elsewhere = self.pods.placed.iter().filter(|pod| !self.nodes.contains(&pod.node.as_deref().unwrap_or("")));
        elsewhere.copied().filter(|pod| is_replacement(&self.entry, pod))
    }

    /// How many pods should have a node. The workload may have been scaled down since the drain began.
    fn n_expected(&self) -> usize {
        self.entry.placed_before.min(self.pods.wanted).saturating_sub(self.entry.stranded)
    }

    /// How many pods should be available. Pods that did not work before the drain are not waited for.
    fn n_expected_available(&self) -> usize {
        self.entry.ready_before.min(self.pods.wanted).saturating_sub(self.entry.stranded)
    }

    /// Applies what the workload declares about the replacement of its pods.
    fn follow_strategy(&mut self, view: &View, now: Timestamp) {
        if self.pods.replacer == Replacer::Nobody {
            let owner = self.pods.leaving.iter().chain(&self.pods.terminating).find_map(|pod| pod.meta.controller());
            let reason = match owner {
                Some(owner) => format!("its owner, pod {}, decides what follows", owner.name),
                None => "no controller recreates it".to_owned(),
            };
            self.fall_back(MoveMethod::Stop, reason, now);
        }

        for pod in [self.pods.leaving.clone(), self.pods.terminating.clone()].concat() {
            // The replacement of a tied pod would wait for this node, so a surge would never end. Few pods have a
            // tie, and their cached JSON shows that at less cost.
            let has_tie = !MachineTie::of(pod.value()).is_empty();
            let limit = match has_tie.then(|| host_paths::reason_to_stay(view, pod)).flatten() {
                Some(reason) => Err(reason),
                None => pod_moves::surge_limit(view, pod).map_err(|why| why.to_string()),
            };
            match limit {
                Ok(limit) => self.surge_limit = self.surge_limit.min(limit),
                Err(why) => {
                    self.entry.can_surge = false;
                    self.fall_back(MoveMethod::StopFirst, why, now);
                    return;
                }
            }
        }
    }

    fn assess_surge(&self, view: &View) -> Need<'v> {
        if let Some(pod) = self.marked().find(|pod| self.is_replaced(pod)) {
            return Need::Release(pod);
        }

        let n_marked = self.marked().count();
        if n_marked > 0 && self.pods.placed.len() < self.n_expected() + n_marked {
            return match self.rejection(view) {
                Some(why) => Need::Room(why),
                None => Need::Placement(self.describe_placement(view)),
            };
        }

        let unmarked = self.pods.leaving.iter().filter(|pod| !pod_moves::is_marked(pod));
        match unmarked.min_by_key(|pod| pods::is_ready(pod)) {
            Some(pod) if n_marked < self.surge_limit => Need::Turn(pod),
            _ => Need::Time(self.describe_start()),
        }
    }

    /// Whether the workload would be as complete and as available without this pod as it was before the drain.
    fn is_replaced(&self, pod: &Object) -> bool {
        let n_others_available = self.pods.n_available() - usize::from(self.pods.is_available(pod));
        self.pods.placed.len() > self.n_expected() && n_others_available >= self.n_expected_available()
    }

    /// Why a replacement was not created or not scheduled.
    fn rejection(&self, view: &View) -> Option<String> {
        if self.pods.pending.is_empty() {
            return self.pods.creation_failure(view);
        }
        let verdicts: Option<Vec<String>> = self.pods.pending.iter().map(|pod| workload::unschedulable(pod)).collect();
        verdicts?.pop()
    }

    /// Waits until the replacements of the evicted pods have nodes. Those that get none in time are given up, if the
    /// user was told that the workload would stop.
    fn await_placement(&mut self, view: &View, now: Timestamp) -> Option<(Need<'v>, Option<Timestamp>)> {
        let n_missing = self.n_expected().saturating_sub(self.pods.placed.len());
        if n_missing == 0 {
            return None;
        }

        let wait = self.describe_placement(view);
        let is_operator = self.pods.replacer == Replacer::Operator;
        let seconds = if !is_operator && self.rejection(view).is_some() { PLACEMENT_SECONDS } else { VERDICT_SECONDS };
        let deadline = time::end_of_wait(self.entry.progressed, seconds, now);
        let is_expected = deadline > now || self.pods.pending.iter().any(|pod| workload::is_being_placed(pod));
        if is_expected {
            let competes = !is_operator && self.entry.method != MoveMethod::Stop;
            let need = if competes { Need::Placement(wait) } else { Need::Time(wait) };
            return Some((need, Some(deadline).filter(|deadline| *deadline > now)));
        }

        // An operator that creates no replacement has decided so, and that is no failure of the drain.
        if !is_operator || !self.pods.pending.is_empty() {
            if self.allowed < MoveMethod::Stop && self.entry.method < MoveMethod::Stop {
                return Some((Need::Time(wait), None));
            }

            // A StatefulSet creates the next pod only when the previous one is available.
            if self.pods.pending.is_empty() && self.replacements().any(|pod| !self.pods.is_available(pod)) {
                return Some((Need::Time(self.describe_start()), self.pods.next_available));
            }
            let reason = self.placement_obstacle(view).unwrap_or_else(|| "no replacement was created".to_owned());
            self.fall_back(MoveMethod::Stop, reason, now);
        }
        self.entry.stranded += n_missing;
        None
    }

    fn awaits_availability(&self, view: &View) -> bool {
        if self.pods.n_available() >= self.n_expected_available() {
            return false;
        }

        // The other replicas may have lost their quorum with a stranded one, so only replacements are waited for.
        let starting: Vec<&Arc<Object>> = self.replacements().filter(|pod| !self.pods.is_available(pod)).collect();
        if self.entry.stranded > 0 && starting.is_empty() {
            return false;
        }

        // A replacement cannot attach a volume until all replicas that share it have left the node.
        let attached: Vec<&str> =
            self.pods.leaving.iter().flat_map(|pod| pod_moves::single_node_claims(view, pod)).collect();
        let mut needed = starting.iter().flat_map(|pod| pod_moves::single_node_claims(view, pod));
        attached.is_empty() || !needed.any(|claim| attached.contains(&claim))
    }

    fn placement_obstacle(&self, view: &View) -> Option<String> {
        let of_pod = self.pods.pending.iter().find_map(|pod| workload::obstacle(pod));
        of_pod.or_else(|| self.pods.creation_failure(view))
    }

    fn describe_placement(&self, view: &View) -> String {
        match self.placement_obstacle(view) {
            Some(why) => format!("is waiting for a replacement to be scheduled: {why}"),
            None => "is waiting for a replacement to be scheduled".to_owned(),
        }
    }

    fn describe_start(&self) -> String {
        let replacement = self.replacements().find(|pod| !self.pods.is_available(pod));
        let Some(pod) = replacement.or(self.pods.unavailable.first().copied()) else {
            return "is waiting for its pods to become available".to_owned();
        };

        let node = pod.node.as_deref().unwrap_or_default();
        let wait = format!("is waiting for pod {} on {node} to become available", pod.key.name());
        match workload::obstacle(pod) {
            Some(why) => format!("{wait}: {why}"),
            None => wait,
        }
    }
}

/// Whether a pod was created after the drain found its workload. Creation times have whole seconds.
fn is_replacement(entry: &WorkloadMove, pod: &Object) -> bool {
    pod.meta.creation_timestamp >= Some(time::whole_seconds(entry.since))
}
