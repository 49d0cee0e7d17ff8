//! `copepod rollout`: reports what a rollout waits for, and fails at once if it cannot succeed.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod};
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult},
    flags::duration,
    output,
    targets::{self, label},
    workloads::{REVISION, is_owned_by, last_words, past_deadline, pod_waits, waits_for},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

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
    /// Time to wait before giving up; 0 waits until the progress deadline
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = duration)]
    timeout: Duration,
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
    api: Api<'a>,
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
        let (kind, name) = targets::one(client, &of.what).await?;
        if kind.plural != "deployments" {
            return Err(CliError::new(format!("`copepod rollout` does not support {}", kind.plural))
                .hint("it supports only Deployments"));
        }
        let (api, label) = (client.api_of(kind, namespace), label(kind, &name));
        Ok(Deployment { client, namespace, api, name, label })
    }

    async fn read(&self) -> CliResult<Value> {
        Ok(self.api.get(&self.name).await??)
    }

    async fn patch(&self, patch: Value) -> CliResult<Value> {
        Ok(self.api.merge(&self.name, &patch).await??)
    }

    /// The ReplicaSets of the deployment with their revisions, oldest first.
    async fn revisions(&self, deployment: &Value) -> CliResult<Vec<(u64, Value)>> {
        let revision = |set: &Value| set["metadata"]["annotations"][REVISION].as_str()?.parse().ok();
        let own = self
            .client
            .api::<ReplicaSet>(self.namespace)
            .all()
            .await?
            .into_iter()
            .filter(|it| is_owned_by(it, deployment));
        let mut sets: Vec<(u64, Value)> = own.filter_map(|set| Some((revision(&set)?, set))).collect();
        sets.sort_by_key(|(revision, _)| *revision);
        Ok(sets)
    }

    async fn status(&self, timeout: Duration) -> CliResult {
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
            if !timeout.is_zero() && began.elapsed() > timeout {
                let timeout = timeout.as_secs_f64();
                return Err(CliError::new(format!("{} is not rolled out after {timeout} s: {text}", self.label)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// What the pods of the newest revision wait for, and the reason if one of them can never become ready.
    async fn new_pods(&self, deployment: &Value) -> CliResult<(Vec<String>, Option<String>)> {
        let Some((_, newest)) = self.revisions(deployment).await?.pop() else { return Ok((Vec::new(), None)) };
        let hash = newest["metadata"]["labels"]["pod-template-hash"].as_str().unwrap_or_default();
        let selector = ListParams::default().labels(&format!("pod-template-hash={hash}"));
        // Pods grouped by reason, so the output has one line for each reason.
        let mut reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut hopeless = None;
        for pod in self.client.api::<Pod>(self.namespace).list(selector).await? {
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
        let path = format!("{}?fieldManager={}", self.api.path(&self.name), copepod_registry::ROLLBACK_MANAGER);
        let body = patch.to_string().into();
        self.client.send(http::Method::PATCH, &path, "application/json-patch+json", body).await??;
        println!("{} is rolling back to revision {revision}", self.label);
        Ok(())
    }

    async fn history(&self) -> CliResult {
        let deployment = self.read().await?;
        let current = deployment["metadata"]["annotations"][REVISION].as_str().unwrap_or_default().to_owned();
        let mut rows = vec![["REVISION", "IMAGES", "CHANGE-CAUSE"].map(str::to_owned)];
        for (revision, set) in self.revisions(&deployment).await? {
            let containers = set["spec"]["template"]["spec"]["containers"].as_array();
            let images: Vec<&str> =
                containers.into_iter().flatten().filter_map(|container| container["image"].as_str()).collect();
            let cause = set["metadata"]["annotations"][CHANGE_CAUSE].as_str().unwrap_or("<none>");
            let mark = if revision.to_string() == current { "*" } else { "" };
            rows.push([format!("{revision}{mark}"), images.join(","), cause.to_owned()]);
        }
        print!("{}", output::table(&rows));
        Ok(())
    }

    async fn pause(&self, paused: bool) -> CliResult {
        self.patch(json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}})).await?;
        println!("{} {}", self.label, if paused { "paused" } else { "resumed" });
        Ok(())
    }
}
