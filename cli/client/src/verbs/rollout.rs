//! `copepod rollout`: reports what a rollout waits for, and fails at once if it cannot succeed.

mod restart;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use copepod_api::{
    config_copies::{COMPOSE_HASH, PINS},
    releases::{Release, ReleaseHistory},
    rollouts::{FAILURE, verdict::PodDelay},
};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, ReplicaSet},
    core::v1::Pod,
};
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult},
    flags::duration,
    output::{self, text},
    releases,
    targets::{self, label},
    workloads::{REVISION, is_owned_by, is_unseen, log_of_crash, own_delay, rollout_failure, typed},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

#[derive(Subcommand)]
pub enum RolloutCommand {
    /// Wait for a rollout to finish and show its progress
    #[command(after_help = "Examples:\n  copepod rollout status deployment/web")]
    Status(RolloutStatusArgs),
    /// Restart a workload's pods
    ///
    /// Pods are replaced according to the workload's update strategy. Images with the pull policy Always are updated.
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
    /// Pause the rollout of a Deployment
    #[command(after_help = "Examples:\n  copepod rollout pause deployment/web")]
    Pause(RolloutTarget),
    /// Resume the rollout of a paused Deployment
    #[command(after_help = "Examples:\n  copepod rollout resume deployment/web")]
    Resume(RolloutTarget),
}

#[derive(Args)]
pub struct RolloutTarget {
    /// Deployment, StatefulSet or DaemonSet, as NAME, TYPE/NAME or TYPE NAME
    #[arg(required = true)]
    what: Vec<String>,
}

#[derive(Args)]
pub struct RolloutStatusArgs {
    #[command(flatten)]
    of: RolloutTarget,
    /// Time to wait before giving up, or 0 for no limit. A Deployment's progress deadline still applies
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = duration)]
    timeout: Duration,
}

#[derive(Args)]
pub struct Undo {
    #[command(flatten)]
    of: RolloutTarget,
    /// Revision to roll back to [default: the most recent earlier revision that did not fail]
    #[arg(long)]
    to_revision: Option<u64>,
}

/// What to advise if the new pods cannot become ready.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureAdvice {
    RollBack,
    /// A start or restart makes no release, so a rollback would revert an unrelated change.
    Diagnose,
}

struct Workload<'a> {
    client: &'a Client,
    namespace: &'a str,
    kind: &'a str,
    api: Api<'a>,
    name: String,
    label: String,
}

pub async fn run(rollout: RolloutCommand, client: &Client, namespace: &str) -> CliResult {
    let of = |of| Workload::named(of, client, namespace);
    match rollout {
        RolloutCommand::Status(status) => of(&status.of).await?.status(status.timeout, FailureAdvice::RollBack).await,
        RolloutCommand::Restart(what) => of(&what).await?.restart().await,
        RolloutCommand::Undo(undo) => of(&undo.of).await?.undo(undo.to_revision).await,
        RolloutCommand::History(what) => of(&what).await?.history().await,
        RolloutCommand::Pause(what) => of(&what).await?.pause(true).await,
        RolloutCommand::Resume(what) => of(&what).await?.pause(false).await,
    }
}

/// Restarts the workload `TYPE/NAME`, as `rollout restart` does.
pub(super) async fn restart_workload(client: &Client, namespace: &str, what: String) -> CliResult {
    Workload::named(&RolloutTarget { what: vec![what] }, client, namespace).await?.restart().await
}

/// Waits for the workload `TYPE/NAME`, as `rollout status` does.
pub(super) async fn until_rolled_out(client: &Client, namespace: &str, what: String, timeout: Duration) -> CliResult {
    Workload::named(&RolloutTarget { what: vec![what] }, client, namespace)
        .await?
        .status(timeout, FailureAdvice::Diagnose)
        .await
}

