//! A pod worker: the real `copepod_pods::next` decides, and its actions are simulated; they take time and sometimes
//! fail.
//!
//! The state between the two is kept as in `node-agent/pod-workers/src/worker.rs`, for pods without hooks and probes.

use std::{borrow::Cow, sync::Arc};

use copepod_api::{
    Timestamp,
    k8s_openapi::api::core::v1::{Container, Pod, PodStatus},
};
use copepod_pods::{
    ActionKey, AttemptFailure, ContainerRun, ContainerTermination, DesiredPod, ObservedContainer, ObservedImage,
    ObservedPod, ObservedSandbox, PodAction, RunResources, RunState, VolumeSetup, next,
    observed::{LifecycleHookState, StopRecord},
    spec,
    status::{self, ID_SCHEME},
};

use super::machine::{SimMachine, SimProcess};
use crate::{fault_plan::MS, random::SimRng};

/// Pause after a failed cleanup, as on a real agent.
pub const CLEAR_AGAIN: u64 = 1000 * MS;

/// The result of an action.
#[derive(Clone, Debug)]
pub enum SimActionOutcome {
    Volumes(bool),
    Sandbox { attempt: u32, ip: Option<String> },
    SandboxGone { stopped: bool, done: bool },
    TornDown(bool),
    Image { container: String, attempt: u32, done: bool },
    Started { container: String, attempt: u32, done: bool },
    Stopped,
    Nothing,
}

/// An action in progress, with its duration and its result.
pub struct SimRunningAction {
    pub key: ActionKey,
    pub takes: u64,
    pub outcome: SimActionOutcome,
}

pub struct SimPodWorker {
    pub pod: Arc<Pod>,
    pub wanted: bool,
    pub observed: ObservedPod,
    pub is_over: bool,
    /// When the worker will certainly run again.
    pub looks_at: Option<Timestamp>,
}

pub fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

pub fn container_id(uid: &str, container: &str, attempt: u32) -> String {
    format!("{uid}-{container}-{attempt}")
}

impl SimPodWorker {
    /// Starts the worker of a pod, some of whose containers may run already.
    pub fn begin(
        pod: Arc<Pod>,
        wanted: bool,
        said: Option<PodStatus>,
        machine: &SimMachine,
        now: Timestamp,
    ) -> SimPodWorker {
        let mut observed = ObservedPod { host_ips: vec![machine.address.clone()], ..ObservedPod::default() };
        observed.accepted_at = said.as_ref().and_then(|said| said.start_time.as_ref()).map(|time| time.0).or(Some(now));
        observed.previous_status = said.clone().map(Box::new);
        let uid = uid(&pod).to_owned();
        if let Some((attempt, ip)) = machine.sandboxes.get(&uid) {
            observed.sandbox = ObservedSandbox::Ready { attempt: *attempt, ips: vec![ip.clone()] };
        }
        for process in machine.newest(&uid) {
            observed.containers.insert(process.container.clone(), Box::new(seen(&pod, process)));
        }
        let mut worker = SimPodWorker { pod: pod.clone(), wanted, observed, is_over: false, looks_at: None };
        worker.take_pod(pod, said.as_ref(), now);
        if !wanted {
            worker.observed.terminating_since = Some(now);
        }
        worker
    }

    pub fn take_pod(&mut self, pod: Arc<Pod>, said: Option<&PodStatus>, now: Timestamp) {
        let mut pod = pod;
        // The agent's last final status wins over the control plane's, which may be older.
        if let Some(said) = said.filter(|said| is_final(said)) {
            Arc::make_mut(&mut pod).status = Some(said.clone());
        }
        self.pod = pod;
        if self.pod.metadata.deletion_timestamp.is_some() {
            self.observed.terminating_since.get_or_insert(now);
        }
    }

    pub fn vanished(&mut self, now: Timestamp) {
        self.wanted = false;
        self.observed.terminating_since.get_or_insert(now);
    }

