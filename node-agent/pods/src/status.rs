//! The status of a pod, exactly as Kubernetes reports it.

use copepod_api::{
    NODE_LOST, Timestamp,
    compose::tasks::RESTART_LIMIT_REACHED,
    listening_ports,
    pod::{
        obstacles::{self, StartObstacle},
        site_check,
        status::terminated,
    },
};
use k8s_openapi::{
    api::core::v1::{
        Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
        ContainerStatus, HostIP, Pod, PodCondition, PodIP, PodStatus,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use crate::{
    ActionKey, ObservedPod, PodFailure, ProbeKind, QosClass, backoff,
    next::{has_begun, has_ended, is_finished_task, restarts_all, runs_again},
    observed::{
        AttemptFailure, ContainerTermination, ImageDownload, ObservedContainer, ObservedImage, ObservedSandbox,
        RunState, VolumeSetup, seen,
    },
    resize,
    site_check::SiteCheck,
    spec,
    tasks::{self, TaskEnding},
};

/// The scheme of container ids in the status, like `containerd://`.
pub const ID_SCHEME: &str = "copepod://";

/// The id of a container as the status shows it: 64 hexadecimal digits. Log and metrics collectors look for exactly
/// that in file names, and then for a container with this id in the pod's status. The result must not change between
/// versions.
pub fn public_container_id(id: &str) -> String {
    // FNV-1a with 128 bits.
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    if id.len() == 64 && id.bytes().all(|letter| letter.is_ascii_hexdigit()) {
        return id.to_owned();
    }
    let hash = |from| id.bytes().fold(from, |hash: u128, letter| (hash ^ u128::from(letter)).wrapping_mul(PRIME));
    let first = hash(BASIS);
    format!("{first:032x}{:032x}", hash(first))
}

fn told(id: &str) -> Option<String> {
    (!id.is_empty()).then(|| format!("{ID_SCHEME}{}", public_container_id(id)))
}

/// The conditions that this agent sets. It keeps all others as they are.
const OWN_CONDITIONS: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "ContainersReady", "Ready", "PodScheduled"];

/// Conditions that only exist during a resize.
const RESIZE_CONDITIONS: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

/// Whether all containers are being stopped for a restart. Only pods that can ask for such a restart have this
/// condition.
const RESTART_CONDITION: &str = "AllContainersRestarting";

/// The reason of a container that waits to restart together with all others.
pub const RESTARTING_ALL: &str = "RestartingAllContainers";

/// Set if the pod was evicted or preempted. Job controllers do not count such a failure.
const DISRUPTED: &str = "DisruptionTarget";

/// Whether the control plane has marked the pod's node as lost. If that happened while the agent was reporting, the
/// agent must report again: its report was considered older than the silence.
pub fn is_marked_node_lost(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let mut ready = conditions.into_iter().flatten().filter(|condition| condition.type_ == "Ready");
    ready.any(|ready| ready.reason.as_deref() == Some(NODE_LOST))
}

/// Whether the status only says that the pod is starting: nothing has run, and nothing has failed.
pub fn is_beginning(status: &PodStatus) -> bool {
    let all = [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    let mut containers = all.into_iter().flatten().flatten();
    status.phase.as_deref() == Some("Pending")
        && containers.all(|container| {
            let waiting = container.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some_and(|waiting| {
                waiting.message.is_none()
                    && matches!(waiting.reason.as_deref(), Some("ContainerCreating" | "PodInitializing"))
            }) && container.last_state.as_ref().is_none_or(|last| last.terminated.is_none())
        })
}

/// Whether the next status is the first since the pod's start, and a running probe may replace it at once.
pub fn awaits_first_probe(observed: &ObservedPod) -> bool {
    observed.reported.as_deref().is_some_and(is_beginning)
        && observed.busy.iter().any(|key| matches!(key, ActionKey::Probe(_, ProbeKind::Readiness)))
}

/// The status of a pod, from what was observed of it.
pub fn status(pod: &Pod, observed: &ObservedPod, now: Timestamp) -> PodStatus {
    let before = pod.status.as_ref();
    // The agent has no record of what it reported, but the API server has a final phase: that stands.
    if let Some(known) = before.filter(|_| spec::final_phase(pod).is_some() && observed.reported.is_none())
        && observed.containers.values().all(|seen| seen.run.is_none())
    {
        return PodStatus { observed_generation: pod.metadata.generation, ..known.clone() };
    }
    let has_run = observed.containers.values().any(|seen| seen.run.is_some());
    if let Some(verdict) = observed.verdict.as_ref().filter(|verdict| verdict.is_rejection && !has_run) {
        return rejected_status(pod, observed, verdict);
    }
    let statuses = |init: bool| -> Vec<ContainerStatus> {
        let containers = if init { spec::init_containers(pod) } else { spec::containers(pod) };
        containers.iter().map(|container| container_status(pod, container, init, observed, now)).collect()
    };
    let init_statuses = statuses(true);
    let container_statuses = statuses(false);
    let ephemeral_statuses: Vec<ContainerStatus> = spec::ephemeral_containers(pod)
        // Nothing waits for ephemeral containers, so they are never ready.
        .map(|container| ContainerStatus { ready: false, ..container_status(pod, &container, false, observed, now) })
        .collect();
    let comes_to = phase(pod, observed, &init_statuses, &container_statuses);
    let sidecars = spec::init_containers(pod).iter().zip(&init_statuses).filter(|(init, _)| spec::is_sidecar(init));
    let serving: Vec<&ContainerStatus> = sidecars.map(|(_, status)| status).chain(&container_statuses).collect();
    let mut conditions = conditions(pod, observed, comes_to, &serving, now);
    let is_ending = matches!(comes_to, "Succeeded" | "Failed") && spec::final_phase(pod).is_none();
    // When a pod reaches a final phase, others take over its volumes and its name. So the phase is reported only when
    // none of its processes is left.
    let phase = match is_ending && observed.any_running() {
        true if container_statuses.iter().any(|status| status.container_id.is_some()) => "Running",
        true => "Pending",
        false => comes_to,
    };
    let verdict = observed.verdict.as_ref().filter(|_| phase == comes_to);
    if let Some(verdict) = verdict.filter(|_| observed.is_disrupted) {
        let said =
            ConditionValue { yes: true, reason: "TerminationByKubelet".into(), message: verdict.message.clone() };
        conditions.retain(|condition| condition.type_ != DISRUPTED);
        conditions.push(condition(DISRUPTED, said, pod, observed, now));
    }

    let ips = if spec::is_host_network(pod) && !matches!(observed.sandbox, ObservedSandbox::Absent) {
        &observed.host_ips[..]
    } else {
        observed.sandbox.ips()
    };
    PodStatus {
        observed_generation: pod.metadata.generation,
        phase: Some(phase.into()),
        reason: verdict.map(|verdict| verdict.reason.clone()),
        message: verdict.map(|verdict| verdict.message.clone()),
        conditions: Some(conditions),
        host_ip: observed.host_ips.first().cloned(),
        host_ips: Some(observed.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        start_time: observed.accepted_at.map(seconds),
        qos_class: Some(QosClass::of(pod).name().into()),
        resources: resize::of_pod(pod, observed).cloned(),
        allocated_resources: resize::allocated_to_pod(pod, observed),
        init_container_statuses: (!init_statuses.is_empty()).then_some(init_statuses),
        container_statuses: Some(container_statuses),
        ephemeral_container_statuses: (!ephemeral_statuses.is_empty()).then_some(ephemeral_statuses),
        nominated_node_name: before.and_then(|status| status.nominated_node_name.clone()),
        resource_claim_statuses: before.and_then(|status| status.resource_claim_statuses.clone()),
        ..PodStatus::default()
    }
}

/// The status of a pod that the node did not accept.
fn rejected_status(pod: &Pod, observed: &ObservedPod, verdict: &PodFailure) -> PodStatus {
    let foreign = foreign(pod);
    PodStatus {
        observed_generation: pod.metadata.generation,
        phase: Some("Failed".into()),
        reason: Some(verdict.reason.clone()),
        message: Some(verdict.message.clone()),
        conditions: (!foreign.is_empty()).then_some(foreign),
        start_time: observed.accepted_at.map(seconds),
        qos_class: Some(QosClass::of(pod).name().into()),
        ..PodStatus::default()
    }
}

/// The phase of the pod, without regard to processes that are still terminating.
fn phase(pod: &Pod, observed: &ObservedPod, init: &[ContainerStatus], containers: &[ContainerStatus]) -> &'static str {
    if observed.verdict.is_some() {
        return "Failed";
    }
    match spec::final_phase(pod) {
        Some("Succeeded") => return "Succeeded",
        Some(_) => return "Failed",
        None => (),
    }
    let exit = |status: &ContainerStatus| terminated(status).map(|terminated| terminated.exit_code);
    let running = |status: &ContainerStatus| status.state.as_ref().is_some_and(|state| state.running.is_some());
    let end = || if containers.iter().all(|status| exit(status) == Some(0)) { "Succeeded" } else { "Failed" };
    // A terminating pod does not restart containers, whatever its restart policy says; but a finalizer may keep its
    // object for long.
    let have_ended = !containers.is_empty() && containers.iter().all(|status| terminated(status).is_some());
    if pod.metadata.deletion_timestamp.is_some() && (have_ended || observed.gone) {
        return end();
    }
    let begun = containers.iter().any(|status| status.container_id.is_some());
    if !begun {
        if has_ended(pod, observed) && init.iter().any(|status| exit(status).is_some_and(|code| code != 0)) {
            return "Failed";
        }
        let waiting = spec::init_containers(pod).iter().zip(init).any(|(container, status)| {
            if spec::is_sidecar(container) { status.started != Some(true) } else { exit(status) != Some(0) }
        });
        if waiting {
            return "Pending";
        }
    }
    if has_ended(pod, observed) {
        return end();
    }
    // A container that waits for a restart has run; one that waits for its first run has not.
    let has_run = |status: &ContainerStatus| {
        running(status)
            || terminated(status).is_some()
            || status.last_state.as_ref().is_some_and(|s| s.terminated.is_some())
    };
    if !containers.is_empty() && containers.iter().all(has_run) { "Running" } else { "Pending" }
}

fn container_status(
    pod: &Pod,
    container: &Container,
    init: bool,
    observed: &ObservedPod,
    now: Timestamp,
) -> ContainerStatus {
    let nothing = ObservedContainer::default();
    let seen = seen(observed, container).unwrap_or(&nothing);
    let state = state(pod, container, init, seen, observed, now);
    let waits = state.waiting.is_some();
    // The last exit is in `state` as long as there is nothing newer to report, and moves to `lastState` once the
    // container waits for its next run.
    let last = if waits { seen.ended().or(seen.previous.as_ref()) } else { seen.previous.as_ref() };
    let run = seen.run.as_ref();
    let image_id = match (&seen.image, run) {
        (_, Some(run)) => run.image_id.clone(),
        (ObservedImage::Ready { .. }, None) | (_, None) => String::new(),
    };
    let started = seen.started(container);
    let ready = if init && !spec::is_sidecar(container) {
        seen.ended().is_some_and(|ended| ended.exit_code == 0)
    } else {
        // A finished task must not keep traffic from the services that share its pod.
        seen.ready(container) || is_finished_task(pod, container, observed)
    };
    ContainerStatus {
        name: container.name.clone(),
        image: run.map_or_else(|| spec::image(container).to_owned(), |run| run.image.clone()),
        image_id,
        container_id: run.and_then(|run| told(&run.id)),
        restart_count: run.map_or(0, |run| i32::try_from(run.attempt).unwrap_or(i32::MAX)),
        started: Some(started),
        ready,
        state: Some(state),
        last_state: Some(ContainerState { terminated: last.map(terminated_state), ..ContainerState::default() }),
        // What it runs with, and what is reserved for it. They differ during a resize.
        resources: seen.running().map_or(container.resources.clone(), |(run, _)| run.resources.own.clone()),
        allocated_resources: resize::allocated(
            container,
            seen.running().map(|(run, _)| run),
            resize::pending(pod, observed).is_some(),
        ),
        user: seen.setup.user.clone(),
        volume_mounts: seen.setup.volume_mounts.clone(),
        ..ContainerStatus::default()
    }
}

fn state(
    pod: &Pod,
    container: &Container,
    init: bool,
    seen: &ObservedContainer,
    observed: &ObservedPod,
    now: Timestamp,
) -> ContainerState {
    let run = match &seen.run {
        Some(run) => run,
        None => return waiting_first(pod, container, seen, observed, now),
    };
    match &run.state {
        RunState::Running { since } => {
            // Until its postStart hook has finished, a container counts as being created.
            if spec::post_start(container).is_some() && run.post_start == crate::observed::LifecycleHookState::Pending {
                return waiting("ContainerCreating", None);
            }
            ContainerState {
                running: Some(ContainerStateRunning { started_at: Some(seconds(*since)) }),
                ..ContainerState::default()
            }
        }
        RunState::Ended(ended) => {
            let ending = tasks::ending(pod, &container.name, seen);
            let over = observed.verdict.is_some()
                || ending == Some(TaskEnding::Finished)
                || spec::final_phase(pod).is_some()
                || pod.metadata.deletion_timestamp.is_some()
                || observed.terminating_since.is_some();
            if over || (!seen.restarts_with_all && !runs_again(pod, container, init, ended.exit_code)) {
                return ContainerState { terminated: Some(terminated_state(ended)), ..ContainerState::default() };
            }
            if ending == Some(TaskEnding::OutOfRetries) {
                let message = format!(
                    "the container exited with code {}, and the service's `restart` allows no further attempt; \
                     `copepod rollout restart` runs it again",
                    ended.exit_code
                );
                return waiting(RESTART_LIMIT_REACHED, Some(message));
            }
            if let Some(state) = trouble_state(container, seen, now) {
                return state;
            }
            // After a reboot the volumes are prepared again, and one may be lost.
            if let VolumeSetup::Failed(failure) = &observed.volumes {
                return waiting("ContainerCreating", Some(failure.message.clone()));
            }
            if let Some(download) = seen.download {
                return waiting("ContainerCreating", Some(download_message(container, download)));
            }
            if seen.restarts_with_all {
                return waiting(RESTARTING_ALL, Some("all containers of the pod are restarting in order".to_owned()));
            }
            // After a single exit the status shows that exit. From the second on it shows a crash loop.
            if seen.ends > 1 {
                let wait = backoff::restart_wait(seen.ends, ended, observed.restart_wait_max).as_secs();
                return waiting(
                    "CrashLoopBackOff",
                    Some(format!(
                        "back-off {wait}s restarting failed container={} pod={}",
                        container.name,
                        full_name(pod)
                    )),
                );
            }
            ContainerState { terminated: Some(terminated_state(ended)), ..ContainerState::default() }
        }
    }
}

fn waiting_first(
    pod: &Pod,
    container: &Container,
    seen: &ObservedContainer,
    observed: &ObservedPod,
    now: Timestamp,
) -> ContainerState {
    if let Some(state) = trouble_state(container, seen, now) {
        return state;
    }
    // As kubelets report it, and as clients expect it: a pod with init containers is `PodInitializing` until each of
    // its containers has started, the init containers among them.
    let reason = if spec::init_containers(pod).is_empty() { "ContainerCreating" } else { "PodInitializing" };
    let message = match (&observed.volumes, &observed.sandbox) {
        (VolumeSetup::Failed(failure), _) => Some(failure.message.clone()),
        (_, ObservedSandbox::Failed { failure, .. }) => Some(failure.message.clone()),
        _ => seen.download.map(|download| download_message(container, download)),
    };
    waiting(reason, message)
}

/// In whole percents, so that a slow pull changes the status at most a hundred times.
fn download_message(container: &Container, download: ImageDownload) -> String {
    let image = spec::image(container);
    let size = match download.total >> 20 {
        0 => format!("{} KiB", download.total >> 10),
        mebibytes => format!("{mebibytes} MiB"),
    };
    match download.bytes < download.total {
        true => format!("pulling the image {image}: {}% of {size}", download.percent()),
        false => format!("pulling the image {image}: unpacking {size}"),
    }
}

/// The waiting state of a container whose image or configuration prevents its start.
fn trouble_state(container: &Container, seen: &ObservedContainer, now: Timestamp) -> Option<ContainerState> {
    if seen.download.is_some() {
        return None;
    }
    if let ObservedImage::Failed(failure) = &seen.image {
        return Some(image_state(container, failure, now));
    }
    seen.start_failure.as_ref().map(|failure| waiting(&failure.reason, Some(failure.message.clone())))
}

/// A new failure is reported by its own reason, and as a back-off while the next attempt waits. Both messages contain
/// the cause.
fn image_state(container: &Container, failure: &AttemptFailure, now: Timestamp) -> ContainerState {
    if failure.is_permanent || failure.reason != "ErrImagePull" || failure.count < 2 || now <= failure.at {
        return waiting(&failure.reason, Some(failure.message.clone()));
    }
    let message = obstacles::pull_back_off_message(spec::image(container), &failure.message);
    waiting("ImagePullBackOff", Some(message))
}

fn waiting(reason: &str, message: Option<String>) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting { reason: Some(reason.into()), message }),
        ..ContainerState::default()
    }
}

