//! What is wrong with one container, by its status and the events of its pod.

use copepod_api::{Object, Timestamp, time::SignedDuration};
use serde_json::Value;

use crate::{
    finding::{Cause, ContainerLogChoice, Finding},
    inquiry::{event_time, items, text, time_of},
};

/// For how long a crash is mentioned after the container has recovered.
const CRASH_MEMORY: SignedDuration = SignedDuration::from_hours(24);

pub struct PodEvidence<'a> {
    pub object: &'a Object,
    pub pod: &'a Value,
    /// The newest last.
    pub events: &'a [Value],
    /// The names of its PVCs.
    pub claims: &'a [String],
    pub now: Timestamp,
}

impl PodEvidence<'_> {
    pub fn findings(&self) -> Vec<Finding> {
        let statuses = ["initContainerStatuses", "containerStatuses"].map(|field| items(&self.pod["status"][field]));
        let named = |status: &Value| {
            Some(Finding { container: Some(text(&status["name"]).to_owned()), ..self.finding(status)? })
        };
        let mut findings: Vec<Finding> = statuses.into_iter().flatten().filter_map(named).collect();
        // All containers wait for the same volume.
        findings.dedup_by(|one, other| one.cause == Cause::ContainerWaiting && one.message == other.message);
        findings
    }

    fn finding(&self, status: &Value) -> Option<Finding> {
        let (state, before) = (&status["state"], &status["lastState"]["terminated"]);
        let has_crashed = before["exitCode"].as_i64().is_some_and(|code| code != 0);
        let container = text(&status["name"]);
        if status["ready"] == true {
            let at = time_of(&before["finishedAt"]).filter(|at| self.now.duration_since(*at) < CRASH_MEMORY);
            let is_recovered = has_crashed && at.is_some() && state["running"].is_object();
            return is_recovered
                .then(|| Finding { past: at, ..self.exit(status, before, ContainerLogChoice::Previous) });
        }
        if state["waiting"].is_object() {
            return self.waiting(status);
        }
        if state["terminated"].is_object() {
            let is_restarted = self.pod["spec"]["restartPolicy"] == "Always" && !self.is_init_step(container);
            let is_wrong = state["terminated"]["exitCode"] != 0 || is_restarted;
            return is_wrong.then(|| self.exit(status, &state["terminated"], ContainerLogChoice::Current));
        }
        let probe = self.failed_probe(container, &["Readiness", "Startup"], time_of(&state["running"]["startedAt"]));
        let finding = if has_crashed && probe.is_none() {
            // It was restarted a moment ago, and will probably fail again.
            return Some(self.exit(status, before, ContainerLogChoice::Previous));
        } else if self.is_init_step(container) {
            let message = "this init container is still running, and the other containers are waiting for it";
            Finding::new(Cause::InitContainerRunning, self.object, message)
                .cure("if it is a sidecar, set `restartPolicy: Always` on it")
        } else {
            let message = format!("running but not ready: {}", probe.unwrap_or("no probe has succeeded yet"));
            Finding::new(Cause::ReadinessProbeFailed, self.object, message)
                .cure("the pod receives no traffic until it is ready; check the probe in the pod spec")
        };
        state["running"].is_object().then_some(Finding { log: Some(ContainerLogChoice::Current), ..finding })
    }

    fn waiting(&self, status: &Value) -> Option<Finding> {
        let waiting = &status["state"]["waiting"];
        let (message, image) = (text(&waiting["message"]), text(&status["image"]));
        let node = text(&self.pod["spec"]["nodeName"]);
        // The message starts with the back-off; its cause follows.
        let cause = message.split_once("ErrImagePull: ").map_or(message, |(_, cause)| cause);
        let pull =
            || Finding::new(Cause::ImagePullFailed, self.object, format!("failed to pull the image {image}: {cause}"));
        Some(match text(&waiting["reason"]) {
            "InvalidImageName" => pull().cure("use an image name of the form registry/name:tag"),
            "ErrImageNeverPull" => {
                pull().cure(format!("run `copepod image push {image}`, or set imagePullPolicy to IfNotPresent"))
            }
            "ErrImagePull" | "ImagePullBackOff" => pull().cure(format!(
                "check the image name and that {node} can reach the registry; a private registry requires imagePullSecrets"
            )),
            "CreateContainerConfigError" => Finding::new(Cause::ContainerConfig, self.object, message)
                .cure("create the missing object or key, or mark the reference as `optional: true`"),
            "CrashLoopBackOff" => self.exit(status, &status["lastState"]["terminated"], ContainerLogChoice::Current),
            _ if message.is_empty() => self.pulling(image)?,
            _ => Finding::new(Cause::ContainerWaiting, self.object, message).cure(
                self.lost_volume_cure(message).unwrap_or("the pod continues automatically once this is fixed".into()),
            ),
        })
    }

    fn pulling(&self, image: &str) -> Option<Finding> {
        let is_of_image = |event: &&Value| text(&event["message"]).contains(&format!("\"{image}\""));
        let of_image: Vec<&Value> = self.events.iter().filter(is_of_image).collect();
        let last =
            |reason: &str| of_image.iter().filter(|it| it["reason"] == reason).filter_map(|it| event_time(it)).max();
        let since = last("Pulling").filter(|since| Some(*since) > last("Pulled"))?;
        let message = format!("pulling the image {image} for {} s", self.now.duration_since(since).as_secs().max(0));
        let node = text(&self.pod["spec"]["nodeName"]);
        let cure = format!("wait; if a small image takes this long, check that {node} can reach the registry");
        Some(Finding::new(Cause::ImagePulling, self.object, message).cure(cure))
    }

    /// The ways out, if the node says that a volume of the pod is lost or waits for a restore.
    fn lost_volume_cure(&self, message: &str) -> Option<String> {
        let is_meant = |claim: &&String| {
            ["is lost", "waits for its data"].iter().any(|it| message.contains(&format!("{claim:?} {it}")))
        };
        let claim = self.claims.iter().find(is_meant)?;
        let (namespace, name) = (self.object.key.namespace(), self.object.key.name());
        Some(format!(
            "the pod does not start on an empty volume. Do one of these:\n    \
             - bring the directory back on node {node}, for example by mounting its disk\n    \
             - restore it from a backup: copepod restore BACKUP -n {namespace} --volumes metadata.name={claim}\n    \
             - give up the data: copepod delete -n {namespace} pvc/{claim} pod/{name}\n      \
             A StatefulSet then creates a new PVC; for other workloads, apply the manifests again",
            node = text(&self.pod["spec"]["nodeName"])
        ))
    }

    /// Whether the container has to end before the next one starts.
    fn is_init_step(&self, container: &str) -> bool {
        items(&self.pod["spec"]["initContainers"])
            .iter()
            .any(|it| it["name"] == container && it["restartPolicy"] != "Always")
    }

    /// Why the run `end` of a container has ended.
    fn exit(&self, status: &Value, end: &Value, log: ContainerLogChoice) -> Finding {
        let (name, code) = (text(&status["name"]), end["exitCode"].as_i64().unwrap_or(0));
        // Nodes count an event that keeps repeating only every few minutes.
        let since = time_of(&end["startedAt"]).and_then(|at| at.checked_sub(SignedDuration::from_mins(10)).ok());
        let probe = self.failed_probe(name, &["Liveness", "Startup"], since);
        let (pod, namespace) = (self.object.key.name(), self.object.key.namespace());
        let previous = if log == ContainerLogChoice::Previous { " --previous" } else { "" };
        let read_log = format!("read its log with `copepod logs {pod} -c {name} -n {namespace}{previous}`");
        let (cause, what, cure) = match (text(&end["reason"]), probe, code) {
            ("OOMKilled", ..) => {
                let mut all = ["containers", "initContainers"].into_iter().flat_map(|it| items(&self.pod["spec"][it]));
                let limit =
                    all.find(|it| it["name"] == name).and_then(|it| it["resources"]["limits"]["memory"].as_str());
                let what = format!("killed for exceeding its memory limit ({})", limit.unwrap_or("the node's memory"));
                (Cause::OutOfMemory, what, "raise resources.limits.memory, or reduce the application's memory use")
            }
            ("StartError" | "ContainerCannotRun", ..) => {
                return Finding::new(
                    Cause::StartFailed,
                    self.object,
                    format!("failed to start: {}", text(&end["message"])),
                )
                .cure("check that command and args name an executable in the image");
            }
            (_, Some(probe), 0 | 137 | 143) => (
                Cause::LivenessProbeFailed,
                format!("killed after a failed probe: {probe}"),
                "allow more time (failureThreshold or a startupProbe), or fix the endpoint that the probe checks",
            ),
            (_, _, 0) => (
                Cause::Exited,
                "exited with code 0".to_owned(),
                "a server process must stay in the foreground; use a Job for a task that finishes",
            ),
            _ => (Cause::Exited, format!("exited with code {code}"), read_log.as_str()),
        };
        let times = match status["restartCount"].as_u64().unwrap_or(0) {
            0 => String::new(),
            1 => "; restarted once".to_owned(),
            n => format!("; restarted {n} times"),
        };
        Finding { log: Some(log), ..Finding::new(cause, self.object, what + &times).cure(cure) }
    }

    /// The latest message of a failed probe of these types, not before `since`.
    fn failed_probe(&self, container: &str, types: &[&str], since: Option<Timestamp>) -> Option<&str> {
        let field = format!("{{{container}}}");
        let is_meant = |event: &&Value| {
            event["reason"] == "Unhealthy"
                && text(&event["involvedObject"]["fieldPath"]).ends_with(&field)
                && types.iter().any(|type_| text(&event["message"]).starts_with(type_))
                && event_time(event) >= since
        };
        self.events.iter().rfind(is_meant).map(|event| text(&event["message"]))
    }
}
