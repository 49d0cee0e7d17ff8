//! Counts the pods of a job.
//!
//! A pod is counted once, when it ends. Until then a finalizer holds it, so that its result is not lost when somebody
//! deletes it. It is counted and released in one transaction, so that no pod is counted twice either (KEP-2307).

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Object, PodPhase, Timestamp, TypedObject,
    compose::SERVICE_LABEL,
    k8s_openapi::api::{
        batch::v1::{Job, JobSpec},
        core::v1::Pod,
    },
    pod::status,
};

use super::{
    BURST, COMPLETION_INDEX,
    indexes::CompletionIndexes,
    is_held,
    policy::{self, PodFailureAction},
};
use crate::{pods, time};

#[derive(Default)]
pub struct JobPodCounts<'a> {
    /// Neither ended nor terminating. The pods that lose the least work if they are stopped are last.
    pub active: Vec<&'a TypedObject<Pod>>,
    pub ready: usize,
    /// Deleted, and not gone yet.
    pub terminating: usize,
    /// Counted by this call, and to be released.
    pub newly_finished: Vec<&'a TypedObject<Pod>>,
    /// Deleted, and not counted before they have ended.
    awaited: Vec<&'a TypedObject<Pod>>,
    pub succeeded: i32,
    pub failed: i32,
    pub completed_indexes: CompletionIndexes,
    pub failed_indexes: CompletionIndexes,
    /// Failures of each index so far.
    pub index_failures: BTreeMap<u32, i32>,
    /// How often each index ended in failure, whether that counts or not, and when it did last.
    pub index_ends: BTreeMap<u32, (i32, Timestamp)>,
    /// Why a policy makes the job fail.
    pub verdict: Option<String>,
    /// Indexes with a pod that excludes another one.
    pub occupied_indexes: BTreeSet<u32>,
    /// Failures since the last success, and the time of the last one.
    pub consecutive_failures: i32,
    pub last_failure: Option<Timestamp>,
    /// The restarts of all containers of active pods.
    pub restarts: i32,
}