fn terminated_state(ended: &ContainerTermination) -> ContainerStateTerminated {
    ContainerStateTerminated {
        container_id: told(&ended.container_id),
        exit_code: ended.exit_code,
        signal: ended.signal,
        reason: Some(ended.reason.clone()),
        message: (!ended.message.is_empty()).then(|| ended.message.clone()),
        started_at: ended.started_at.map(seconds),
        finished_at: Some(seconds(ended.finished_at)),
    }
}

/// All init containers have finished, or a regular container has started.
fn is_initialized(pod: &Pod, observed: &ObservedPod) -> bool {
    has_begun(pod, observed) || spec::init_containers(pod).iter().all(|container| is_done(container, observed))
}

/// An init container lets the next one start: it has succeeded, or it is a sidecar that is up.
fn is_done(container: &Container, observed: &ObservedPod) -> bool {
    seen(observed, container).is_some_and(|seen| match spec::is_sidecar(container) {
        true => seen.started(container),
        false => seen.ended().is_some_and(|ended| ended.exit_code == 0),
    })
}

/// The conditions that other components set.
fn foreign(pod: &Pod) -> Vec<PodCondition> {
    let is_own = |condition: &PodCondition| {
        let mut own = OWN_CONDITIONS.iter().chain(&RESIZE_CONDITIONS).chain([&RESTART_CONDITION]);
        own.any(|own| *own == condition.type_) || obstacles::is_obstacle_condition(&condition.type_)
    };
    let told = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    told.filter(|condition| !is_own(condition)).cloned().collect()
}

