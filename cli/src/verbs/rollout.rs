//! `copepod rollout`: reports what a rollout waits for, and fails at once if it cannot succeed.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::resources::paths::{self, encode, items, label};
use crate::{
    client::{Client, refused},
    error::{CliError, CliResult},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Reasons that alternate in a pod's status while its image cannot be pulled.
const PULL_FAILURES: [&str; 2] = ["ErrImagePull", "ImagePullBackOff"];

/// Number of log lines to show of a crashing container.
const LAST_LINES: usize = 10;

/// Crashes of a new container after which the rollout is considered failed.
const CRASHES_MAX: u64 = 3;

pub const REVISION: &str = "deployment.kubernetes.io/revision";
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

/// Waiting reasons that do not resolve by themselves.
const HOPELESS: [&str; 4] =
    ["InvalidImageName", "ErrImageNeverPull", "CreateContainerConfigError", "RunContainerError"];

#[derive(Subcommand)]
pub enum RolloutCommand {
    /// Wait for a rollout to finish and show its progress
    #[command(after_help = "Examples:\n  copepod rollout status deployment/web")]
    Status(RolloutStatusArgs),
    /// Restart all pods with a rolling update
    #[command(after_help = "Examples:\n  copepod rollout restart deployment/web")]
    Restart(RolloutTarget),
    /// Roll back to an earlier revision
    #[command(after_help = "Examples:
  copepod rollout undo deployment/web
  copepod rollout undo deployment/web --to-revision 2")]
    Undo(Undo),
    /// List the revisions available for rollback
    #[command(after_help = "Examples:\n  copepod rollout history deployment/web")]
    History(RolloutTarget),
    /// Pause a rollout
    #[command(after_help = "Examples:\n  copepod rollout pause deployment/web")]
    Pause(RolloutTarget),
    /// Resume a paused rollout
    #[command(after_help = "Examples:\n  copepod rollout resume deployment/web")]
    Resume(RolloutTarget),
}

#[derive(Args)]
pub struct RolloutTarget {
    /// deployment/NAME, or TYPE followed by a name
    #[arg(required = true)]
    what: Vec<String>,
}

#[derive(Args)]
pub struct RolloutStatusArgs {
    #[command(flatten)]
    of: RolloutTarget,
    /// Seconds to wait before giving up; 0 waits until the progress deadline
    #[arg(long, default_value_t = 0)]
    timeout: u64,
}

#[derive(Args)]
pub struct Undo {
    #[command(flatten)]
    of: RolloutTarget,
    /// Revision to roll back to [default: the previous one]
    #[arg(long)]
    to_revision: Option<u64>,
}

struct Deployment<'a> {
    client: &'a Client,
    namespace: &'a str,
    path: String,
    name: String,
    label: String,
}

pub async fn run(rollout: RolloutCommand, client: &Client, namespace: &str) -> CliResult {
    let of = |of| Deployment::named(of, client, namespace);
    match rollout {
        RolloutCommand::Status(status) => of(&status.of).await?.status(status.timeout).await,
        RolloutCommand::Restart(what) => of(&what).await?.restart().await,
        RolloutCommand::Undo(undo) => of(&undo.of).await?.undo(undo.to_revision).await,
        RolloutCommand::History(what) => of(&what).await?.history().await,
        RolloutCommand::Pause(what) => of(&what).await?.pause(true).await,
        RolloutCommand::Resume(what) => of(&what).await?.pause(false).await,
    }
}

