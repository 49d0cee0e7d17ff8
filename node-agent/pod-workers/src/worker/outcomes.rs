//! Records the outcomes of actions and the exits of containers.

use std::time::Duration;

use copepod_api::Timestamp;
use copepod_api::pod::obstacles::PullFailureKind;
use copepod_base::task;
use copepod_interfaces::{ContainerImageConfig, PullError, StartError};
use copepod_pods::{
    ActionKey, AttemptFailure, ContainerRun, ObservedImage as ImageSeen, ObservedSandbox, ProbeKind, RunResources,
    RunSetup, RunState, VolumeSetup, next,
    observed::LifecycleHookState,
    site_check::{SiteCheck, SiteComparison},
    spec,
    status::full_name,
    tasks,
};
use copepod_volumes::{PreparedVolumes, VolumeError};

use super::{
    PodWorker,
    message::{ContainerExitReport, PodActionOutcome, WorkerMessage},
};
use crate::{
    compose_start, container, declared_volumes, launcher::ContainerLaunchError, probes_and_hooks::ContainerProbeResult,
    security_context,
};

/// The pause after a failed cleanup. Nothing but the pod itself waits for it.
const CLEAR_AGAIN: Duration = Duration::from_secs(1);

/// A run as it was requested.
struct LaunchedRun {
    container: String,
    attempt: u32,
    id: String,
    resources: RunResources,
}

/// A container with a damaged file may run, and only fail its probe. Fewer failures in a row are those of a normal start.
const FAILURES_BEFORE_VERIFICATION: u32 = 3;

impl PodWorker {
    pub(super) fn done(&mut self, key: ActionKey, outcome: PodActionOutcome) {
        let now = Timestamp::now();
        let failed = self.outcome(outcome, now);
        match failed {
            None => drop(self.observed.busy.remove(&key)),
            Some(what) => {
                tracing::warn!(pod = self.pod_ref.name, ?key, what, "a pod operation failed; retrying");
                let messages = self.messages.clone();
                task::isolated("pod retry", async move {
                    tokio::time::sleep(CLEAR_AGAIN).await;
                    let _ = messages.send(WorkerMessage::RetryDue(key));
                });
            }
        }
    }

    /// Records an outcome. Returns the error of an action that must pause before it is tried again.
    fn outcome(&mut self, outcome: PodActionOutcome, now: Timestamp) -> Option<String> {
        match outcome {
            PodActionOutcome::Nothing => None,
            PodActionOutcome::Volumes(volumes) => {
                self.volumes_prepared(volumes, now);
                None
            }
            PodActionOutcome::Sandbox { attempt, ips } => {
                self.sandbox_created(attempt, ips, now);
                None
            }
            PodActionOutcome::SandboxRemoved(done) => {
                if done.is_ok() {
                    self.sandboxes.clear();
                    self.observed.sandbox = ObservedSandbox::Absent;
                }
                done.err()
            }
            PodActionOutcome::SandboxStopped(done) => {
                if done.is_ok() {
                    self.sandboxes.clear();
                    self.observed.sandbox = ObservedSandbox::Stopped { ips: self.observed.sandbox.ips().to_vec() };
                    self.observed.volumes = VolumeSetup::Pending;
                }
                done.err()
            }
            PodActionOutcome::TornDown(done) => {
                self.observed.gone = done.is_ok();
                done.err()
            }
            PodActionOutcome::Image { container, attempt, ask, image } => {
                self.seen(&container).download = None;
                // A pull that ended just before it was cancelled may be of an image that the spec no longer names.
                let is_wanted = self.pulls.remove(&container).is_some_and(|pull| !pull.is_cancelled());
                let image = image.filter(|_| is_wanted)?;
                if ask && image.is_ok() {
                    self.seen(&container).registry_checked_at = Some(now);
                }
                self.image(container, attempt, image, now);
                None
            }
            PodActionOutcome::Started { container, attempt, id, resources, started } => {
                let begun = LaunchedRun { container, attempt, id, resources };
                self.started(begun, started, now);
                None
            }
            PodActionOutcome::Resized { container, id, resources, done } => {
                self.resized(&container, &id, resources, done, now);
                None
            }
            PodActionOutcome::PostStart { container, id, done } => {
                self.post_start_hook_ended(&container, &id, &done);
                None
            }
            PodActionOutcome::PreStop { container, done } => {
                self.pre_stop_hook_ended(&container, &done);
                None
            }
            PodActionOutcome::Stopped { container, done } => {
                if let (Err(_), Some(stop)) = (&done, &mut self.seen(&container).stop) {
                    // The stop is requested again after the pause.
                    stop.deadline = None;
                }
                done.err()
            }
            PodActionOutcome::Probed { container, kind, id, answer, site } => {
                let answer = site.map_or(answer, |site| self.site_compared(&container, &id, site, now));
                self.probed(&container, kind, &id, answer, now);
                None
            }
        }
    }