/// `statuses` are those of the containers that must be ready: sidecars and regular containers.
fn conditions(
    pod: &Pod,
    observed: &ObservedPod,
    phase: &str,
    statuses: &[&ContainerStatus],
    now: Timestamp,
) -> Vec<PodCondition> {
    let over = match phase {
        "Succeeded" => Some("PodCompleted"),
        "Failed" => Some("PodFailed"),
        _ => None,
    };
    let foreign = foreign(pod);
    let unready: Vec<&str> = statuses.iter().filter(|status| !status.ready).map(|status| &*status.name).collect();
    let unready_text = format!("containers with unready status: [{}]", unready.join(" "));
    let containers_ready = match over {
        Some(reason) => no(reason, ""),
        None if unready.is_empty() && !statuses.is_empty() => yes(),
        None => no("ContainersNotReady", &unready_text),
    };
    let gates: Vec<&str> = pod
        .spec
        .iter()
        .flat_map(|spec| spec.readiness_gates.iter().flatten())
        .map(|gate| gate.condition_type.as_str())
        .filter(|gate| !foreign.iter().any(|condition| condition.type_ == *gate && condition.status == "True"))
        .collect();
    let ready = match &containers_ready {
        ConditionValue { yes: true, .. } if observed.shutdown_since.is_some() => {
            no("NodeShutdown", "the node is shutting down")
        }
        ConditionValue { yes: true, .. } if !gates.is_empty() => no(
            "ReadinessGatesNotReady",
            &format!("the status of pod readiness gates is not \"True\": [{}]", gates.join(" ")),
        ),
        other => other.clone(),
    };
    let initialized = match over {
        Some("PodCompleted") => ConditionValue { yes: true, reason: "PodCompleted".into(), message: String::new() },
        _ if is_initialized(pod, observed) => yes(),
        _ => {
            let missing: Vec<&str> = spec::init_containers(pod)
                .iter()
                .filter(|container| !is_done(container, observed))
                .map(|container| container.name.as_str())
                .collect();
            no("ContainersNotInitialized", &format!("containers with incomplete status: [{}]", missing.join(" ")))
        }
    };
    let sandbox = if matches!(observed.sandbox, ObservedSandbox::Ready { .. }) { yes() } else { no("", "") };

    let all = [sandbox, initialized, containers_ready.clone(), ready, yes()];
    // In the order of `OWN_CONDITIONS`. Kubernetes does not sort them either.
    let said = OWN_CONDITIONS.iter().zip(all);
    let resizing = RESIZE_CONDITIONS.into_iter().zip(resizing(pod, observed, phase));
    let resizing = resizing.filter_map(|(type_, said)| Some((type_, said?)));
    let restarting = spec::may_restart_all(pod).then(|| match over {
        Some(reason) => no(reason, ""),
        None if restarts_all(pod, observed) => {
            ConditionValue { yes: true, reason: "RestartAllContainersStarted".into(), message: String::new() }
        }
        None => no("", ""),
    });
    said.map(|(type_, said)| (*type_, said))
        .chain(resizing)
        .chain(restarting.map(|said| (RESTART_CONDITION, said)))
        .map(|(type_, said)| condition(type_, said, pod, observed, now))
        .chain(over.is_none().then(|| obstacle_conditions(pod, observed, now)).into_iter().flatten())
        .chain(foreign)
        .collect()
}