impl<'a> Deployment<'a> {
    async fn named(of: &RolloutTarget, client: &'a Client, namespace: &'a str) -> CliResult<Deployment<'a>> {
        let (kind, name) = paths::one(client, &of.what).await?;
        if kind.plural != "deployments" {
            return Err(CliError::new(format!("`copepod rollout` does not support {}", kind.plural))
                .hint("it supports only Deployments"));
        }
        let (path, label) = (paths::path(kind, namespace, &name), label(kind, &name));
        Ok(Deployment { client, namespace, path, name, label })
    }

    async fn read(&self) -> CliResult<Value> {
        self.client.get(&self.path).await?.map_err(|status| refused(&status))
    }

    async fn patch(&self, patch: Value) -> CliResult<Value> {
        self.client.merge(&self.path, &patch).await?.map_err(|status| refused(&status))
    }

    /// The ReplicaSets of the deployment with their revisions, oldest first.
    async fn revisions(&self, deployment: &Value) -> CliResult<Vec<(u64, Value)>> {
        let path = format!("/apis/apps/v1/namespaces/{}/replicasets", self.namespace);
        let uid = &deployment["metadata"]["uid"];
        let mut sets: Vec<(u64, Value)> = items(self.client, &path)
            .await?
            .into_iter()
            .filter(|set| {
                set["metadata"]["ownerReferences"].as_array().into_iter().flatten().any(|own| own["uid"] == *uid)
            })
            .filter_map(|set| Some((set["metadata"]["annotations"][REVISION].as_str()?.parse().ok()?, set)))
            .collect();
        sets.sort_by_key(|(revision, _)| *revision);
        Ok(sets)
    }

    async fn status(&self, timeout: u64) -> CliResult {
        let began = Instant::now();
        let mut told = String::new();
        loop {
            let deployment = self.read().await?;
            if deployment["spec"]["paused"] == true {
                return Err(CliError::new(format!("{} is paused", self.label))
                    .hint(format!("resume it with `copepod rollout resume deployment/{}`", self.name)));
            }
            let waits = match waits_for(&deployment) {
                None => {
                    println!("{} is rolled out", self.label);
                    return Ok(());
                }
                Some(waits) => waits,
            };
            let (pods, hopeless) = self.new_pods(&deployment).await?;
            let text = std::iter::once(waits).chain(pods).collect::<Vec<_>>().join("; ");
            if text != told {
                eprintln!("{text}");
                told = text.clone();
            }
            if let Some(hopeless) = hopeless {
                return Err(CliError::new(format!("{} cannot be rolled out: {hopeless}", self.label))
                    .hint(format!("roll back with `copepod rollout undo deployment/{}`", self.name)));
            }
            if let Some(message) = past_deadline(&deployment) {
                return Err(CliError::new(format!("{} exceeded its progress deadline: {message}", self.label)));
            }
            if timeout > 0 && began.elapsed() > Duration::from_secs(timeout) {
                return Err(CliError::new(format!("{} is not rolled out after {timeout} s: {text}", self.label)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// What the pods of the newest revision wait for, and the reason if one of them can never become ready.
    async fn new_pods(&self, deployment: &Value) -> CliResult<(Vec<String>, Option<String>)> {
        let Some((_, newest)) = self.revisions(deployment).await?.pop() else { return Ok((Vec::new(), None)) };
        let hash = newest["metadata"]["labels"]["pod-template-hash"].as_str().unwrap_or_default();
        let selector = encode(&format!("pod-template-hash={hash}"));
        let path = format!("/api/v1/namespaces/{}/pods?labelSelector={selector}", self.namespace);
        // Pods grouped by reason, so the output has one line for each reason.
        let mut reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut hopeless = None;
        for pod in items(self.client, &path).await? {
            let Some((reason, is_hopeless)) = pod_waits(&pod) else { continue };
            let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
            if is_hopeless {
                hopeless = Some((format!("pod {name} {reason}"), pod));
            }
            reasons.entry(reason).or_default().push(name);
        }
        let reasons = reasons.into_iter().map(|(reason, pods)| match pods.as_slice() {
            [one] => format!("pod {one} {reason}"),
            [one, rest @ ..] => format!("pod {one} and {} more: {reason}", rest.len()),
            [] => reason,
        });
        let hopeless = match hopeless {
            Some((why, pod)) => Some(why + &last_words(self.client, self.namespace, &pod).await),
            None => None,
        };
        Ok((reasons.collect(), hopeless))
    }

    async fn restart(&self) -> CliResult {
        let now = copepod_api::time::rfc3339(copepod_api::Timestamp::now());
        self.patch(
            json!({"spec": {"template": {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": now}}}}}),
        )
        .await?;
        println!("{} restarted", self.label);
        Ok(())
    }

    async fn undo(&self, to: Option<u64>) -> CliResult {
        let deployment = self.read().await?;
        let mut revisions = self.revisions(&deployment).await?;
        let current = deployment["metadata"]["annotations"][REVISION].as_str().and_then(|text| text.parse().ok());
        let wanted = match to {
            Some(wanted) => revisions.into_iter().find(|(revision, _)| *revision == wanted),
            None => {
                revisions.retain(|(revision, _)| Some(*revision) != current);
                revisions.pop()
            }
        };
        let Some((revision, set)) = wanted else {
            return Err(CliError::new(format!("{} has no such revision", self.label))
                .hint(format!("`copepod rollout history deployment/{}` lists them", self.name)));
        };
        let mut template = set["spec"]["template"].clone();
        if let Some(labels) = template["metadata"]["labels"].as_object_mut() {
            labels.remove("pod-template-hash");
        }
        // Fails if somebody has changed the template meanwhile. Changes of status and size do not matter.
        let patch = json!([
            {"op": "test", "path": "/spec/template", "value": deployment["spec"]["template"]},
            {"op": "replace", "path": "/spec/template", "value": template},
        ]);
        let body = patch.to_string().into();
        let answer = self.client.send(http::Method::PATCH, &self.path, "application/json-patch+json", body).await?;
        answer.map_err(|status| refused(&status))?;
        println!("{} is rolling back to revision {revision}", self.label);
        Ok(())
    }

    async fn history(&self) -> CliResult {
        let deployment = self.read().await?;
        let current = deployment["metadata"]["annotations"][REVISION].as_str().unwrap_or_default().to_owned();
        println!("{:<10} {:<40} CHANGE-CAUSE", "REVISION", "IMAGES");
        for (revision, set) in self.revisions(&deployment).await? {
            let containers = set["spec"]["template"]["spec"]["containers"].as_array();
            let images: Vec<&str> =
                containers.into_iter().flatten().filter_map(|container| container["image"].as_str()).collect();
            let cause = set["metadata"]["annotations"][CHANGE_CAUSE].as_str().unwrap_or("<none>");
            let mark = if revision.to_string() == current { "*" } else { "" };
            println!("{:<10} {:<40} {cause}", format!("{revision}{mark}"), images.join(","));
        }
        Ok(())
    }

    async fn pause(&self, paused: bool) -> CliResult {
        self.patch(json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}})).await?;
        println!("{} {}", self.label, if paused { "paused" } else { "resumed" });
        Ok(())
    }
}

/// The end of a crashing container's log, on lines of its own.
pub async fn last_words(client: &Client, namespace: &str, pod: &Value) -> String {
    let Some(container) = crashes(pod) else { return String::new() };
    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/log?container={container}&tailLines={LAST_LINES}");
    // Without permission to read logs, the rest of the message is still useful.
    let Ok(Ok(mut log)) = client.stream(&path, "*/*").await else { return String::new() };
    let mut words = String::new();
    while let Some(line) = log.line().await {
        words.push_str("\n  ");
        words.push_str(&String::from_utf8_lossy(&line));
    }
    words
}

/// What the deployment as a whole waits for; `None` when the rollout is complete.
pub fn waits_for(deployment: &Value) -> Option<String> {
    let status = |field: &str| deployment["status"][field].as_u64().unwrap_or(0);
    if deployment["status"]["observedGeneration"].as_u64() < deployment["metadata"]["generation"].as_u64() {
        return Some("waiting for the controller to observe the change".to_owned());
    }
    let wanted = deployment["spec"]["replicas"].as_u64().unwrap_or(1);
    if status("updatedReplicas") < wanted {
        return Some(format!("{} of {wanted} new replicas created", status("updatedReplicas")));
    }
    if status("replicas") > status("updatedReplicas") {
        return Some(format!("{} old replicas pending termination", status("replicas") - status("updatedReplicas")));
    }
    if status("availableReplicas") < status("updatedReplicas") {
        return Some(format!(
            "{} of {} new replicas available",
            status("availableReplicas"),
            status("updatedReplicas")
        ));
    }
    None
}

pub fn past_deadline(deployment: &Value) -> Option<&str> {
    let conditions = deployment["status"]["conditions"].as_array()?;
    let progress = conditions.iter().find(|condition| condition["reason"] == "ProgressDeadlineExceeded")?;
    progress["message"].as_str()
}

/// The statuses of a pod's containers, in the order in which they start. Init containers that are done are left out.
fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let of = |field: &str| pod["status"][field].as_array().into_iter().flatten();
    of("initContainerStatuses").filter(|it| it["state"]["terminated"]["exitCode"] != 0).chain(of("containerStatuses"))
}

/// The container of a pod that has crashed too often to recover.
pub fn crashes(pod: &Value) -> Option<&str> {
    let crashed = containers(pod).find(|container| container["restartCount"].as_u64().unwrap_or(0) >= CRASHES_MAX);
    crashed?["name"].as_str()
}

/// Why a pod is not ready, and whether it can never become ready.
pub fn pod_waits(pod: &Value) -> Option<(String, bool)> {
    let conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let condition = |kind: &str| conditions.iter().find(|condition| condition["type"] == kind);
    if condition("Ready").is_some_and(|ready| ready["status"] == "True") {
        return None;
    }
    let scheduled = condition("PodScheduled");
    if let Some(unscheduled) = scheduled.filter(|scheduled| scheduled["status"] == "False") {
        return Some((format!("is not scheduled: {}", unscheduled["message"].as_str().unwrap_or_default()), false));
    }
    for container in containers(pod) {
        let restarts = container["restartCount"].as_u64().unwrap_or(0);
        let waiting = &container["state"]["waiting"];
        if let Some(reason) = waiting["reason"].as_str() {
            let message = waiting["message"].as_str().unwrap_or_default();
            let hopeless = HOPELESS.contains(&reason) || restarts >= CRASHES_MAX;
            // Both reasons alternate for the same failure, which is reported once.
            let (reason, message) = match PULL_FAILURES.contains(&reason) {
                true => ("ErrImagePull", message.split_once("ErrImagePull: ").map_or(message, |(_, cause)| cause)),
                false => (reason, message),
            };
            return Some((format!("is waiting: {reason} {message}").trim_end().to_owned(), hopeless));
        }
    }
    Some(("is not ready yet".to_owned(), false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_waits_for_what_is_missing() {
        let mut deployment = json!({
            "metadata": {"generation": 2}, "spec": {"replicas": 3},
            "status": {"observedGeneration": 2, "updatedReplicas": 3, "replicas": 4, "availableReplicas": 3},
        });
        assert_eq!(waits_for(&deployment).as_deref(), Some("1 old replicas pending termination"));
        deployment["status"]["replicas"] = json!(3);
        assert_eq!(waits_for(&deployment), None);
        deployment["status"]["observedGeneration"] = json!(1);
        assert_eq!(waits_for(&deployment).as_deref(), Some("waiting for the controller to observe the change"));
    }

    #[test]
    fn a_bad_image_name_is_hopeless() {
        let waiting = json!({"reason": "InvalidImageName", "message": "no such form"});
        let pod = json!({"status": {"containerStatuses": [{"state": {"waiting": waiting}}]}});
        assert_eq!(pod_waits(&pod), Some(("is waiting: InvalidImageName no such form".to_owned(), true)));
        assert_eq!(crashes(&pod), None);
        let statuses = json!([{"name": "a", "restartCount": 0}, {"name": "b", "restartCount": CRASHES_MAX}]);
        assert_eq!(crashes(&json!({"status": {"containerStatuses": statuses}})), Some("b"));
    }
}