    /// Decides, and starts the resulting actions. Also returns when to decide again if nothing happens before.
    pub fn decide(
        &mut self,
        machine: &mut SimMachine,
        dice: &mut SimRng,
        now: Timestamp,
    ) -> (Vec<SimRunningAction>, Option<Timestamp>) {
        self.observed.follow_clock(now);
        let actions = next(DesiredPod { pod: &self.pod, wanted: self.wanted }, &self.observed, now);
        let mut doing = Vec::new();
        for action in actions.now {
            let key = action.key();
            if let Some((takes, outcome)) = self.start(action, machine, dice, now) {
                self.observed.busy.insert(key.clone());
                doing.push(SimRunningAction { key, takes, outcome });
            }
        }
        (doing, actions.look_again)
    }

    fn start(
        &mut self,
        action: PodAction,
        machine: &mut SimMachine,
        dice: &mut SimRng,
        now: Timestamp,
    ) -> Option<(u64, SimActionOutcome)> {
        let uid = uid(&self.pod).to_owned();
        let done = !machine.has_bad_luck(dice);
        Some(match action {
            PodAction::PrepareVolumes => (dice.between(100, 20 * MS), SimActionOutcome::Volumes(done)),
            PodAction::CreateSandbox { attempt } => {
                let ip = done.then(|| machine.next_address());
                (dice.between(MS, 60 * MS), SimActionOutcome::Sandbox { attempt, ip })
            }
            PodAction::RemoveSandbox => {
                (dice.between(MS, 60 * MS), SimActionOutcome::SandboxGone { stopped: false, done })
            }
            PodAction::StopSandbox => {
                (dice.between(MS, 60 * MS), SimActionOutcome::SandboxGone { stopped: true, done })
            }
            PodAction::TearDown => (dice.between(MS, 60 * MS), SimActionOutcome::TornDown(done)),
            PodAction::EnsureImage { container, attempt, .. } => {
                (dice.between(MS, 300 * MS), SimActionOutcome::Image { container, attempt, done })
            }
            PodAction::Start { container, attempt } => {
                (dice.between(2 * MS, 150 * MS), SimActionOutcome::Started { container, attempt, done })
            }
            PodAction::Stop { container, grace_seconds } => {
                let seen = self.observed.containers.get_mut(&container)?;
                let id = seen.running()?.0.id.clone();
                let stop = seen.stop.get_or_insert(StopRecord {
                    since: now,
                    pre_stop: LifecycleHookState::Pending,
                    deadline: None,
                });
                let grace = std::time::Duration::from_secs(grace_seconds.unsigned_abs());
                stop.deadline = Some(now + grace);
                let takes = dice.between(MS, 1500 * MS).min(grace.as_micros() as u64 + MS);
                let is_forced = self.pod.metadata.deletion_grace_period_seconds == Some(0);
                if self.observed.released && self.wanted && !is_forced {
                    machine.is_released(&id, &uid);
                }
                (takes, SimActionOutcome::Stopped)
            }
            PodAction::RestartAllContainers => {
                self.observed.restart_all_containers(&self.pod);
                (1, SimActionOutcome::Nothing)
            }
            PodAction::FailPod(verdict) => {
                self.observed.verdict = Some(verdict);
                (1, SimActionOutcome::Nothing)
            }
            // Pods in the simulation have no hooks or probes, and are not resized.
            PodAction::Resize { .. }
            | PodAction::PostStart { .. }
            | PodAction::PreStop { .. }
            | PodAction::Probe { .. } => {
                return None;
            }
        })
    }

