//! Resolves arguments to pods: `web-1`, `pod/web-1`, or `web`, `deployment/web` and `service/web` for one of their pods.

use copepod_api::log_search::{CRON_JOB_ANNOTATION, cron_job_of};
use k8s_openapi::{
    api::{batch::v1::Job, core::v1::Pod},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use kube_core::{Selector, params::ListParams};
use serde_json::{Value, json};

use super::names::{self, NameUse};
use crate::{
    cluster::workloads::is_owned_by,
    connection::{
        Client,
        rest_mapper::{RestMapper, built_in_named},
    },
    error::{CliError, CliResult, FailureCause},
    output::text,
};

pub const JOB_NAME: &str = "batch.kubernetes.io/job-name";

/// The pods of an object.
pub struct PodSelection {
    pub params: ListParams,
    /// No label names a CronJob, so its pods are known by their Jobs: its own name, and those of the Jobs it has now.
    cron_job: Option<(String, Vec<String>)>,
}

impl PodSelection {
    pub fn labelled(selector: &str) -> PodSelection {
        PodSelection { params: ListParams::default().labels(selector), cron_job: None }
    }

    pub fn named(name: &str) -> PodSelection {
        PodSelection { params: ListParams::default().fields(&format!("metadata.name={name}")), cron_job: None }
    }

    pub async fn of(what: &str, client: &Client, namespace: &str) -> CliResult<PodSelection> {
        let (of, name) = what.split_once('/').unwrap_or(("pod", what));
        let kind = RestMapper::new(client).kind_for(of).await?;
        if kind.plural == "pods" {
            return Ok(PodSelection::named(name));
        }
        let object = client.api_of(kind, namespace).get(name).await??;
        if kind.plural != "cronjobs" {
            let selector = selector_of(&object).ok_or_else(|| CliError::new(format!("{what} has no pods")))?;
            return Ok(PodSelection::labelled(&selector));
        }
        let jobs = client.api::<Job>(namespace).all().await?;
        let own =
            jobs.iter().filter(|job| is_owned_by(job, &object)).map(|job| text(&job["metadata"]["name"]).to_owned());
        Ok(PodSelection { cron_job: Some((name.to_owned(), own.collect())), ..PodSelection::labelled(JOB_NAME) })
    }

    /// For a pod that `params` selects.
    pub fn has(&self, pod: &Value) -> bool {
        let Some((name, jobs)) = &self.cron_job else { return true };
        let job = text(&pod["metadata"]["labels"][JOB_NAME]);
        jobs.iter().any(|own| own == job)
            || cron_job_of(job) == Some(name.as_str())
            || pod["metadata"]["annotations"][CRON_JOB_ANNOTATION] == *name
    }

    /// Returns the owners that `has` accepts, as a search of logs takes them. If there are none, it accepts all.
    pub fn owners(&self) -> Vec<String> {
        let Some((name, jobs)) = &self.cron_job else { return Vec::new() };
        let manual = jobs.iter().filter(|job| cron_job_of(job) != Some(name.as_str()));
        manual.map(|job| format!("Job/{job}")).chain([format!("CronJob/{name}")]).collect()
    }
}

/// The pod, or the object with pods, that an argument refers to.
pub struct PodSource {
    /// The object, as `TYPE/NAME`.
    pub what: String,
    /// The default container, if the argument is a Compose service that shares its pods with others.
    pub container: Option<String>,
}

/// Resolves `NAME` or `TYPE/NAME`. A pod of that name is preferred to a workload.
pub async fn source(what: &str, client: &Client, namespace: &str) -> CliResult<PodSource> {
    if let Some((of, name)) = what.split_once('/') {
        let what = match built_in_named(of) {
            Some(kind) => format!("{}/{}", kind.singular, names::object_name(kind, name)),
            None => what.to_owned(),
        };
        return Ok(PodSource { what, container: None });
    }

    // A user who may not read a pod may still be allowed to read its log, or to run a command in it.
    let pod = client.api::<Pod>(namespace).get(what).await?;
    if !pod.is_err_and(|status| status.code() == 404) {
        return Ok(PodSource { what: format!("pod/{what}"), container: None });
    }

    let found = names::find(client, namespace, what, NameUse::Pods).await?;
    Ok(PodSource { what: found.reference(), container: found.container })
}

/// Returns the name of the pod that `what` refers to, or of one that it selects, preferably a running one.
pub async fn one(what: &str, client: &Client, namespace: &str) -> CliResult<String> {
    Ok(container(what, client, namespace).await?.0)
}

/// Returns the same pod as `one`, and the default container of its `PodSource`.
pub async fn container(what: &str, client: &Client, namespace: &str) -> CliResult<(String, Option<String>)> {
    let source = source(what, client, namespace).await?;
    Ok((choose(&source.what, client, namespace).await?, source.container))
}

async fn choose(what: &str, client: &Client, namespace: &str) -> CliResult<String> {
    let (of, name) = what.split_once('/').unwrap_or(("pod", what));
    if built_in_named(of).is_some_and(|kind| kind.plural == "pods") {
        return Ok(name.to_owned());
    }
    let selection = PodSelection::of(what, client, namespace).await?;
    let mut pods = client.api::<Pod>(namespace).list(selection.params.clone()).await?;
    pods.retain(|pod| selection.has(pod));
    if selection.cron_job.is_some() {
        pods.sort_by_key(|pod| std::cmp::Reverse(text(&pod["metadata"]["creationTimestamp"]).to_owned()));
    }
    let running = || pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
    // One that is terminating may be of the release before.
    let staying = running().find(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    let chosen = staying.or(running().next()).or(pods.first());
    let name = chosen.and_then(|pod| pod["metadata"]["name"].as_str());
    let name = name.ok_or_else(|| CliError::new(format!("{what} has no pods")).caused_by(FailureCause::NoPods))?;
    let n_staying = pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()).count();
    let n_candidates = if staying.is_some() { n_staying } else { pods.len() };
    if n_candidates > 1 {
        eprintln!("{what} has {n_candidates} pods; using {name}");
    }
    Ok(name.to_owned())
}

fn selector_of(object: &Value) -> Option<String> {
    let selector = &object["spec"]["selector"];
    let is_plain = selector.as_object()?.values().all(Value::is_string);
    let selector = if is_plain { json!({"matchLabels": selector}) } else { selector.clone() };
    let selector = Selector::try_from(serde_json::from_value::<LabelSelector>(selector).ok()?).ok()?;
    Some(selector.to_string()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_of_services_and_workloads_are_read_whole() {
        let of = |selector: Value| selector_of(&json!({"spec": {"selector": selector}}));
        assert_eq!(of(json!({"app": "web"})).as_deref(), Some("app=web"));
        let tier = json!([{"key": "tier", "operator": "NotIn", "values": ["db"]}]);
        let both = json!({"matchLabels": {"app": "web"}, "matchExpressions": tier});
        assert_eq!(of(both).as_deref(), Some("app=web,tier notin (db)"));
        assert_eq!([of(json!({})), of(Value::Null)], [None, None]);
    }

    #[test]
    fn a_cron_job_has_the_pods_of_its_jobs_only() {
        let own = PodSelection { cron_job: Some(("mail".into(), vec!["manual".into()])), ..PodSelection::labelled("") };
        let has = |job| own.has(&json!({"metadata": {"labels": {JOB_NAME: job}}}));
        assert_eq!(["mail-29970000", "manual", "mail-2", "mail-daily-29970000"].map(has), [true, true, false, false]);
        assert!(own.has(&json!({"metadata": {"annotations": {CRON_JOB_ANNOTATION: "mail"}}})));
    }
}
