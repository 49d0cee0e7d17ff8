//! Recovers the state of a pod after a restart of the agent.
//!
//! The runtime knows the containers. The journal has the addresses of the pod's sandbox and its last reported status.
//! With both, the agent takes over a running pod without touching it: a ready container stays ready, and a pod that has
//! ended stays so even if its containers are gone. After a reboot the runtime knows nothing, and the last status shows
//! which containers have run, so that those that must not run twice do not.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{CollectMap, Timestamp, pod::status::ENDED_WITH_MACHINE};
use copepod_host::{NodeInfo, container_id, pod_ref};
use copepod_interfaces::{ContainerState, PodRef, SandboxState, State};
use copepod_pods::{
    ContainerRun, ContainerTermination, ObservedContainer, ObservedPod, ObservedSandbox, ProbeKind, ProbeRecord,
    RunResources, RunSetup, RunState, backoff,
    observed::LifecycleHookState,
    spec,
    status::{ID_SCHEME, RESTARTING_ALL, public_container_id},
    tasks,
};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};

use crate::{
    checkpoints::{PodCheckpoints, SandboxCheckpoint},
    container, launcher,
    sandboxes::PodSandboxes,
};

/// The observed state of a pod when its worker starts.
pub async fn observed(
    node: &NodeInfo,
    checkpoints: &PodCheckpoints,
    sandboxes: &PodSandboxes,
    pod: &Arc<Pod>,
    reported: Option<&PodStatus>,
    found: &[SandboxState],
) -> ObservedPod {
    let reference = pod_ref(pod);
    let mut observed = ObservedPod {
        host_ips: node.host_ips.clone(),
        accepted_at: reported.and_then(|reported| reported.start_time.as_ref()).map(|time| time.0),
        ..ObservedPod::default()
    };
    if let Some(reported) = reported.filter(|reported| reported.phase.as_deref() == Some("Failed"))
        && let (Some(reason), Some(message)) = (&reported.reason, &reported.message)
    {
        observed.verdict = Some(copepod_pods::PodFailure {
            is_rejection: reported.container_statuses.is_none(),
            ..copepod_pods::PodFailure::new(reason, message.clone())
        });
    }
    let Some(newest) = found.iter().max_by_key(|sandbox| sandbox.spec.attempt) else {
        observed.containers =
            reported.map(|reported| containers_before_reboot(pod, reported, Timestamp::now())).unwrap_or_default();
        tasks::classify_recovered_exits(pod, reported, &mut observed);
        return observed;
    };
    let saved: Option<SandboxCheckpoint> = checkpoints.saved_sandbox(&reference);
    observed.accepted_at = observed.accepted_at.or(saved.as_ref().and_then(|saved| saved.accepted_at));
    let stopping_since = pod.metadata.deletion_timestamp.as_ref().and_then(|_| saved.as_ref()?.stopping_since);
    observed.grace_seconds_used = stopping_since.map(|since| Timestamp::now().duration_since(since).as_secs());
    let ips = saved.filter(|saved| saved.attempt == newest.spec.attempt).map(|saved| saved.ips);
    let ips = ips.or_else(|| restore_checkpoint(checkpoints, sandboxes, pod, newest, reported));
    observed.sandbox = match ips.filter(|_| newest.ready) {
        Some(ips) => {
            let addresses: Vec<_> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
            if !spec::is_host_network(pod)
                && let Err(error) = sandboxes.adopt(pod, &newest.spec.id, &addresses).await
            {
                tracing::warn!(pod = reference.name, %error, "failed to restore the IP addresses of a running pod");
            }
            ObservedSandbox::Ready { attempt: newest.spec.attempt, ips }
        }
        None => ObservedSandbox::Broken { attempt: newest.spec.attempt },
    };
    let mut by_name: BTreeMap<&str, Vec<&ContainerState>> = BTreeMap::new();
    for container in found.iter().flat_map(|sandbox| &sandbox.containers) {
        by_name.entry(&container.name).or_default().push(container);
    }
    for (name, mut runs) in by_name {
        runs.sort_by_key(|run| run.attempt);
        observed.containers.insert(name.into(), Box::new(seen(node, pod, &reference, name, &runs, reported)));
    }
    if let ObservedSandbox::Broken { attempt } = observed.sandbox {
        observed.lose_sandbox(attempt);
    }
    tasks::classify_recovered_exits(pod, reported, &mut observed);
    observed
}

