//! The next steps of a pod's life.

use copepod_api::time::{SignedDuration, Timestamp, is_future};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    NextActions, ObservedPod, PodAction, PodFailure,
    action::wait_until,
    admission, backoff,
    container_checks::{RestartCause, ask, failed},
    observed::{LifecycleHookState, ObservedContainer, ObservedImage, ObservedSandbox, VolumeSetup, seen},
    probe::ProbeKind,
    resize,
    spec::{self, DesiredPod, RestartDecision},
    tasks::{self, TaskEnding},
    termination,
    time::later,
};

/// How long a pod that cannot run here waits before it fails. The port that it needs may become free. And controllers
/// replace a failed pod at once, which must not produce thousands of pods.
const REFUSAL_WAIT: SignedDuration = SignedDuration::from_secs(2);

/// How often the resources of the node are checked again meanwhile.
const ROOM_AGAIN: SignedDuration = SignedDuration::from_millis(100);

/// How long a container runs on after its image was changed. Clients, among them a conformance test, count on a kubelet
/// taking about this long, and expect the pod to be Ready at their next requests.
const IMAGE_CHANGE_WAIT: SignedDuration = SignedDuration::from_secs(1);

/// Decides what to do now for one pod, and when to call this again.
///
/// The agent calls it after every event and every finished action. The result depends on the arguments alone, so a
/// repeated call returns the same actions, except those that `observed.busy` lists as running.
pub fn next(desired: DesiredPod, observed: &ObservedPod, now: Timestamp) -> NextActions {
    let mut actions = NextActions::default();
    if observed.gone {
        return actions;
    }
    if desired.is_leaving() {
        termination::terminate_deleted(desired, observed, now, &mut actions);
    } else if observed.verdict.is_some() || spec::final_phase(desired.pod).is_some() {
        termination::terminate_ended(desired.pod, observed, now, &mut actions);
    } else if let Some(since) = observed.shutdown_since {
        termination::terminate_with_node(desired.pod, observed, since, now, &mut actions);
    } else if let Some(verdict) =
        deadline_failure(desired.pod, observed, now, &mut actions).or_else(|| refused(observed, now, &mut actions))
    {
        actions.push(PodAction::FailPod(verdict));
    } else if restarts_all(desired.pod, observed) {
        termination::stop_for_restart_all(desired.pod, observed, now, &mut actions);
    } else if has_ended(desired.pod, observed) {
        termination::terminate_ended(desired.pod, observed, now, &mut actions);
    } else {
        run(desired.pod, observed, now, &mut actions);
    }
    actions.now.retain(|action| !observed.busy.contains(&action.key()));
    actions
}

/// Whether no container of the pod will start again, so that its pulls are to be cancelled.
pub fn abandons_pulls(desired: DesiredPod, observed: &ObservedPod) -> bool {
    desired.is_leaving() || observed.verdict.is_some() || spec::final_phase(desired.pod).is_some()
}

/// Every container has run for the last time.
pub fn has_ended(pod: &Pod, observed: &ObservedPod) -> bool {
    let failed_init = spec::init_containers(pod).iter().any(|container| {
        ended_code(observed, container).is_some_and(|code| code != 0 && !runs_again(pod, container, true, code))
    });
    // A failed init container ends the pod only if no regular container has started.
    if failed_init && !has_begun(pod, observed) {
        return true;
    }
    let containers = spec::containers(pod);
    !containers.is_empty()
        && containers.iter().all(|container| match ended_code(observed, container) {
            None => false,
            Some(code) => !runs_again(pod, container, false, code) || is_finished_task(pod, container, observed),
        })
}

/// Whether the container is a Compose task that has done its work.
pub(crate) fn is_finished_task(pod: &Pod, container: &Container, observed: &ObservedPod) -> bool {
    seen(observed, container).and_then(|seen| tasks::ending(pod, &container.name, seen)) == Some(TaskEnding::Finished)
}

/// Whether some regular container has run in this sandbox.
pub fn has_begun(pod: &Pod, observed: &ObservedPod) -> bool {
    let has_run =
        |seen: &ObservedContainer| seen.run.is_some() && !seen.is_of_former_sandbox && !seen.restarts_with_all;
    spec::containers(pod).iter().any(|container| seen(observed, container).is_some_and(has_run))
}