    pub(super) fn volumes_prepared(&mut self, prepared: Result<PreparedVolumes, VolumeError>, now: Timestamp) {
        match prepared {
            Ok(volumes) => {
                self.volumes = volumes;
                self.observed.volumes = VolumeSetup::Done;
                self.notice_missing_volumes();
            }
            Err(error) => {
                let failure =
                    AttemptFailure::again(self.observed.volumes.failure(), "FailedMount", error.to_string(), now);
                let text = format!("MountVolume.SetUp failed for {}", failure.message);
                self.parts.events.warning(&self.pod_ref, None, "FailedMount", text);
                self.observed.volumes =
                    VolumeSetup::Failed(AttemptFailure { obstacle: Some(error.obstacle()), ..failure });
            }
        }
    }

    fn sandbox_created(&mut self, attempt: u32, created: Result<Vec<String>, String>, now: Timestamp) {
        match created {
            Ok(ips) => {
                if let Some(what) = security_context::ignored_selinux_options(&self.pod) {
                    self.parts.events.warning(&self.pod_ref, None, "SecurityOptionIgnored", what);
                }
                self.observed.sandbox = ObservedSandbox::Ready { attempt, ips };
            }
            Err(message) => {
                let before = match &self.observed.sandbox {
                    ObservedSandbox::Failed { failure, .. } => Some(failure),
                    _ => None,
                };
                let failure = AttemptFailure::again(before, "FailedCreatePodSandBox", message, now);
                let text = format!("Failed to create pod sandbox: {}", failure.message);
                self.parts.events.warning(&self.pod_ref, None, "FailedCreatePodSandBox", text);
                self.observed.sandbox = ObservedSandbox::Failed { attempt, failure };
            }
        }
    }

    fn post_start_hook_ended(&mut self, container: &str, id: &str, done: &Result<(), String>) {
        if let Err(error) = done {
            self.warn(container, "FailedPostStartHook", format!("PostStartHook failed: {error}"));
        }
        if let Some(run) = self.seen(container).run.as_mut().filter(|run| run.id == id) {
            run.post_start = if done.is_ok() { LifecycleHookState::Done } else { LifecycleHookState::Failed };
        }
    }

    fn pre_stop_hook_ended(&mut self, container: &str, done: &Result<(), String>) {
        if let Err(error) = done {
            self.warn(container, "FailedPreStopHook", format!("PreStopHook failed: {error}"));
        }
        if let Some(stop) = &mut self.seen(container).stop {
            stop.pre_stop = LifecycleHookState::Done;
        }
    }

    fn image(&mut self, name: String, attempt: u32, image: Result<ContainerImageConfig, PullError>, now: Timestamp) {
        match image {
            Ok(image) => {
                self.seen(&name).image = ImageSeen::Ready { id: image.id.clone(), attempt };
                self.images.insert(name, Box::new(image));
            }
            Err(error) => {
                let image = spec::container(&self.pod, &name).map(|c| spec::image(&c).to_owned()).unwrap_or_default();
                let PullError { kind, message } = error;
                let (event, text) = match kind {
                    PullFailureKind::InvalidName => {
                        ("InspectFailed", format!("Failed to apply default image tag \"{image}\": {message}"))
                    }
                    PullFailureKind::NeverPull => (
                        "ErrImageNeverPull",
                        format!("Container image \"{image}\" is not present with pull policy of Never"),
                    ),
                    _ => ("Failed", format!("Failed to pull image \"{image}\": {message}")),
                };
                self.warn(&name, event, text);
                let reason = kind.waiting_reason();
                self.warn(&name, "Failed", format!("Error: {reason}"));
                let before = match &self.seen(&name).image {
                    ImageSeen::Failed(failure) => Some(failure.clone()),
                    _ => None,
                };
                if before.is_some() && !matches!(kind, PullFailureKind::InvalidName | PullFailureKind::NeverPull) {
                    self.record_event(&name, "BackOff", format!("Back-off pulling image \"{image}\""));
                }
                let failure = AttemptFailure::of_pull(before.as_ref(), kind, message, now);
                self.seen(&name).image = ImageSeen::Failed(failure);
            }
        }
    }