impl<'a> JobPodCounts<'a> {
    pub fn of(job: &TypedObject<Job>, spec: &JobSpec, own: &'a [TypedObject<Pod>]) -> JobPodCounts<'a> {
        let status = job.status.clone().unwrap_or_default();
        let below = completions(spec);
        let set = |text: &Option<String>| CompletionIndexes::parse(text.as_deref().unwrap_or_default(), below);
        let mut tally = JobPodCounts {
            succeeded: status.succeeded.unwrap_or(0),
            failed: status.failed.unwrap_or(0),
            completed_indexes: set(&status.completed_indexes),
            failed_indexes: set(&status.failed_indexes),
            ..JobPodCounts::default()
        };
        let waits = spec.pod_replacement_policy.as_deref() == Some("Failed");
        let mut ends: Vec<(Timestamp, bool)> = Vec::new();
        for pod in own {
            let index = index(pod).filter(|index| *index < below);
            let is_terminating = pod.meta().is_terminating();
            let phase = pod.object().facts().phase;
            let has_failed = phase == PodPhase::Failed || (is_terminating && phase != PodPhase::Succeeded && !waits);
            let is_new = is_held(pod.meta().finalizers());
            match phase {
                // A program that exits with 0 because it is told to stop has not done the work of its Compose service.
                PodPhase::Succeeded if is_terminating && is_new && pod.meta().labels.contains_key(SERVICE_LABEL) => {
                    tally.newly_finished.push(pod);
                }
                PodPhase::Succeeded => {
                    ends.push((ended_at(pod), true));
                    if is_new {
                        tally.success(index, pod);
                    }
                }
                // Deleted by the controller itself: not a failure, whatever its exit code.
                PodPhase::Failed if is_terminating && !is_new => {}
                _ if is_terminating && !is_new => {
                    tally.terminating += 1;
                    tally.occupied_indexes.extend(index.filter(|_| waits));
                }
                _ if has_failed => {
                    ends.push((ended_at(pod), false));
                    let meaning = policy::failure_action(spec, pod.key().namespace(), pod.key().name(), pod);
                    if let Some(index) = index {
                        *tally.index_failures.entry(index).or_insert(0) +=
                            i32::from(meaning != PodFailureAction::Ignore);
                        let (n, last) = tally.index_ends.entry(index).or_insert((0, Timestamp::MIN));
                        (*n, *last) = (*n + 1, ended_at(pod).max(*last));
                    }
                    if is_new {
                        tally.failure(meaning, index, pod);
                    }
                    if is_terminating && phase != PodPhase::Failed {
                        tally.terminating += 1;
                    }
                }
                _ if is_terminating => {
                    tally.terminating += 1;
                    tally.occupied_indexes.extend(index);
                    tally.awaited.push(pod);
                }
                _ => {
                    tally.ready += usize::from(pods::is_ready(pod.object()));
                    tally.restarts = tally.restarts.saturating_add(counted_restarts(pod));
                    tally.occupied_indexes.extend(index);
                    tally.active.push(pod);
                }
            }
        }
        if is_indexed(spec) {
            tally.succeeded = i32::try_from(tally.completed_indexes.count()).unwrap_or(i32::MAX);
        }
        ends.sort();
        let since = ends.iter().rposition(|(_, well)| *well).map_or(0, |place| place + 1);
        tally.consecutive_failures = i32::try_from(ends.len() - since).unwrap_or(i32::MAX);
        tally.last_failure = ends[since..].last().map(|(at, _)| *at);
        tally.give_up_indexes(spec);
        tally.active.sort_by_key(|pod| stop_order(pod.object()));
        tally
    }

    /// Counts the pods that have not ended, once the job's outcome is decided. They fail with a job that fails, and count
    /// as nothing in one that succeeds.
    pub fn close(&mut self, spec: &JobSpec, is_success: bool) {
        let unfinished = self.active.iter().take(BURST).chain(self.awaited.iter().take(BURST));

        for pod in unfinished.filter(|pod| is_held(pod.meta().finalizers())) {
            self.newly_finished.push(pod);

            let action = policy::failure_action(spec, pod.key().namespace(), pod.key().name(), pod);
            if !is_success && action != PodFailureAction::Ignore {
                self.failed = self.failed.saturating_add(1);
            }
        }
    }

    fn success(&mut self, index: Option<u32>, pod: &'a TypedObject<Pod>) {
        self.newly_finished.push(pod);
        match index {
            Some(index) => self.completed_indexes.insert(index),
            None => self.succeeded = self.succeeded.saturating_add(1),
        }
    }

    fn failure(&mut self, meaning: PodFailureAction, index: Option<u32>, pod: &'a TypedObject<Pod>) {
        self.newly_finished.push(pod);
        match meaning {
            PodFailureAction::Ignore => return,
            PodFailureAction::FailIndex => index.into_iter().for_each(|index| self.failed_indexes.insert(index)),
            PodFailureAction::FailJob(why) => self.verdict = self.verdict.take().or(Some(why)),
            PodFailureAction::Count => {}
        }
        self.failed = self.failed.saturating_add(1);
    }

    fn give_up_indexes(&mut self, spec: &JobSpec) {
        if let Some(limit) = spec.backoff_limit_per_index {
            let done = self.index_failures.iter().filter(|(_, failures)| **failures > limit).map(|(index, _)| *index);
            done.for_each(|index| self.failed_indexes.insert(index));
        }
        self.failed_indexes = self.failed_indexes.without(&self.completed_indexes);
    }
}

pub fn completions(spec: &JobSpec) -> u32 {
    u32::try_from(spec.completions.unwrap_or(0)).unwrap_or(0)
}

pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Sorts pods by their progress: ready ones first, then running, scheduled and unscheduled ones, each the oldest first.
fn stop_order(pod: &Object) -> (bool, bool, bool, Option<Timestamp>) {
    (!pods::is_ready(pod), pods::is_pending(pod), pod.node.is_none(), pod.meta.creation_timestamp)
}

fn index(pod: &TypedObject<Pod>) -> Option<u32> {
    pod.meta().annotations.get(COMPLETION_INDEX)?.parse().ok()
}

/// Kubernetes fails a Job as soon as its last retry starts. With Compose's `on-failure:N` that retry may still succeed,
/// so it counts only when it has failed.
fn counted_restarts(pod: &Pod) -> i32 {
    let is_of_service = pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL));
    let may_succeed = status::containers(pod).iter().any(|container| {
        status::is_running(container) || status::terminated(container).is_some_and(|end| end.exit_code == 0)
    });

    let restarts = status::all_containers(pod).map(|it| it.restart_count).fold(0, i32::saturating_add);
    restarts.saturating_sub(i32::from(is_of_service && may_succeed)).max(0)
}

/// When the last container ended. If that is unknown, when the pod was deleted or created.
fn ended_at(pod: &TypedObject<Pod>) -> Timestamp {
    let statuses = pod.status.iter().filter_map(|status| status.container_statuses.as_ref()).flatten();
    let ends =
        statuses.filter_map(|container| time::timestamp(&container.state.as_ref()?.terminated.as_ref()?.finished_at));
    let known = ends.max().or(pod.meta().deletion_timestamp()).or(pod.meta().creation_timestamp);
    known.unwrap_or(Timestamp::UNIX_EPOCH)
}