    /// Records a result. Returns false if the action failed and has to wait before it is retried.
    pub fn done(&mut self, outcome: &SimActionOutcome, now: Timestamp) -> bool {
        let again = |before: Option<&AttemptFailure>, reason: &str| {
            AttemptFailure::again(before, reason, "bad luck".into(), now)
        };
        match outcome {
            SimActionOutcome::Nothing | SimActionOutcome::Stopped => true,
            SimActionOutcome::Volumes(done) => {
                self.observed.volumes = match done {
                    true => VolumeSetup::Done,
                    false => VolumeSetup::Failed(again(self.observed.volumes.failure(), "FailedMount")),
                };
                true
            }
            SimActionOutcome::Sandbox { attempt, ip: Some(ip) } => {
                self.observed.sandbox = ObservedSandbox::Ready { attempt: *attempt, ips: vec![ip.clone()] };
                true
            }
            SimActionOutcome::Sandbox { attempt, ip: None } => {
                let before = match &self.observed.sandbox {
                    ObservedSandbox::Failed { failure, .. } => Some(failure),
                    _ => None,
                };
                let failure = again(before, "FailedCreatePodSandBox");
                self.observed.sandbox = ObservedSandbox::Failed { attempt: *attempt, failure };
                true
            }
            SimActionOutcome::SandboxGone { stopped, done } => {
                if *done {
                    let ips = self.observed.sandbox.ips().to_vec();
                    self.observed.sandbox =
                        if *stopped { ObservedSandbox::Stopped { ips } } else { ObservedSandbox::Absent };
                }
                *done
            }
            SimActionOutcome::TornDown(done) => {
                self.observed.gone = *done;
                *done
            }
            SimActionOutcome::Image { container, attempt, done } => {
                let seen = self.observed.containers.entry(container.clone()).or_default();
                seen.image = match (done, &seen.image) {
                    (true, _) => ObservedImage::Ready { id: "sha256:0".into(), attempt: *attempt },
                    (false, ObservedImage::Failed(before)) => {
                        ObservedImage::Failed(again(Some(before), "ErrImagePull"))
                    }
                    (false, _) => ObservedImage::Failed(again(None, "ErrImagePull")),
                };
                true
            }
            SimActionOutcome::Started { container, attempt, done } => {
                let wanted = spec::container(&self.pod, container).map(Cow::into_owned).unwrap_or_default();
                let id = container_id(uid(&self.pod), container, *attempt);
                let seen = self.observed.containers.entry(container.clone()).or_default();
                if *done {
                    seen.began(run(id, *attempt, &wanted, RunState::Running { since: now }));
                } else {
                    seen.start_failure = Some(again(seen.start_failure.as_ref(), "CreateContainerError"));
                }
                true
            }
        }
    }

    pub fn exited(&mut self, process: &SimProcess, code: i32) {
        let Some(seen) = self.observed.containers.get_mut(&process.container) else { return };
        if seen.running().is_some_and(|(run, _)| run.id == process.id) {
            seen.ended_with(ended(process, code));
        }
    }

    /// The pod's status, if it has changed.
    pub fn report(&mut self, now: Timestamp) -> Option<PodStatus> {
        let said = status::status(&self.pod, &self.observed, now);
        if self.observed.reported.as_deref() == Some(&said) && !self.observed.gone {
            return None;
        }
        self.observed.reported = Some(said.clone().into());
        if is_final(&said) && spec::final_phase(&self.pod).is_none() {
            Arc::make_mut(&mut self.pod).status = Some(said.clone());
        }
        Some(said)
    }
}

fn is_final(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

fn run(id: String, attempt: u32, wanted: &Container, state: RunState) -> ContainerRun {
    let (image_id, post_start) = ("sha256:0".into(), LifecycleHookState::Done);
    let (image, resources) =
        (spec::image(wanted).to_owned(), RunResources { own: wanted.resources.clone(), pod: None });
    ContainerRun { id, attempt, image, image_id, resources, state, post_start }
}

/// A container as an agent observes it that was not running when the container started.
fn seen(pod: &Pod, process: &SimProcess) -> ObservedContainer {
    let state = match process.exit {
        None => RunState::Running { since: process.since },
        Some((code, _)) => RunState::Ended(ended(process, code)),
    };
    let ends = if process.exit.is_some() { process.attempt + 1 } else { 0 };
    let wanted = spec::container(pod, &process.container).map(Cow::into_owned).unwrap_or_default();
    let run = run(process.id.clone(), process.attempt, &wanted, state);
    // The image in the spec may have been replaced meanwhile.
    let run = ContainerRun { image: process.image.clone(), ..run };
    ObservedContainer { run: Some(run), ends, ..ObservedContainer::default() }
}

fn ended(process: &SimProcess, code: i32) -> ContainerTermination {
    ContainerTermination {
        container_id: format!("{ID_SCHEME}{}", process.id).trim_start_matches(ID_SCHEME).into(),
        exit_code: code,
        signal: None,
        reason: ContainerTermination::reason_of(code, false).into(),
        message: String::new(),
        started_at: Some(process.since),
        finished_at: process.exit.map_or(process.since, |(_, at)| at),
    }
}