/// The addresses of a sandbox whose checkpoint the journal has lost. A sandbox is whole if it has containers, because
/// none is started before that.
fn restore_checkpoint(
    checkpoints: &PodCheckpoints,
    sandboxes: &PodSandboxes,
    pod: &Pod,
    sandbox: &SandboxState,
    reported: Option<&PodStatus>,
) -> Option<Vec<String>> {
    if !sandbox.ready || sandbox.containers.is_empty() {
        return None;
    }
    let attached = sandboxes.addresses(pod);
    let told = reported.iter().flat_map(|status| status.pod_ips.iter().flatten());
    let told: Vec<String> = told.map(|it| it.ip.clone()).collect();
    // Only the status knows whether the pod is older than the node's IPv6 range.
    let ips = if attached.is_empty() || attached.first() == told.first() { told } else { attached };
    let accepted_at = reported.and_then(|status| status.start_time.as_ref()).map(|time| time.0);
    let restored = SandboxCheckpoint { attempt: sandbox.spec.attempt, ips, accepted_at, stopping_since: None };
    if restored.ips.is_empty() {
        return None;
    }
    if let Err(error) = checkpoints.save_sandbox(&sandbox.spec.pod, &restored) {
        tracing::warn!(pod = sandbox.spec.pod.name, %error, "failed to checkpoint a running pod again");
    }
    Some(restored.ips)
}

fn seen(
    node: &NodeInfo,
    pod: &Pod,
    reference: &PodRef,
    name: &str,
    runs: &[&ContainerState],
    reported: Option<&PodStatus>,
) -> ObservedContainer {
    let mut seen = ObservedContainer::default();
    let Some((newest, older)) = runs.split_last() else { return seen };
    let known = reported.and_then(|reported| status_of(reported, name));
    seen.previous = older
        .last()
        .and_then(|run| ended(node, pod, reference, run))
        .or_else(|| known?.last_state.as_ref()?.terminated.as_ref().map(termination_from_status));
    let state = match &newest.state {
        State::Running { since, .. } => RunState::Running { since: *since },
        State::Exited(_) => match ended(node, pod, reference, newest) {
            Some(ended) => RunState::Ended(ended),
            None => return seen,
        },
    };
    if let RunState::Ended(ended) = &state {
        // The number of short runs is not stored. The number of all runs is its upper limit.
        seen.ends = backoff::ends_after(newest.attempt, ended);
        seen.restarts_with_all = known.is_some_and(restarts_with_all);
    }
    seen.run = Some(ContainerRun {
        id: newest.id.clone(),
        attempt: newest.attempt,
        image: newest.image.clone(),
        image_id: newest.image_id.clone(),
        resources: RunResources::reported(pod, reported, known),
        state,
        // The container started before this agent did, so its hook has finished.
        post_start: LifecycleHookState::Done,
    });
    // A status that one of the first agents stored has the id unchanged.
    let is_its = |told: &str| told == newest.id || told == public_container_id(&newest.id);
    let told = |known: &ContainerStatus| known.container_id.as_deref()?.strip_prefix(ID_SCHEME).map(is_its);
    let same = known.filter(|known| told(known) == Some(true));
    seen.setup = same.map(RunSetup::reported).unwrap_or_default();
    if let Some(same) = same.filter(|_| seen.running().is_some()) {
        let passed = || ProbeRecord { verdict: Some(true), successes: 1, ..ProbeRecord::default() };
        if same.started == Some(true) {
            seen.probes.insert(ProbeKind::Startup, passed());
        }
        if same.ready {
            seen.probes.insert(ProbeKind::Readiness, passed());
        }
    }
    seen
}