    fn started(
        &mut self,
        begun: LaunchedRun,
        started: Result<(Timestamp, RunSetup), ContainerLaunchError>,
        now: Timestamp,
    ) {
        let LaunchedRun { container: name, attempt, id, resources } = begun;
        let image = spec::container(&self.pod, &name).map(|c| spec::image(&c).to_owned()).unwrap_or_default();
        let image_id = self.images.get(&name).map(|image| image.id.clone()).unwrap_or_default();
        let (state, post_start) = (RunState::Running { since: now }, LifecycleHookState::Pending);
        let mut run = ContainerRun { id, attempt, image, image_id, resources, state, post_start };
        if started.is_err() {
            self.verify_image(&name);
        }
        match started {
            Ok((since, setup)) => {
                run.state = RunState::Running { since };
                let id = run.id.clone();
                self.seen(&name).began(run);
                self.seen(&name).setup = setup;
                self.parts.runs.begins(&self.pod, &name);
                if let Some(since) = self.starting_since.take() {
                    crate::container_metrics::POD_START_SECONDS.observe(since.elapsed().as_secs_f64(), 1);
                }
                // Tools look for both events; the runtime creates and starts a container in one step.
                self.record_event(&name, "Created", format!("Created container: {name}"));
                self.record_event(&name, "Started", format!("Started container {name}"));
                if let Some(image) = self.images.get(&name)
                    && let Some(warning) = declared_volumes::not_kept(&self.pod, &name, image)
                {
                    self.warn(&name, "VolumeNotKept", warning);
                }
                if let Some(image) = self.images.get(&name)
                    && let Some(warning) = compose_start::missing_init(&self.pod, &name, image)
                {
                    self.warn(&name, "InitNotSupported", warning);
                }
                if let Some(image) = self.images.get(&name) {
                    for warning in self.parts.containers.ulimit_warnings(&self.pod, &name, image) {
                        self.warn(&name, "UlimitNotGranted", warning);
                    }
                }
                if self.parts.node.has_files_in_memory(&self.pod_ref.uid, &id) {
                    let warning = "The node's disk was full, so this container has files in memory, which a reboot \
                                   deletes. Persistent volumes are not affected. Free space, then recreate the pod";
                    self.warn(&name, "FilesInMemory", warning);
                }
                self.wait_for(&name, &id);
                self.clear_older_runs(&name, attempt);
            }
            // The command could not be run. For the pod, that is a run that ended at once.
            Err(ContainerLaunchError::Runtime(StartError::Run(message))) => {
                self.warn(&name, "Failed", format!("Error: {message}"));
                let ended = copepod_pods::ContainerTermination {
                    container_id: run.id.clone(),
                    exit_code: container::START_ERROR_EXIT,
                    signal: None,
                    reason: "StartError".into(),
                    message,
                    started_at: None,
                    finished_at: now,
                };
                let seen = self.seen(&name);
                seen.began(run);
                seen.ended_with(ended);
                self.clear_older_runs(&name, attempt);
            }
            Err(ContainerLaunchError::Sandbox) => self.sandbox_is_lost(),
            Err(ContainerLaunchError::Config(message)) => {
                self.not_started(&name, "CreateContainerConfigError", message, now)
            }
            Err(ContainerLaunchError::Runtime(StartError::Create(message))) => {
                self.not_started(&name, "CreateContainerError", message, now);
            }
        }
    }

    fn not_started(&mut self, name: &str, reason: &str, message: String, now: Timestamp) {
        let before = self.seen(name).start_failure.clone();
        self.warn(name, "Failed", format!("Error: {message}"));
        let seen = self.seen(name);
        seen.start_failure = Some(AttemptFailure::again(before.as_ref(), reason, message, now));
        // The image may have been removed.
        seen.image = ImageSeen::Unknown;
    }

    fn resized(&mut self, name: &str, id: &str, resources: RunResources, done: Result<(), String>, now: Timestamp) {
        let seen = self.seen(name);
        let Some(run) = seen.run.as_mut().filter(|run| run.id == id) else { return };
        match done {
            Ok(()) => {
                run.resources = resources;
                seen.resize_failure = None;
                self.record_event(name, "ResizeCompleted", format!("Container {name} was resized"));
                // The downward API shows resources.
                self.refresh_volumes();
            }
            Err(message) => {
                let text = format!("Container {name} could not be resized: {message}");
                seen.resize_failure = Some(AttemptFailure::again(seen.resize_failure.as_ref(), "Error", message, now));
                self.warn(name, "ResizeError", text);
            }
        }
    }

