//! `copepod why`: explains an object's state, with the reasons of the scheduler, the controllers and its containers.

mod conditions;
mod containers;
mod hints;
mod states;

use clap::Args;
use copepod_api::{Kind, percent_encoding::encode, persistent_volumes::ephemeral_claim_name};
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use serde_json::{Value, json};

use crate::{
    client::{Client, rest_mapper::RestMapper},
    error::CliResult,
    output::{say, text},
    targets::{self, label, pods},
    workloads::{events_of, is_owned_by},
};

/// Number of events to show of an object of which nobody else knows anything.
const EVENTS_MAX: usize = 3;

#[derive(Args)]
pub struct Why {
    /// TYPE/NAME, or TYPE followed by a name
    #[arg(required = true)]
    what: Vec<String>,
}

pub async fn run(why: Why, client: &Client, namespace: &str) -> CliResult {
    let (kind, name) = targets::one(client, &why.what).await?;
    let object = client.api_of(kind, namespace).get(&name).await??;
    let teller = Teller { client, namespace };
    let mut is_silent = !teller.tell_of(kind, &name, &object).await?;
    if &*kind.plural == "cronjobs"
        && let Some(job) = teller.newest_job(&object).await?
    {
        is_silent = false;
        say!("its latest Job is {}", text(&job["metadata"]["name"]));
        let jobs = RestMapper::new(client).kind_for("jobs").await?;
        teller.tell_of(jobs, text(&job["metadata"]["name"]), &job).await?;
    }
    for service in teller.services_without_ports(&object).await {
        is_silent = false;
        let (services, name) =
            (RestMapper::new(client).kind_for("services").await?, text(&service["metadata"]["name"]));
        say!("its Service {name} cannot publish its ports");
        if teller.tell_reasons(services, name).await?.0.is_empty() {
            teller.tell_events(&service).await?;
        }
    }
    if is_silent {
        say!("{} is not waiting for anything known to the control plane", label(kind, &name));
    }
    Ok(())
}

/// Prints what is known of objects in a namespace. Each function returns whether there was something to tell.
struct Teller<'a> {
    client: &'a Client,
    namespace: &'a str,
}