/// The kinds of the failures of volumes and pulls, the progress of long pulls, the checks of sites, and the open ports.
fn obstacle_conditions(pod: &Pod, observed: &ObservedPod, now: Timestamp) -> Vec<PodCondition> {
    let has_volume =
        |name: &str| pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|it| it.name == name);
    let of_volume = observed.volumes.failure().and_then(|failure| failure.obstacle.as_ref());
    // A failure of all volumes has no name that the API would accept in a condition.
    let of_volume = of_volume.filter(|it| matches!(it, StartObstacle::Volume { volume, .. } if has_volume(volume)));
    let of_images = observed.containers.iter().filter_map(|(name, seen)| match &seen.image {
        ObservedImage::Failed(failure) if seen.download.is_none() => failure.obstacle.as_ref()?.condition(name),
        _ => None,
    });
    let all = of_volume.and_then(|obstacle| obstacle.condition("")).into_iter().chain(of_images);
    let downloads = observed.containers.iter().filter_map(|(name, seen)| {
        Some((obstacles::image_condition(name), no(obstacles::PULLING, &format!("{}%", seen.download?.percent()))))
    });
    let site_checks = observed.containers.iter().filter_map(|(name, seen)| match &seen.site_check {
        SiteCheck::Untried => None,
        SiteCheck::Failing { message, .. } => Some((site_check::condition_type(name), no("SiteFails", message))),
        SiteCheck::Passed => Some((site_check::condition_type(name), yes())),
    });
    let listening = observed.listening_ports.as_ref().map(|ports| {
        let value = ConditionValue { yes: !ports.is_empty(), reason: String::new(), message: ports.to_string() };
        (listening_ports::CONDITION.to_owned(), value)
    });
    let all = all.map(|(type_, reason)| (type_, no(reason, ""))).chain(downloads).chain(site_checks).chain(listening);
    all.map(|(type_, said)| condition(&type_, said, pod, observed, now)).collect()
}

