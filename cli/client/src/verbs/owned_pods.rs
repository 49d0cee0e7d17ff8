//! Finds the pods of workloads, and waits until they have exited.

use std::time::{Duration, Instant};

use copepod_api::{
    Timestamp,
    json::{at, find_number, list_at, text_at},
    stops::EXIT_MARGIN_SECONDS,
};
use k8s_openapi::api::{apps::v1::ReplicaSet, batch::v1::Job, core::v1::Pod};
use serde_json::Value;

use crate::{
    cluster::workloads::is_owned_by,
    connection::Client,
    error::CliResult,
    follow::{Wait, Watched},
    output::with_progress,
};

/// The pods of a namespace, and the objects between them and their workloads.
pub struct OwnedPods {
    pods: Vec<Value>,
    sets_and_jobs: Vec<Value>,
}

impl OwnedPods {
    pub async fn read(client: &Client, namespace: &str) -> CliResult<OwnedPods> {
        let pods = client.api::<Pod>(namespace).all().await?;
        let mut sets_and_jobs = client.api::<ReplicaSet>(namespace).all().await?;
        sets_and_jobs.extend(client.api::<Job>(namespace).all().await?);
        Ok(OwnedPods { pods, sets_and_jobs })
    }

    pub fn watched(pods: &Watched, sets: &Watched) -> OwnedPods {
        OwnedPods { pods: pods.objects().cloned().collect(), sets_and_jobs: sets.objects().cloned().collect() }
    }

    pub fn of(&self, kind: &str, name: &str) -> Vec<&Value> {
        let owners: Vec<&Value> = self.sets_and_jobs.iter().filter(|it| has_owner(it, kind, name)).collect();
        let pods = self.pods.iter();
        pods.filter(|pod| has_owner(pod, kind, name) || owners.iter().any(|owner| is_owned_by(pod, owner))).collect()
    }
}

/// Waits for pods that the cluster is deleting. Returns a description of each pod that has not exited in time.
pub async fn until_exited(client: &Client, pods: &[&Value]) -> CliResult<Vec<String>> {
    let began = Instant::now();
    let mut overdue = Vec::new();
    for pod in pods {
        let name = text_at(pod, "metadata.name");
        // A StatefulSet stops its pods one after another.
        let is_in_turn = list_at(pod, "metadata.ownerReferences").iter().any(|it| text_at(it, "kind") == "StatefulSet");
        let turns = if is_in_turn { pods.len() as u64 } else { 1 };

        if !with_progress(|| format!("waiting for pod {name} to exit"), exits(client, pod, began, turns)).await? {
            let node = text_at(pod, "spec.nodeName");
            overdue
                .push(format!("pod {name} has not exited within its grace period, and may still run on node {node}"));
        }
    }
    Ok(overdue)
}

async fn exits(client: &Client, pod: &Value, began: Instant, turns: u64) -> CliResult<bool> {
    let grace = find_number(pod, "spec.terminationGracePeriodSeconds").unwrap_or_default();
    let limit = Duration::from_secs(grace.saturating_add(EXIT_MARGIN_SECONDS).unsigned_abs().saturating_mul(turns));

    let name = text_at(pod, "metadata.name");
    let mut wait = Wait::new(client, format!("pod {name}"));
    let mut watched = Watched::object(client.api::<Pod>(text_at(pod, "metadata.namespace")), name);
    loop {
        wait.next([&mut watched]).await?;
        let Some(current) = watched.find() else { return Ok(true) };

        // A pod that ended earlier may be kept for its status.
        let end_of_grace = text_at(current, "metadata.deletionTimestamp").parse::<Timestamp>().ok();
        let has_ended = ["Succeeded", "Failed"].contains(&text_at(current, "status.phase"));
        if at(current, "metadata.uid") != at(pod, "metadata.uid") || has_ended && end_of_grace.is_none() {
            return Ok(true);
        }

        let is_late =
            end_of_grace.is_some_and(|end| Timestamp::now().duration_since(end).as_secs() > EXIT_MARGIN_SECONDS);
        if is_late || began.elapsed() > limit {
            return Ok(has_ended);
        }
    }
}

fn has_owner(object: &Value, kind: &str, name: &str) -> bool {
    let mut owners = list_at(object, "metadata.ownerReferences").iter();
    owners.any(|owner| text_at(owner, "kind") == kind && text_at(owner, "name") == name)
}
