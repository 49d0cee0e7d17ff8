//! Lets running Jobs finish before a drain stops anything that they may need.
//!
//! A Job on a drained node holds up every move. A Job on another node does so only if a workload will have downtime.
//! We cannot see which services a Job uses, so that applies to the Jobs of all namespaces.
//!
//! The wait ends for good when the drain first stops a workload. A Job that starts after that may be waiting for that
//! very workload, and waiting for the Job would prolong the outage.

use copepod_api::{
    Key, NodeReadiness, Object, Plan, PodPhase,
    drain::{DrainState, DrainedWorkload, JobWaitPhase, MoveMethod},
    k8s_openapi::api::batch::v1::Job,
    resource::{JOBS, NODES, PODS},
};
use copepod_store::View;

use super::{
    active::{ActiveDrains, NodeDrain},
    workload::{self, Replacer},
};
use crate::{nodes::reboot, pods, time, workloads::job};

/// How many Jobs a status lists. It is stored in an annotation, whose size is limited.
const LISTED_MAX: usize = 50;

/// Returns the Jobs of the cluster that can be expected to finish if nothing disturbs them.
pub fn running(view: &View) -> Vec<DrainedWorkload> {
    let describe = |job: &Object| DrainedWorkload {
        namespace: job.key.namespace().to_owned(),
        name: job.key.name().to_owned(),
        kind: "Job".to_owned(),
        uid: job.meta.uid.clone(),
    };
    view.objects(&JOBS, None).filter(|job| is_running(view, job)).map(|job| describe(job)).collect()
}

/// Updates the wait of each drain. Returns one of the Jobs that hold up the drains, if there is any.
pub(super) fn update_waits(drains: &mut ActiveDrains<'_>, plan: &mut Plan) -> Option<DrainedWorkload> {
    let mut first = None;
    for index in 0..drains.nodes.len() {
        let drain = &drains.nodes[index];
        if drain.status.has_ended() || drain.status.jobs.phase == JobWaitPhase::Over {
            continue;
        }

        let jobs = in_the_way(drains, drain);
        let deadline = time::end_of_wait(drain.status.started, wait_seconds(drains.view, drain).into(), drains.now);
        let status = &mut drains.nodes[index].status;
        status.jobs.phase = if deadline <= drains.now {
            JobWaitPhase::Over
        } else if !jobs.is_empty() {
            JobWaitPhase::Waiting
        } else if status.state == DrainState::MovingVolumes {
            // The volumes start to move now, which stops their pods.
            JobWaitPhase::Over
        } else {
            JobWaitPhase::Possible
        };
        if status.jobs.phase != JobWaitPhase::Waiting {
            continue;
        }

        plan.requeue_at(deadline);
        first = first.or(jobs.first().cloned());
        for job in jobs {
            if status.jobs.awaited.len() < LISTED_MAX && !status.jobs.awaited.contains(&job) {
                status.jobs.awaited.push(job);
            }
        }
    }
    first
}

/// The running Jobs that the drain could harm.
fn in_the_way(drains: &ActiveDrains<'_>, drain: &NodeDrain<'_>) -> Vec<DrainedWorkload> {
    let moves = drains.moves.iter().filter(|active| active.nodes.contains(&drain.node.key.name()));
    let (jobs, others): (Vec<_>, Vec<_>) = moves.partition(|active| active.pods.replacer == Replacer::Job);

    let moves_volumes = drain.status.state == DrainState::MovingVolumes;
    if others.iter().any(|active| moves_volumes || active.entry.method != MoveMethod::StartFirst) {
        return running(drains.view);
    }

    let working = jobs.into_iter().filter(|active| active.pods.leaving.iter().any(|pod| is_working(drains.view, pod)));
    working.map(|active| active.entry.workload.clone()).collect()
}

/// The drain of a reboot has no timeout of its own.
fn wait_seconds(view: &View, drain: &NodeDrain<'_>) -> u32 {
    match reboot::stored(view).filter(|reboot| reboot.request.drain() == drain.request) {
        Some(reboot) => reboot.request.job_wait_seconds(),
        None => drain.request.job_wait_seconds(),
    }
}

fn is_running(view: &View, object: &Object) -> bool {
    let Ok(Job { spec: Some(spec), status, .. }) = object.typed::<Job>() else { return false };
    if status.as_ref().is_some_and(job::is_finished) || spec.suspend == Some(true) || object.meta.is_terminating() {
        return false;
    }

    // A Job with several completions has no pod for a moment after each one.
    let own: Vec<_> = view.dependents(&object.meta.uid).filter(|pod| pod.key.resource == PODS).collect();
    let is_between_pods =
        own.iter().all(|pod| pods::has_ended(pod)) && own.iter().any(|pod| pod.facts().phase == PodPhase::Succeeded);
    is_between_pods || own.iter().any(|pod| is_working(view, pod))
}

/// Whether a pod runs or is about to start. One that is stuck has no work to lose.
fn is_working(view: &View, pod: &Object) -> bool {
    let node = pod.node.clone().and_then(|name| view.object(&Key::new(NODES, "", name)));
    let is_lost = node.is_some_and(|node| node.node_facts().health == NodeReadiness::Unknown);
    let is_stuck = workload::is_gated(pod) || workload::obstacle(pod).is_some();

    !pods::has_ended(pod) && !pod.meta.is_terminating() && !is_lost && !is_stuck
}