/// The container waits to restart together with all others of its pod.
fn restarts_with_all(known: &ContainerStatus) -> bool {
    let waiting = known.state.as_ref().and_then(|state| state.waiting.as_ref());
    waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some(RESTARTING_ALL))
}

/// The containers of a pod that the runtime does not know, for example after a reboot. Their runs are over; if they
/// were running, their exit code is unknown.
fn containers_before_reboot(
    pod: &Pod,
    reported: &PodStatus,
    now: Timestamp,
) -> BTreeMap<String, Box<ObservedContainer>> {
    statuses(reported)
        .filter_map(|known| Some((known.name.clone(), Box::new(container_before_reboot(pod, known, now)?))))
        .collect_map()
}

/// `None` for a container that has not run.
fn container_before_reboot(pod: &Pod, known: &ContainerStatus, now: Timestamp) -> Option<ObservedContainer> {
    let (state, attempt) = (known.state.as_ref()?, u32::try_from(known.restart_count).unwrap_or(0));
    let last = known.last_state.as_ref().and_then(|last| last.terminated.as_ref()).map(termination_from_status);
    let id = container_id(&pod_ref(pod), &known.name, attempt);
    let (ended, previous, is_known) = match (&state.terminated, &state.running) {
        (Some(terminated), _) => (termination_from_status(terminated), last, true),
        (None, Some(running)) => {
            let unknown = ContainerTermination {
                container_id: id.clone(),
                exit_code: 137,
                signal: None,
                reason: ENDED_WITH_MACHINE.into(),
                message: "the machine rebooted while the container was running".into(),
                started_at: running.started_at.as_ref().map(|time| time.0),
                finished_at: now,
            };
            (unknown, last, false)
        }
        // It waited for a restart.
        (None, None) => (last?, None, true),
    };
    Some(ObservedContainer {
        ends: if is_known { backoff::ends_after(attempt, &ended) } else { 0 },
        is_of_former_sandbox: true,
        setup: RunSetup::reported(known),
        restarts_with_all: restarts_with_all(known),
        run: Some(ContainerRun {
            id,
            attempt,
            // Assumes the image of the spec. With another image, the container would restart because of the difference.
            image: spec::container(pod, &known.name)?.image.clone().unwrap_or_default(),
            image_id: known.image_id.clone(),
            resources: RunResources::reported(pod, pod.status.as_ref(), Some(known)),
            state: RunState::Ended(ended),
            post_start: LifecycleHookState::Done,
        }),
        previous,
        ..ObservedContainer::default()
    })
}

fn termination_from_status(terminated: &ContainerStateTerminated) -> ContainerTermination {
    ContainerTermination {
        container_id: terminated.container_id.as_deref().unwrap_or_default().trim_start_matches(ID_SCHEME).into(),
        exit_code: terminated.exit_code,
        signal: terminated.signal,
        reason: terminated.reason.clone().unwrap_or_default(),
        message: terminated.message.clone().unwrap_or_default(),
        started_at: terminated.started_at.as_ref().map(|time| time.0),
        finished_at: terminated.finished_at.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0),
    }
}

fn ended(node: &NodeInfo, pod: &Pod, reference: &PodRef, run: &ContainerState) -> Option<ContainerTermination> {
    let State::Exited(exit) = &run.state else { return None };
    let wanted = spec::container(pod, &run.name);
    let words = launcher::exit_message(node, reference, wanted.as_deref(), &run.name, run.attempt, exit);
    Some(container::ended(&run.id, exit, words))
}

fn status_of<'a>(reported: &'a PodStatus, name: &str) -> Option<&'a ContainerStatus> {
    statuses(reported).find(|status| status.name == name)
}

fn statuses(reported: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let lists =
        [&reported.container_statuses, &reported.init_container_statuses, &reported.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten()
}