/// The two resize conditions: whether the resize is pending, and whether it is in progress.
fn resizing(pod: &Pod, observed: &ObservedPod, phase: &str) -> [Option<ConditionValue>; 2] {
    if phase != "Running" || !resize::is_wanted(pod, observed) {
        return [None, None];
    }
    if let Some(pending) = resize::pending(pod, observed) {
        return [Some(ConditionValue { yes: true, reason: pending.reason.into(), message: pending.message }), None];
    }
    let failure = observed.containers.values().find_map(|seen| seen.resize_failure.as_ref());
    let (reason, message) = failure.map_or(("", ""), |failure| (&*failure.reason, &*failure.message));
    [None, Some(ConditionValue { yes: true, reason: reason.into(), message: message.into() })]
}

#[derive(Clone)]
struct ConditionValue {
    yes: bool,
    reason: String,
    message: String,
}

fn yes() -> ConditionValue {
    ConditionValue { yes: true, reason: String::new(), message: String::new() }
}

fn no(reason: &str, message: &str) -> ConditionValue {
    ConditionValue { yes: false, reason: reason.into(), message: message.into() }
}

/// The condition, with the time at which its status last changed.
fn condition(type_: &str, said: ConditionValue, pod: &Pod, observed: &ObservedPod, now: Timestamp) -> PodCondition {
    let status = if said.yes { "True" } else { "False" };
    let before = observed.last_status().or(pod.status.as_ref());
    let since = before
        .and_then(|before| before.conditions.iter().flatten().find(|c| c.type_ == type_ && c.status == status))
        .and_then(|condition| condition.last_transition_time.clone());
    PodCondition {
        type_: type_.into(),
        status: status.into(),
        reason: (!said.reason.is_empty()).then_some(said.reason),
        message: (!said.message.is_empty()).then_some(said.message),
        last_transition_time: Some(since.unwrap_or_else(|| seconds(now))),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    }
}