    /// Records a round of a site's check, and returns the result of the readiness probe that it was part of.
    fn site_compared(&mut self, name: &str, id: &str, site: SiteComparison, now: Timestamp) -> ContainerProbeResult {
        let pod = self.pod.clone();
        let seen = self.seen(name);
        if let Some((_, started)) = seen.running().filter(|(run, _)| run.id == id) {
            seen.site_check = seen.site_check.after(site, &pod, started, now);
        }

        match &seen.site_check {
            SiteCheck::Failing { message, .. } => ContainerProbeResult::Failed(message.clone()),
            SiteCheck::Untried | SiteCheck::Passed => ContainerProbeResult::Passed,
        }
    }

    fn probed(&mut self, name: &str, kind: ProbeKind, id: &str, answer: ContainerProbeResult, now: Timestamp) {
        let Some(probe) = spec::container(&self.pod, name).and_then(|c| kind.of(&c).cloned()) else { return };
        if self.seen(name).running().is_none_or(|(run, _)| run.id != id) {
            // The container ended before the result came.
            return;
        }
        let passed = !matches!(answer, ContainerProbeResult::Failed(_));
        self.parts.probes.count(&self.pod_ref, name, kind, passed);
        let record = self.seen(name).probes.entry(kind).or_default();
        match answer {
            ContainerProbeResult::Passed => record.record(&probe, true, String::new(), now),
            ContainerProbeResult::Warned(message) => {
                record.record(&probe, true, message.clone(), now);
                self.warn(name, "ProbeWarning", format!("{} probe warning: {message}", kind.name()));
            }
            ContainerProbeResult::Failed(message) => {
                record.record(&probe, false, message.clone(), now);
                // A starting server is probed early and often. That it does not respond yet is no reason for an event.
                let is_known = kind == ProbeKind::Liveness || record.failures > 1 || record.verdict.is_some();
                let is_counted = record.counted_at == Some(now);
                let has_just_failed = is_counted && record.failures == FAILURES_BEFORE_VERIFICATION;
                if is_known && is_counted {
                    self.parts.events.failed_probe(
                        &self.pod_ref,
                        &spec::field_path(&self.pod, name),
                        kind.name(),
                        &message,
                    );
                }
                if has_just_failed {
                    self.verify_image(name);
                }
            }
        }
    }

    pub(super) fn exited(&mut self, exited: ContainerExitReport) {
        let ContainerExitReport { container: name, id, exit, message } = exited;
        let name = name.as_str();
        let mut ended = container::ended(&id, &exit, message);
        tasks::classify_exit(&self.pod, name, &self.observed, &mut ended);

        let Some(seen) = self.observed.containers.get_mut(name) else { return };
        if seen.running().is_none_or(|(run, _)| run.id != id) {
            return;
        }
        self.parts.runs.ends(&self.pod, name, ended.exit_code, &ended.reason);
        if exit.oom_killed {
            let text = container::out_of_memory(spec::container(&self.pod, name).as_deref(), name);
            let place = spec::field_path(&self.pod, name);
            self.parts.events.warning(&self.pod_ref, Some(&place), "OOMKilled", text);
        }
        let code = ended.exit_code;
        seen.ended_with(ended);
        let is_last_run = tasks::ending(&self.pod, name, seen).is_some();
        let is_one_of_many = seen.ends > 1 && self.observed.terminating_since.is_none();
        let init = spec::init_containers(&self.pod).iter().any(|container| container.name == name);
        let wanted = spec::container(&self.pod, name);
        let runs_again = !is_last_run && wanted.is_some_and(|wanted| next::runs_again(&self.pod, &wanted, init, code));
        let is_ended_with_pod =
            self.observed.terminating_since.or(self.observed.shutdown_since).is_some() || self.is_over();
        // An emptied script exits with 0.
        if (code != 0 || runs_again) && !exit.oom_killed && !is_ended_with_pod {
            self.verify_image(name);
        }
        if is_one_of_many && runs_again {
            let pod = full_name(&self.pod);
            self.warn(name, "BackOff", format!("Back-off restarting failed container {name} in pod {pod}"));
        }
    }

    /// Its containers ended with it, and no others can start there: the sandbox is replaced.
    pub(super) fn sandbox_is_lost(&mut self) {
        let ObservedSandbox::Ready { attempt, .. } = self.observed.sandbox else { return };
        self.observed.lose_sandbox(attempt);
        if self.observed.terminating_since.is_none() {
            let text = "Pod sandbox changed, it will be killed and re-created.".to_owned();
            self.parts.events.normal(&self.pod_ref, None, "SandboxChanged", text);
        }
    }
}
