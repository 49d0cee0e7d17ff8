//! The simulated machine that runs the stories.

use std::collections::BTreeMap;

use copepod_api::{
    pod::resource_requests::ResourceAmounts,
    quantity::Quantity,
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use crate::{
    AttemptFailure, ContainerRun, ContainerTermination, DesiredPod, ObservedImage, ObservedPod, ObservedSandbox,
    PodAction, PodFailure, ProbeKind, RunResources, RunState, VolumeSetup, next,
    observed::{self, LifecycleHookState, StopRecord},
    spec, status,
};

/// A pod and a machine on which every action succeeds at once, unless the story says otherwise.
pub struct Life {
    pub pod: Pod,
    wanted: bool,
    pub observed: ObservedPod,
    pub now: Timestamp,
    /// The results of probes; true if not listed.
    answers: BTreeMap<(String, ProbeKind), bool>,
    /// Images that cannot be pulled, with the reason.
    no_image: BTreeMap<String, String>,
    /// Containers that ignore the stop signal.
    stubborn: Vec<String>,
    told: Vec<String>,
}

pub const BEGIN: i64 = 1_000_000;

impl Life {
    pub fn of(spec: Value) -> Life {
        let pod = json!({"metadata": {"name": "p", "namespace": "d", "uid": "u", "generation": 1}, "spec": spec});
        Life {
            pod: serde_json::from_value(pod).unwrap(),
            wanted: true,
            observed: ObservedPod { host_ips: vec!["198.18.0.1".into()], ..ObservedPod::default() },
            now: Timestamp::from_second(BEGIN).unwrap(),
            answers: BTreeMap::new(),
            no_image: BTreeMap::new(),
            stubborn: Vec::new(),
            told: Vec::new(),
        }
    }

    /// Runs a story, and returns the actions.
    pub fn tell(&mut self, story: &str) -> String {
        self.told.clear();
        self.observed.accepted_at.get_or_insert(self.now);
        for line in story.lines().map(str::trim).filter(|line| !line.is_empty()) {
            self.line(line);
        }
        self.told.join("\n")
    }

    fn line(&mut self, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["until", at] => self.until(at.trim_end_matches('s').parse().unwrap()),
            ["clock", at] => {
                self.now = Timestamp::from_second(BEGIN + at.trim_end_matches('s').parse::<i64>().unwrap()).unwrap()
            }
            [name, "exits", code] => self.exit(name, code.parse().unwrap()),
            [name, kind @ ("Startup" | "Readiness" | "Liveness"), answer] => {
                let kind = ProbeKind::ALL.into_iter().find(|k| k.name() == kind).unwrap();
                self.answers.insert((name.into(), kind), answer == "passes");
            }
            [name, "ignores", "signals"] => self.stubborn.push(name.into()),
            [name, "image", "missing", reason] => drop(self.no_image.insert(name.into(), reason.into())),
            ["pod", "limit", amount] => {
                let amounts = json!({"limits": {"cpu": amount}, "requests": {"cpu": amount}});
                self.pod.spec.as_mut().unwrap().resources = Some(serde_json::from_value(amounts).unwrap());
            }
            [name, "cpu", amount] => {
                let amounts = json!({"requests": {"cpu": amount}});
                let containers = &mut self.pod.spec.as_mut().unwrap().containers;
                let container = containers.iter_mut().find(|c| c.name == name).unwrap();
                container.resources = Some(serde_json::from_value(amounts).unwrap());
            }
            [name, "joins", target] => {
                let ephemeral = json!({"name": name, "image": "tools:1", "targetContainerName": target});
                let joined = &mut self.pod.spec.as_mut().unwrap().ephemeral_containers;
                joined.get_or_insert_default().push(serde_json::from_value(ephemeral).unwrap());
            }
            ["room", all, taken] => {
                let cpu = |text: &str| Quantity::parse(text).unwrap().milli();
                let amount = |text: &str| ResourceAmounts { cpu: cpu(text), ..ResourceAmounts::default() };
                self.observed.headroom =
                    Some(observed::NodeHeadroom { allocatable: amount(all), taken: amount(taken) });
            }
            [name, "image", "there"] => drop(self.no_image.remove(name)),
            [name, "image", image] => {
                let containers = &mut self.pod.spec.as_mut().unwrap().containers;
                containers.iter_mut().find(|c| c.name == name).unwrap().image = Some(image.into());
                self.observed.containers.entry(name.into()).or_default().image_changed_at = Some(self.now);
            }
            ["delete", grace] => {
                let at = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(self.now);
                self.pod.metadata.deletion_timestamp = Some(at);
                self.pod.metadata.deletion_grace_period_seconds = Some(grace.parse().unwrap());
                self.observed.terminating_since.get_or_insert(self.now);
            }
            ["vanish"] => {
                self.wanted = false;
                self.observed.terminating_since.get_or_insert(self.now);
            }
            ["released"] => self.observed.released = true,
            ["machine", "ends"] => self.observed.shutdown_since = Some(self.now),
            ["port", "taken"] => self.observed.port_conflict = Some("pod d/other has port 80/TCP of this node".into()),
            ["port", "free"] => self.observed.port_conflict = None,
            ["refused", reason] => {
                self.observed.refused = Some(PodFailure::new(reason, "it asks for too much".into()));
            }
            ["reboot"] => {
                self.observed.lose_sandbox(0);
                let names: Vec<String> = self.observed.containers.keys().cloned().collect();
                for name in names {
                    if self.observed.containers[&name].running().is_some() {
                        self.exit(&name, 137);
                    }
                }
            }
            ["status"] => {
                let line = self.status_line();
                self.told.push(line);
            }
            _ => panic!("the story has no {line:?}"),
        }
    }

    fn until(&mut self, second: i64) {
        let end = Timestamp::from_second(BEGIN + second).unwrap();
        loop {
            self.observed.follow_clock(self.now);
            let actions = next(DesiredPod { pod: &self.pod, wanted: self.wanted }, &self.observed, self.now);
            for action in &actions.now {
                self.act(action);
            }
            if !actions.now.is_empty() {
                continue;
            }
            match actions.look_again.filter(|at| *at <= end) {
                Some(at) => {
                    assert!(at > self.now, "asked to look again in the past: it would spin");
                    self.now = at;
                }
                None => break,
            }
        }
        self.now = end;
    }

    fn act(&mut self, action: &PodAction) {
        let now = self.now;
        let text = match action {
            PodAction::PrepareVolumes => {
                self.observed.volumes = VolumeSetup::Done;
                "volumes".into()
            }
            PodAction::CreateSandbox { attempt } => {
                self.observed.sandbox = ObservedSandbox::Ready { attempt: *attempt, ips: vec!["10.0.0.5".into()] };
                format!("sandbox {attempt}")
            }
            PodAction::RemoveSandbox => {
                self.observed.sandbox = ObservedSandbox::Absent;
                "remove sandbox".into()
            }
            PodAction::StopSandbox => {
                let ips = self.observed.sandbox.ips().to_vec();
                self.observed.sandbox = ObservedSandbox::Stopped { ips };
                "stop sandbox".into()
            }
            PodAction::TearDown => {
                self.observed.gone = true;
                "tear down".into()
            }
            PodAction::EnsureImage { container, attempt, ask } => {
                let seen = self.observed.containers.entry(container.clone()).or_default();
                if *ask && !self.no_image.contains_key(container) {
                    seen.registry_checked_at = Some(now);
                }
                seen.image = match self.no_image.get(container) {
                    None => ObservedImage::Ready { id: "sha256:1".into(), attempt: *attempt },
                    Some(reason) => {
                        let before = match &seen.image {
                            ObservedImage::Failed(failure) => Some(failure),
                            _ => None,
                        };
                        let mut failure = AttemptFailure::again(before, reason, "nobody has it".into(), now);
                        failure.is_permanent = reason == "InvalidImageName";
                        ObservedImage::Failed(failure)
                    }
                };
                if *attempt > 0 && !ask {
                    return; // A look at what is here.
                }
                format!("image {container}")
            }
            PodAction::Start { container, attempt } => {
                let wanted = spec::container(&self.pod, container).unwrap();
                let (image, resources) = (spec::image(&wanted).to_owned(), RunResources::wanted(&self.pod, &wanted));
                drop(wanted);
                let seen = self.observed.containers.entry(container.clone()).or_default();
                seen.began(ContainerRun {
                    id: format!("{container}-{attempt}"),
                    attempt: *attempt,
                    image,
                    image_id: "sha256:1".into(),
                    resources,
                    state: RunState::Running { since: now },
                    post_start: LifecycleHookState::Pending,
                });
                format!("start {container} {attempt}")
            }
            PodAction::Resize { container } => {
                let wanted = RunResources::wanted(&self.pod, &spec::container(&self.pod, container).unwrap());
                self.observed.containers.get_mut(container).unwrap().run.as_mut().unwrap().resources = wanted;
                format!("resize {container}")
            }
            PodAction::PostStart { container } => {
                self.observed.containers.get_mut(container).unwrap().run.as_mut().unwrap().post_start =
                    LifecycleHookState::Done;
                format!("postStart {container}")
            }
            PodAction::PreStop { container, seconds } => {
                let seen = self.observed.containers.get_mut(container).unwrap();
                seen.stop = Some(StopRecord { since: now, pre_stop: LifecycleHookState::Done, deadline: None });
                format!("preStop {container} {seconds}s")
            }
            PodAction::Stop { container, grace_seconds } => {
                let seen = self.observed.containers.get_mut(container).unwrap();
                let stop = seen.stop.get_or_insert(StopRecord {
                    since: now,
                    pre_stop: LifecycleHookState::Pending,
                    deadline: None,
                });
                stop.deadline = Some(now + SignedDuration::from_secs(*grace_seconds));
                if !self.stubborn.contains(container) {
                    self.exit(container, 143);
                }
                format!("stop {container} {grace_seconds}s")
            }
            PodAction::Probe { container, kind } => {
                let passed = self.answers.get(&(container.clone(), *kind)).copied().unwrap_or(true);
                let probe = kind.of(&spec::container(&self.pod, container).unwrap()).unwrap().clone();
                let record = self.observed.containers.get_mut(container).unwrap().probes.entry(*kind).or_default();
                record.record(&probe, passed, "answer".into(), now);
                return; // Too many to tell; what follows from them is told.
            }
            PodAction::RestartAllContainers => {
                self.observed.restart_all_containers(&self.pod);
                "begin anew".into()
            }
            PodAction::FailPod(verdict) => {
                self.observed.verdict = Some(verdict.clone());
                format!("condemn {}", verdict.reason)
            }
        };
        let at = self.now.duration_since(Timestamp::from_second(BEGIN).unwrap());
        self.told.push(format!("{}.{}s {text}", at.as_secs(), at.subsec_millis() / 100));
    }

    fn exit(&mut self, name: &str, exit_code: i32) {
        let now = self.now;
        let (run, since) = self.observed.containers[name].running().unwrap();
        let mut ended = ContainerTermination {
            container_id: run.id.clone(),
            exit_code,
            signal: None,
            reason: ContainerTermination::reason_of(exit_code, false).into(),
            message: String::new(),
            started_at: Some(since),
            finished_at: now,
        };
        crate::tasks::classify_exit(&self.pod, name, &self.observed, &mut ended);
        self.observed.containers.get_mut(name).unwrap().ended_with(ended);
    }

    pub fn status(&mut self) -> PodStatus {
        let status = status(&self.pod, &self.observed, self.now);
        self.observed.reported = Some(status.clone().into());
        status
    }

    /// `Running Ready a=Running b=Waiting:CrashLoopBackOff(2)`: phase, true conditions, containers with restarts.
    fn status_line(&mut self) -> String {
        let status = self.status();
        let mut words = vec![status.phase.clone().unwrap()];
        words.extend(status.reason.clone());
        for condition in status.conditions.iter().flatten() {
            if condition.status == "True" && condition.type_ == "Ready" {
                words.push("Ready".into());
            }
            if condition.status == "True" && condition.type_ == "AllContainersRestarting" {
                words.push("Restarting".into());
            }
            if condition.type_.starts_with("PodResize") {
                words.push(format!("{}:{}", condition.type_, condition.reason.as_deref().unwrap_or_default()));
            }
        }
        for container in status
            .init_container_statuses
            .iter()
            .flatten()
            .chain(status.container_statuses.iter().flatten())
            .chain(status.ephemeral_container_statuses.iter().flatten())
        {
            let state = container.state.clone().unwrap();
            let text = match (state.running, state.waiting, state.terminated) {
                (Some(_), _, _) => "Running".to_owned(),
                (_, Some(waiting), _) => format!("Waiting:{}", waiting.reason.unwrap()),
                (_, _, Some(terminated)) => format!("{}:{}", terminated.reason.unwrap(), terminated.exit_code),
                _ => "?".into(),
            };
            let last = container.last_state.clone().and_then(|last| last.terminated);
            let last = last.map_or(String::new(), |last| format!("<{}", last.exit_code));
            words.push(format!("{}={text}{last}({})", container.name, container.restart_count));
        }
        words.join(" ")
    }
}

#[track_caller]
pub fn story(life: &mut Life, story: &str, expected: &str) {
    let told = life.tell(story);
    let expected: Vec<&str> = expected.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    assert_eq!(told, expected.join("\n"), "after: {story}\ngot:\n{told}\n");
}

pub fn one() -> Value {
    json!({"containers": [{"name": "a", "image": "x:1"}]})
}