/// Whether an init container must run again: the sandbox was replaced since, or all containers restart.
fn is_undone(init: bool, seen: &ObservedContainer) -> bool {
    let was_for_others = seen.is_of_former_sandbox || seen.restarts_with_all;
    init && was_for_others && seen.ended().is_some_and(|ended| ended.exit_code == 0)
}

/// Whether a container that exited with `code` is restarted.
pub fn runs_again(pod: &Pod, container: &Container, init: bool, code: i32) -> bool {
    spec::restart_decision(pod, container, init, code) != RestartDecision::Nothing
}

/// Whether an exit asks for a restart of all containers, and they have not been stopped for it yet.
pub fn restarts_all(pod: &Pod, observed: &ObservedPod) -> bool {
    let asks = |container: &Container, init: bool| {
        let ended = seen(observed, container).filter(|seen| !seen.restarts_with_all).and_then(ObservedContainer::ended);
        ended.is_some_and(|ended| {
            spec::restart_decision(pod, container, init, ended.exit_code) == RestartDecision::RestartAll
        })
    };
    spec::init_containers(pod).iter().any(|container| asks(container, true))
        || spec::containers(pod).iter().any(|container| asks(container, false))
}

/// `activeDeadlineSeconds` has passed.
fn deadline_failure(
    pod: &Pod,
    observed: &ObservedPod,
    now: Timestamp,
    actions: &mut NextActions,
) -> Option<PodFailure> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    if has_ended(pod, observed) {
        return None;
    }
    let deadline = later(observed.accepted_at?, SignedDuration::from_secs(seconds));
    if now < deadline {
        actions.at(deadline);
        return None;
    }
    Some(PodFailure::new("DeadlineExceeded", "Pod was active on the node longer than the specified deadline".into()))
}

/// The node rejects the pod, or another pod keeps the port or the resources that it needs. Pods that already run are
/// not affected.
fn refused(observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) -> Option<PodFailure> {
    let crowded_out = |taken: &String| PodFailure::new("NodePorts", taken.clone());
    let refused = observed.refused.clone().or_else(|| observed.port_conflict.as_ref().map(crowded_out));
    let verdict = refused.filter(|_| !is_there(observed))?;
    let until = later(observed.accepted_at?, REFUSAL_WAIT);
    if now < until && !is_future(observed.accepted_at?, now) {
        actions.at(until.min(later(now, ROOM_AGAIN)));
        return None;
    }
    Some(admission::rejected(verdict))
}

fn is_there(observed: &ObservedPod) -> bool {
    matches!(observed.sandbox, ObservedSandbox::Ready { .. })
}

/// Starts the pod's containers, and keeps them running.
fn run(pod: &Pod, observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) {
    let is_there = is_there(observed);
    if observed.is_unconfirmed || observed.refused.is_some() && !is_there {
        return;
    }
    // Volumes, sandbox and images are prepared at the same time, not one after the other.
    let volumes = prepare_volumes(observed, now, actions);
    let sandbox = (is_there || observed.port_conflict.is_none()) && create_sandbox(observed, now, actions);
    let held = resize::pending(pod, observed).is_some();
    if held {
        actions.at(resize::again(now));
    }
    let around = PodContext { observed, now, ready: volumes && sandbox, held };
    for container in spec::init_containers(pod) {
        ensure_image(pod, container, true, &around, actions);
    }
    for container in spec::containers(pod) {
        ensure_image(pod, container, false, &around, actions);
    }
    for container in spec::ephemeral_containers(pod) {
        run_ephemeral_container(pod, &container, &around, actions);
    }
    let initialized = run_init_containers(pod, &around, actions);
    if initialized {
        for container in spec::containers(pod) {
            run_container(pod, container, false, &around, actions);
        }
    }
}

/// What all containers of a pod depend on.
struct PodContext<'a> {
    observed: &'a ObservedPod,
    now: Timestamp,
    /// The sandbox and the volumes are ready.
    ready: bool,
    /// A pending resize must wait, so containers keep their resources for now.
    held: bool,
}