impl Teller<'_> {
    async fn tell_of(&self, kind: &Kind, name: &str, object: &Value) -> CliResult<bool> {
        let is_pod = &*kind.plural == "pods";
        let pods = match &*kind.plural {
            "pods" => vec![object.clone()],
            "persistentvolumeclaims" => self.pods_waiting_for(name).await,
            "services" => pods::selected(object, self.client, self.namespace).await?,
            _ if object["spec"]["template"].is_object() => pods::selected(object, self.client, self.namespace).await?,
            _ => Vec::new(),
        };
        let mut has_told = containers::tell(&pods, self.client, self.namespace).await?;
        // Other sets have replaced such pods long ago.
        let is_counted = is_pod || &*kind.plural == "jobs";
        if let Some(pod) = pods.iter().find(|pod| is_counted && is_refused_by_node(pod)) {
            say!("pod {}:", text(&pod["metadata"]["name"]));
            let status = &pod["status"];
            tell_with_hints(&[format!("{}: {}", text(&status["reason"]), text(&status["message"]))]);
            has_told = true;
        }
        let waiting = pods.iter().find(|pod| waits_for_node(pod));
        if let Some(pod) = waiting.filter(|_| !is_pod) {
            let name = text(&pod["metadata"]["name"]);
            say!("pod {name} is not scheduled yet");
            let pods = RestMapper::new(self.client).kind_for("pods").await?;
            self.tell_reasons(pods, name).await?;
            has_told = true;
        }
        let own = states::waits(&kind.plural, object);
        if !own.is_empty() {
            say!("{}:", label(kind, name));
            tell_with_hints(&own);
            has_told = true;
        }
        // Of a pod that has a node the scheduler can only say which, and that is no cause.
        let is_placed = is_pod && !text(&object["spec"]["nodeName"]).is_empty();
        let (reasons, are_current) =
            if is_placed && has_told { Default::default() } else { self.tell_reasons(kind, name).await? };
        has_told |= !reasons.is_empty();
        if let Some(pod) = waiting {
            has_told |= self.tell_of_claims(pod).await?;
        }
        let unmet = if is_pod { Vec::new() } else { conditions::unmet(object, &reasons) };
        if !unmet.is_empty() {
            say!("{}:", label(kind, name));
            tell_with_hints(&unmet);
            has_told = true;
        }
        // The controllers know all that is wrong with an Ingress, and its events outlive their cause.
        if kind.plural == "ingresses" && are_current {
            return Ok(has_told);
        }
        Ok(has_told || self.tell_events(object).await?)
    }

    /// The reasons of the scheduler and the controllers, and whether they were asked themselves.
    async fn tell_reasons(&self, kind: &Kind, name: &str) -> CliResult<(Vec<String>, bool)> {
        let namespace = if kind.is_namespaced() { self.namespace } else { "" };
        let query = [("group", &*kind.group), ("plural", &*kind.plural), ("namespace", namespace), ("name", name)];
        let query: Vec<String> = query.iter().map(|(key, value)| format!("{key}={}", encode(value))).collect();
        let query = query.join("&");
        let mut answer = self.client.get(&format!("/copepod/v1/why?{query}")).await?;
        if &*kind.plural == "ingresses" && answer.as_ref().is_err_and(|status| status.code() == 403) {
            // Older servers do not know this path.
            answer = self.client.get(&format!("/copepod/v1/ingress-reasons?{query}")).await?.or(answer);
        }
        let are_current = answer.is_ok();
        let answer = match answer {
            // Only administrators may ask. Controllers and scheduler also record their reasons in events.
            Err(status) if status.code() == 403 => self.last_event_as_reason(kind, name).await?,
            answer => answer?,
        };
        let mut all = Vec::new();
        for (who, reasons) in answer["reasons"].as_object().into_iter().flatten() {
            say!("{who}:");
            let reasons = reasons.as_array().into_iter().flatten().filter_map(Value::as_str);
            let reasons: Vec<String> = reasons.map(str::to_owned).collect();
            tell_with_hints(&reasons);
            all.extend(reasons);
        }
        Ok((all, are_current))
    }

    /// The newest event of an object that is pending, in the form of the server's reasons.
    async fn last_event_as_reason(&self, kind: &Kind, name: &str) -> CliResult<Value> {
        let object = self.client.api_of(kind, self.namespace).get(name).await?.unwrap_or_default();
        if object["status"]["phase"] != "Pending" {
            return Ok(Value::Null);
        }
        let last = events_of(self.client, &object).await?.pop();
        Ok(last.map_or(Value::Null, |event| json!({"reasons": {"last event": [event["message"]]}})))
    }

    /// The pods to which their node refuses the volume of this claim.
    async fn pods_waiting_for(&self, claim: &str) -> Vec<Value> {
        // Whoever may read a claim need not be allowed to list pods.
        let pods = self.client.api::<Pod>(self.namespace).all().await.unwrap_or_default();
        pods.into_iter().filter(|pod| containers::waits_for_claim(pod, claim)).collect()
    }

    /// Why the claims of a pod have no volume that it can use. Without one the pod gets no node.
    async fn tell_of_claims(&self, pod: &Value) -> CliResult<bool> {
        let claims = RestMapper::new(self.client).kind_for("persistentvolumeclaims").await?;
        let mut has_told = false;
        for name in claim_names(pod) {
            let claim = self.client.api_of(claims, self.namespace).get(&name).await?;
            // The scheduler says so if there is no such claim.
            let Ok(claim) = claim else { continue };
            if claim["status"]["phase"] != "Bound" {
                say!("PVC {name} is not bound yet");
                has_told = true;
            }
            has_told |= !self.tell_reasons(claims, &name).await?.0.is_empty();
        }
        Ok(has_told)
    }

    /// The last warnings about an object.
    async fn tell_events(&self, object: &Value) -> CliResult<bool> {
        let mut events = events_of(self.client, object).await?;
        events.retain(|event| event["type"] == "Warning");
        let last = &events[events.len().saturating_sub(EVENTS_MAX)..];
        let messages = last.iter().map(|event| format!("{}: {}", text(&event["reason"]), text(&event["message"])));
        let messages: Vec<String> = messages.collect();
        if !messages.is_empty() {
            say!("past events:");
            tell_with_hints(&messages);
        }
        Ok(!messages.is_empty())
    }

    /// The Services of a workload that wait for a port or an address.
    async fn services_without_ports(&self, workload: &Value) -> Vec<Value> {
        let labels = &workload["spec"]["template"]["metadata"]["labels"];
        if !labels.is_object() {
            return Vec::new();
        }
        let selects = |service: &Value| {
            service["spec"]["selector"].as_object().is_some_and(|all| all.iter().all(|(key, it)| labels[key] == *it))
        };
        let waits =
            |service: &Value| crate::workloads::condition(service, copepod_api::port_claims::PORTS_REQUESTED).is_some();
        let services =
            self.client.api::<k8s_openapi::api::core::v1::Service>(self.namespace).all().await.unwrap_or_default();
        services.into_iter().filter(|service| selects(service) && waits(service)).collect()
    }

    /// The Job that a CronJob has made last.
    async fn newest_job(&self, cron_job: &Value) -> CliResult<Option<Value>> {
        let jobs = self.client.api::<Job>(self.namespace).all().await?;
        let own = jobs.into_iter().filter(|job| is_owned_by(job, cron_job));
        Ok(own.max_by_key(|job| text(&job["metadata"]["creationTimestamp"]).to_owned()))
    }
}

fn tell_with_hints(reasons: &[String]) {
    reasons.iter().for_each(|reason| say!("  {reason}"));
    hints::of(reasons).iter().for_each(|hint| say!("  hint: {hint}"));
    hints::smaller_request(reasons).iter().for_each(|hint| say!("  hint: {hint}"));
}

fn waits_for_node(pod: &Value) -> bool {
    text(&pod["spec"]["nodeName"]).is_empty()
        && pod["metadata"]["deletionTimestamp"].is_null()
        && pod["status"]["phase"] == "Pending"
}

/// Whether its node did not take the pod, or put it out.
fn is_refused_by_node(pod: &Value) -> bool {
    pod["status"]["phase"] == "Failed" && !text(&pod["status"]["reason"]).is_empty()
}

/// The names of the claims in a pod's volumes.
fn claim_names(pod: &Value) -> Vec<String> {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let name = |volume: &Value| match &volume["persistentVolumeClaim"]["claimName"] {
        Value::String(claim) => Some(claim.clone()),
        _ if volume["ephemeral"].is_null() => None,
        _ => Some(ephemeral_claim_name(text(&pod["metadata"]["name"]), text(&volume["name"]))),
    };
    volumes.filter_map(name).collect()
}