/// Fails for a paused Deployment, which replaces no pods.
pub(super) fn check_not_paused(workload: &Value, label: &str, namespace: &str) -> CliResult {
    if workload["spec"]["paused"] == true {
        return Err(CliError::new(format!("{label} is paused"))
            .hint(format!("resume it with `copepod rollout resume {label} -n {namespace}`")));
    }
    Ok(())
}

impl<'a> Workload<'a> {
    async fn named(of: &RolloutTarget, client: &'a Client, namespace: &'a str) -> CliResult<Workload<'a>> {
        let (kind, name) = targets::one_workload(client, namespace, &of.what).await?;
        if kind.group != "apps" || !["Deployment", "StatefulSet", "DaemonSet"].contains(&&*kind.name) {
            return Err(CliError::new(format!("`copepod rollout` does not support {}", kind.plural))
                .hint("it supports Deployments, StatefulSets and DaemonSets"));
        }
        let (api, label) = (client.api_of(kind, namespace), label(kind, &name));
        Ok(Workload { client, namespace, kind: &kind.name, api, name, label })
    }

    async fn read(&self) -> CliResult<Value> {
        Ok(self.api.get(&self.name).await??)
    }

    async fn patch(&self, patch: Value) -> CliResult<Value> {
        Ok(self.api.merge(&self.name, &patch).await??)
    }

    /// The ReplicaSets or ControllerRevisions of the workload with their numbers, oldest first.
    async fn revisions(&self, workload: &Value) -> CliResult<Vec<(u64, Value)>> {
        let api = match self.kind {
            "Deployment" => self.client.api::<ReplicaSet>(self.namespace),
            _ => self.client.api::<ControllerRevision>(self.namespace),
        };
        let revision = |it: &Value| {
            it["revision"].as_u64().or_else(|| text(&it["metadata"]["annotations"][REVISION]).parse().ok())
        };
        let own = api.all().await?.into_iter().filter(|it| is_owned_by(it, workload));
        let mut sets: Vec<(u64, Value)> = own.filter_map(|set| Some((revision(&set)?, set))).collect();
        sets.sort_by_key(|(revision, _)| *revision);
        Ok(sets)
    }

    async fn releases(&self) -> Option<ReleaseHistory> {
        releases::history_with(self.client, self.namespace, &format!("{}s", self.kind.to_lowercase()), &self.name).await
    }

    /// What the release that has yet to apply the workload waits for. Fails if the release that was under way, whose
    /// number `awaited` keeps, has failed before its rollout or was rolled back: the workload itself does not show that.
    async fn release_delay(&self, awaited: &mut Option<u64>) -> CliResult<Option<String>> {
        let Some(history) = self.releases().await else { return Ok(None) };
        let title = |it: &Release| format!("release {} of {}", it.spec.number, it.spec.project);
        let taken_back =
            history.problem().filter(|it| history.live().is_none_or(|live| live.spec.number != it.spec.number));
        if let Some(failed) = taken_back {
            let why = format!("{} failed: {}", title(failed), failed.status.message);
            match awaited.replace(0) {
                Some(number) if number == failed.spec.number => return Err(CliError::new(why)),
                None => eprintln!("warning: {}", output::plain(&why)),
                Some(_) => (),
            }
            return Ok(None);
        }
        *awaited = history.newest().map(|newest| newest.spec.number);
        Ok(history.migrating().map(|it| format!("{} waits for its migrations: {}", title(it), it.status.message)))
    }

    async fn status(&self, timeout: Duration, advice: FailureAdvice) -> CliResult {
        let began = Instant::now();
        let mut told = String::new();
        let mut awaited = None;
        loop {
            if let Some(waits) = self.release_delay(&mut awaited).await? {
                if waits != told {
                    eprintln!("{}", output::plain(&waits));
                }
                if !timeout.is_zero() && began.elapsed() > timeout {
                    return Err(CliError::new(format!("{} is not rolled out in time: {waits}", self.label)));
                }
                told = waits;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            let workload = self.read().await?;
            check_not_paused(&workload, &self.label, self.namespace)?;
            if workload["spec"]["updateStrategy"]["type"] == "OnDelete" {
                return Err(CliError::new(format!(
                    "{} has the update strategy OnDelete, and so no rollout",
                    self.label
                )));
            }
            let waits = match own_delay(self.kind, &workload)? {
                None => {
                    // Its pods may be those that a rollback has brought back this moment.
                    self.release_delay(&mut awaited).await?;
                    println!("{} is rolled out", self.label);
                    return Ok(());
                }
                Some(delay) => delay.why,
            };
            let (pods, hopeless) = self.new_pods(&workload).await?;
            let text = std::iter::once(waits).chain(pods).collect::<Vec<_>>().join("; ");
            if text != told {
                eprintln!("{}", output::plain(&text));
                told = text.clone();
            }
            if let Some(hopeless) = hopeless {
                return Err(CliError::new(format!("{} cannot be rolled out: {hopeless}", self.label))
                    .hint(self.failure_hint(advice).await));
            }
            if self.kind == "Deployment"
                && let Some(failure) = rollout_failure(&typed(&workload)?)
            {
                let message = failure.message();
                return Err(CliError::new(format!("{} exceeded its progress deadline: {message}", self.label)));
            }
            if !timeout.is_zero() && began.elapsed() > timeout {
                let timeout = timeout.as_secs_f64();
                return Err(CliError::new(format!("{} is not rolled out after {timeout} s: {text}", self.label)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn failure_hint(&self, advice: FailureAdvice) -> String {
        let Workload { label, namespace, .. } = self;
        if advice == FailureAdvice::Diagnose {
            return format!("`copepod why {label} -n {namespace}` shows the cause");
        }

        match self.project().await {
            Some(project) => format!("roll back with `copepod rollback {project} -n {namespace}`"),
            None => format!("roll back with `copepod rollout undo {label} -n {namespace}`"),
        }
    }

    /// What the pods of the newest revision wait for, and the reason if one of them can never become ready.
    async fn new_pods(&self, workload: &Value) -> CliResult<(Vec<String>, Option<String>)> {
        // Until the controller has seen the change, the newest revision may be the broken one before it.
        let newest = self.revisions(workload).await?.pop().filter(|_| !is_unseen(workload));
        let Some((_, newest)) = newest else { return Ok((Vec::new(), None)) };
        let key = if self.kind == "Deployment" { "pod-template-hash" } else { "controller-revision-hash" };
        let (metadata, is_stateful) = (&newest["metadata"], self.kind == "StatefulSet");
        let hash = text(if is_stateful { &metadata["name"] } else { &metadata["labels"][key] });
        let selector = ListParams::default().labels(&format!("{key}={hash}"));
        // Pods grouped by reason, so the output has one line for each reason.
        let mut reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let mut hopeless = None;
        for pod in self.client.api::<Pod>(self.namespace).list(selector).await? {
            let pod: Pod = typed(&pod)?;
            let Some(delay) = PodDelay::of(&pod).filter(|_| copepod_api::pod::status::phase(&pod) != "Succeeded")
            else {
                continue;
            };
            let reason = delay.to_string();
            let name = pod.metadata.name.clone().unwrap_or_default();
            if delay.needs_a_change() {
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
            Some((why, pod)) => Some(why + &log_of_crash(self.client, self.namespace, &pod).await),
            None => None,
        };
        Ok((reasons.collect(), hopeless))
    }

    /// Returns the name of the project whose releases have this workload.
    async fn project(&self) -> Option<String> {
        Some(self.releases().await?.newest()?.spec.project.clone())
    }

    async fn undo(&self, to: Option<u64>) -> CliResult {
        let workload = self.read().await?;
        let mut revisions = self.revisions(&workload).await?;
        let current = current_revision(&workload, &revisions);
        let wanted = match to {
            Some(wanted) => revisions.into_iter().find(|(revision, _)| *revision == wanted),
            None => {
                revisions.retain(|(revision, set)| {
                    Some(*revision) != current && set["metadata"]["annotations"][FAILURE].is_null()
                });
                revisions.pop()
            }
        };
        let Some((revision, set)) = wanted else {
            return Err(CliError::new(format!("{} has no such revision", self.label))
                .hint(format!("`copepod rollout history {} -n {}` lists them", self.label, self.namespace)));
        };
        let mut template = template_of(&set).clone();
        if let Some(fields) = template.as_object_mut() {
            fields.remove("$patch");
        }
        if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
            labels.remove("pod-template-hash");
        }
        // Fails if somebody has changed the template meanwhile. Changes of status and size do not matter.
        let patch = json!([
            {"op": "test", "path": "/spec/template", "value": workload["spec"]["template"]},
            {"op": "replace", "path": "/spec/template", "value": template},
        ]);
        let path =
            format!("{}?fieldManager={}", self.api.path(&self.name), copepod_api::request::managers::ROLLBACK_MANAGER);
        let body = patch.to_string().into();
        self.client.send(http::Method::PATCH, &path, "application/json-patch+json", body).await??;
        println!("{} is rolling back to revision {revision}", self.label);
        let [old, new] = [template_of(&set), &workload["spec"]["template"]].map(|it| &it["metadata"]["annotations"]);
        if let Some(newest) = self.releases().await.as_ref().and_then(ReleaseHistory::newest) {
            let Release { spec, metadata, .. } = newest;
            eprintln!(
                "warning: the rest of its release stays; to revert all of it, see `copepod releases {} -n {}`, and \
                 run `copepod rollback` with --to",
                spec.project, metadata.namespace
            );
        } else if old[COMPOSE_HASH] != new[COMPOSE_HASH] && old[PINS].is_null() {
            eprintln!(
                "warning: files, and variables from files or with ${{…}}, stay as they are now; `copepod undo` of the apply reverts them too"
            );
        }
        Ok(())
    }

    async fn history(&self) -> CliResult {
        let workload = self.read().await?;
        let revisions = self.revisions(&workload).await?;
        let current = current_revision(&workload, &revisions);
        let mut rows = vec![["REVISION", "IMAGES", "CHANGE-CAUSE"].map(str::to_owned)];
        for (revision, set) in revisions {
            let containers = template_of(&set)["spec"]["containers"].as_array();
            let images: Vec<&str> =
                containers.into_iter().flatten().filter_map(|container| container["image"].as_str()).collect();
            let annotations = &set["metadata"]["annotations"];
            let mut cause = annotations[CHANGE_CAUSE].as_str().unwrap_or("<none>").to_owned();
            cause.extend(annotations[FAILURE].as_str().map(|why| format!(" (rolled back: {})", output::plain(why))));
            let mark = if Some(revision) == current { "*" } else { "" };
            rows.push([format!("{revision}{mark}"), images.join(","), cause]);
        }
        print!("{}", output::table(&rows));
        Ok(())
    }

    async fn pause(&self, paused: bool) -> CliResult {
        if self.kind != "Deployment" {
            return Err(CliError::new(format!("a {} cannot be paused or resumed; only a Deployment can", self.kind)));
        }
        self.patch(json!({"spec": {"paused": if paused { json!(true) } else { Value::Null }}})).await?;
        println!("{} {}", self.label, if paused { "paused" } else { "resumed" });
        Ok(())
    }
}

/// Only a Deployment states it.
fn current_revision(workload: &Value, revisions: &[(u64, Value)]) -> Option<u64> {
    let stated = text(&workload["metadata"]["annotations"][REVISION]).parse().ok();
    stated.or(revisions.last().map(|(revision, _)| *revision))
}

/// A ControllerRevision has the pod template in a patch.
fn template_of(revision: &Value) -> &Value {
    &revision.get("data").unwrap_or(revision)["spec"]["template"]
}