/// Runs an ephemeral container, once its target container runs.
fn run_ephemeral_container(pod: &Pod, container: &Container, around: &PodContext, actions: &mut NextActions) {
    let is_running = |name: &str| around.observed.containers.get(name).is_some_and(|seen| seen.running().is_some());
    let has_run = seen(around.observed, container).is_some_and(|seen| seen.run.is_some());
    if has_run || spec::target(pod, &container.name).is_none_or(is_running) {
        ensure_image(pod, container, false, around, actions);
        run_container(pod, container, false, around, actions);
    }
}

fn prepare_volumes(observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) -> bool {
    match &observed.volumes {
        VolumeSetup::Done => return true,
        VolumeSetup::Pending => actions.push(PodAction::PrepareVolumes),
        VolumeSetup::Failed(failure) => {
            if wait_until(backoff::retry_at(failure), now, actions) {
                actions.push(PodAction::PrepareVolumes);
            }
        }
    }
    false
}

fn create_sandbox(observed: &ObservedPod, now: Timestamp, actions: &mut NextActions) -> bool {
    match &observed.sandbox {
        ObservedSandbox::Ready { .. } => return true,
        ObservedSandbox::Absent => actions.push(PodAction::CreateSandbox { attempt: 0 }),
        ObservedSandbox::Broken { .. } => actions.push(PodAction::RemoveSandbox),
        ObservedSandbox::Failed { attempt, failure } => {
            if wait_until(backoff::retry_at(failure), now, actions) {
                actions.push(PodAction::CreateSandbox { attempt: attempt + 1 });
            }
        }
        // The sandbox was stopped because the pod had ended, and now the pod is to run again. Only a changed spec can
        // do that: start over.
        ObservedSandbox::Stopped { .. } => actions.push(PodAction::RemoveSandbox),
    }
    false
}

/// Whether the image for the container's next run is there. It is looked up for each run: the name may refer to another
/// image by now, and the old image may have been removed.
fn image_ready(seen: &ObservedContainer) -> bool {
    matches!(&seen.image, ObservedImage::Ready { attempt, .. } if *attempt == seen.next_attempt())
}

fn ensure_image(pod: &Pod, container: &Container, init: bool, around: &PodContext, actions: &mut NextActions) {
    let nothing = ObservedContainer::default();
    let (now, seen) = (around.now, seen(around.observed, container).unwrap_or(&nothing));
    let Some(due) = due(pod, container, init, seen, around) else { return };
    if image_ready(seen) || !wait_until(due, now, actions) {
        return;
    }
    if let ObservedImage::Failed(failure) = &seen.image
        && (failure.is_permanent || !wait_until(backoff::pull_at(failure), now, actions))
    {
        return;
    }
    let tries_again = seen.ends > 1 || seen.start_failure.is_some();
    let was_asked = tries_again && seen.registry_checked_at.is_some_and(|at| now < later(at, backoff::ASK_AGAIN));
    let ask = spec::pull_policy(container) == "Always" && !was_asked;
    actions.push(PodAction::EnsureImage { container: container.name.clone(), attempt: seen.next_attempt(), ask });
}

/// When the container's next run may start. `None` if there is to be none after the newest.
fn due(
    pod: &Pod,
    container: &Container,
    init: bool,
    seen: &ObservedContainer,
    around: &PodContext,
) -> Option<Timestamp> {
    let Some(run) = &seen.run else { return Some(Timestamp::MIN) };
    let ended = seen.ended()?;
    if tasks::ending(pod, &container.name, seen).is_some() {
        return None;
    }

    let changed = run.image != spec::image(container) || (!around.held && resize::restarts(pod, container, run));
    let after = spec::restart_decision(pod, container, init, ended.exit_code);
    // The container that caused a restart of all waits for its own back-off. The others did not fail, and start at
    // once.
    if changed || after != RestartDecision::RestartAll && (seen.restarts_with_all || is_undone(init, seen)) {
        return Some(Timestamp::MIN);
    }
    let restart_at = match is_future(ended.finished_at, around.now) {
        // The clock has gone back since, and the back-off must not last until it is there again.
        true => Timestamp::MIN,
        false => backoff::restart_at(seen.ends, ended, around.observed.restart_wait_max),
    };
    (after != RestartDecision::Nothing).then_some(restart_at)
}

