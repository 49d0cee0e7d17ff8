//! `x-copepod.schedule`: a service that runs at set times.

use serde_json::{Value, json};

use super::{Project, workload};
use crate::{Checked, tree::YamlNode};

/// The length of a CronJob's name, which leaves room for the time in the names of its Jobs.
const NAME_MAX: usize = 52;

/// How often a run is retried with `restart: on-failure`, unless the file says. Until it ends, no further run starts.
const RETRIES: u32 = 6;

pub(super) fn schedule(service: &YamlNode) -> Option<&YamlNode> {
    service.get("x-copepod.schedule")
}

/// Refuses what only a service that keeps running can have.
pub(super) fn check<'a>(project: &Project<'a>, service: &'a YamlNode, name: &str) -> Checked {
    let refuse = |at: &YamlNode, why: &str| Err(at.message(format!("{} has a schedule, so {why}", service.key)));
    for key in ["ports", "x-copepod.host", "x-copepod.port", "deploy.mode"] {
        if let Some(at) = service.get(key) {
            return refuse(at, "it cannot have this key");
        }
    }
    if project.members(service).len() > 1 {
        return refuse(service, "it cannot share its network");
    }
    if name.len() > NAME_MAX {
        return refuse(service, &format!("its name may have at most {NAME_MAX} characters"));
    }
    let mut dependents = project.services.iter().filter_map(|other| other.peek("depends_on")?.peek(&service.key));
    dependents.next().map_or(Ok(()), |at| refuse(at, "no service can depend on it"))
}

/// The spec of the CronJob whose runs have the spec `job`.
pub(super) fn spec(project: &Project, service: &YamlNode, schedule: &YamlNode, mut job: Value) -> Checked<Value> {
    let text = schedule.text()?;
    if !text.starts_with('@') && text.split_whitespace().count() != 5 {
        return Err(schedule.expected("five fields such as \"30 2 * * *\", or a word such as \"@daily\""));
    }
    if job["backoffLimit"] == i32::MAX {
        job["backoffLimit"] = json!(RETRIES);
    }
    let mut spec = json!({"schedule": text, "concurrencyPolicy": "Forbid"});
    if let Some(zone) = service.text_at("x-copepod.timezone")? {
        spec["timeZone"] = json!(zone);
    }
    // Without a number, whoever suspends the CronJob keeps that.
    if let Some(replicas) = workload::replicas(service)? {
        spec["suspend"] = json!(replicas == 0);
        job["completions"] = json!(replicas.max(1));
        job["parallelism"] = json!(replicas.max(1));
    }
    // A Job without labels gets those of its pods, and the cluster keeps only one Job with the label of a service.
    spec["jobTemplate"] = json!({"metadata": {"labels": project.labels()}, "spec": job});
    Ok(spec)
}