/// The pod as Kubernetes names it in messages.
pub fn full_name(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    format!("{}_{}({})", text(&meta.name), text(&meta.namespace), text(&meta.uid))
}

/// `metav1.Time` has whole seconds.
fn seconds(at: Timestamp) -> Time {
    Time(Timestamp::from_second(at.as_second()).unwrap_or(at))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_the_first_readiness_probe_is_awaited() {
        for (phase, kind, expected) in [
            ("Pending", ProbeKind::Readiness, true),
            ("Pending", ProbeKind::Liveness, false),
            ("Running", ProbeKind::Readiness, false),
        ] {
            let observed = ObservedPod {
                reported: Some(PodStatus { phase: Some(phase.into()), ..PodStatus::default() }.into()),
                busy: [ActionKey::Probe("web".into(), kind)].into(),
                ..ObservedPod::default()
            };
            assert_eq!(awaits_first_probe(&observed), expected, "{phase}, {kind:?}");
        }
    }

    #[test]
    fn a_pod_is_taken_for_lost_as_its_condition_says() {
        let told = |conditions: Value| {
            let pod = json!({"metadata": {}, "spec": {"containers": []}, "status": {"conditions": conditions}});
            is_marked_node_lost(&serde_json::from_value(pod).unwrap())
        };
        assert!(told(json!([{"type": "Ready", "status": "False", "reason": "NodeLost"}])));
        assert!(!told(json!([{"type": "Ready", "status": "False", "reason": "ContainersNotReady"}])));
        assert!(!told(json!([{"type": "Initialized", "status": "True", "reason": "NodeLost"}])) && !told(json!(null)));
    }

    #[test]
    fn a_pod_begins_until_something_runs_or_is_in_its_way() {
        let told = |phase: &str, state: Value| {
            let containers = json!([{"name": "a", "image": "x", "state": state}]);
            let status = json!({"phase": phase, "containerStatuses": containers});
            is_beginning(&serde_json::from_value(status).unwrap())
        };
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        assert!(told("Pending", waiting("ContainerCreating")) && told("Pending", waiting("PodInitializing")));
        for (phase, state) in [
            ("Pending", waiting("ErrImagePull")),
            ("Pending", json!({"waiting": {"reason": "ContainerCreating", "message": "no such ConfigMap"}})),
            ("Pending", json!({"running": {}})),
            ("Running", waiting("ContainerCreating")),
            ("Failed", waiting("ContainerCreating")),
            ("Pending", json!({})),
        ] {
            assert!(!told(phase, state.clone()), "{phase} {state}");
        }
    }
}