/// Runs the init containers in order. True once the regular containers may run.
fn run_init_containers(pod: &Pod, around: &PodContext, actions: &mut NextActions) -> bool {
    let observed = around.observed;
    let begun = has_begun(pod, observed);
    for container in spec::init_containers(pod) {
        let seen = seen(observed, container);
        if spec::is_sidecar(container) {
            run_container(pod, container, true, around, actions);
            if !begun && !seen.is_some_and(|seen| seen.started(container)) {
                return false;
            }
            continue;
        }
        // Records of init containers may be gone long after the regular containers started: they do not run again.
        let is_done =
            |seen: &ObservedContainer| seen.ended().is_some_and(|ended| ended.exit_code == 0) && !is_undone(true, seen);
        if begun || seen.is_some_and(is_done) {
            continue;
        }
        run_container(pod, container, true, around, actions);
        return false;
    }
    true
}

fn run_container(pod: &Pod, container: &Container, init: bool, around: &PodContext, actions: &mut NextActions) {
    let PodContext { observed, now, ready, held } = *around;
    let nothing = ObservedContainer::default();
    let seen = seen(observed, container).unwrap_or(&nothing);
    if let Some((run, _)) = seen.running() {
        let is_due = seen.image_changed_at.is_none_or(|at| wait_until(later(at, IMAGE_CHANGE_WAIT), now, actions));
        if seen.stop.is_some() || (is_due && restart_reason(pod, container, seen, held).is_some()) {
            termination::restart(pod, container, seen, now, actions);
        } else {
            if !held && resize::differs(pod, container, run) {
                resize_in_place(container, seen, now, actions);
            }
            run_hooks_and_probes(pod, container, seen, now, actions);
        }
    } else if due(pod, container, init, seen, around).is_some_and(|due| wait_until(due, now, actions)) {
        start(container, seen, now, ready, actions);
    }
}

/// Why a running container must be restarted, worded as by kubelets. With `held`, its resources stay as they are for
/// now.
pub fn restart_reason(pod: &Pod, container: &Container, seen: &ObservedContainer, held: bool) -> Option<String> {
    let (run, _) = seen.running()?;
    let name = &container.name;
    let what = if run.image != spec::image(container) {
        format!("Container {name} definition changed")
    } else if !held && resize::restarts(pod, container, run) {
        format!("Container {name} resize requires restart")
    } else {
        match failed(container, seen)? {
            RestartCause::Hook => return Some("FailedPostStartHook".to_owned()),
            RestartCause::Probe(kind) => format!("Container {name} failed {} probe", kind.name().to_lowercase()),
        }
    };
    Some(format!("{what}, will be restarted"))
}

/// Resizes a running container in place.
fn resize_in_place(container: &Container, seen: &ObservedContainer, now: Timestamp, actions: &mut NextActions) {
    if seen.resize_failure.as_ref().is_none_or(|failure| wait_until(backoff::retry_at(failure), now, actions)) {
        actions.push(PodAction::Resize { container: container.name.clone() });
    }
}

fn start(container: &Container, seen: &ObservedContainer, now: Timestamp, ready: bool, actions: &mut NextActions) {
    if let Some(failure) = &seen.start_failure
        && !wait_until(backoff::retry_at(failure), now, actions)
    {
        return;
    }
    if ready && image_ready(seen) {
        actions.push(PodAction::Start { container: container.name.clone(), attempt: seen.next_attempt() });
    }
}

/// Runs the postStart hook and the probes of a running container.
fn run_hooks_and_probes(
    pod: &Pod,
    container: &Container,
    seen: &ObservedContainer,
    now: Timestamp,
    actions: &mut NextActions,
) {
    let Some((run, _)) = seen.running() else { return };
    if spec::post_start(container).is_some() && run.post_start == LifecycleHookState::Pending {
        actions.push(PodAction::PostStart { container: container.name.clone() });
        return;
    }
    // The other probes wait until the startup probe has passed, and then it stops.
    let started = seen.started(container);
    for kind in ProbeKind::ALL.into_iter().filter(|kind| (*kind == ProbeKind::Startup) != started) {
        ask(pod, container, seen, kind, now, actions);
    }
}

fn ended_code(observed: &ObservedPod, container: &Container) -> Option<i32> {
    seen(observed, container)
        .filter(|seen| !seen.restarts_with_all)
        .and_then(ObservedContainer::ended)
        .map(|ended| ended.exit_code)
}
