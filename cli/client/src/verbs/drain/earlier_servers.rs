//! Drains nodes of a cluster whose leader is older than 0.4.0 and has no drain controller. The client evicts the pods
//! itself, as kubectl does. With `--surge`, it marks the pods that have no volume to share, and their sets replace them.

use std::time::Duration;

use copepod_api::{
    compose, drain::DrainRequest, object::metadata::REPLACE_ANNOTATION, persistent_volumes::WrittenVolume,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};

use super::{
    Drain,
    preview::{DrainScope, named},
};
use crate::{
    cluster::workloads::is_ready,
    connection::Client,
    error::{CliError, CliResult},
    follow::Wait,
    output::{list, plain, text},
    verbs::cordon,
    volumes::volume_moves,
};

pub async fn drain(client: &Client, drain: &Drain, scope: &DrainScope) -> CliResult {
    let request = drain.request()?;
    if drain.dry_run || drain.disable_eviction || request.skip_wait_for_delete_seconds.is_some() {
        let message = "the servers run an older version, and need an upgrade for --dry-run, --disable-eviction and \
                       --skip-wait-for-delete-timeout";
        return Err(CliError::new(message).hint("omit the flag, or use the copepod binary of a server"));
    }

    let mut others = client.api::<Node>(None).all().await?;
    others.retain(|node| scope.nodes.iter().all(|drained| drained["metadata"]["name"] != node["metadata"]["name"]));
    let has_room = others.iter().any(is_open);
    if drain.surge && !has_room {
        return Err(CliError::new("no other node is schedulable, so no replacement could start")
            .hint("add or uncordon a node, or omit --surge to evict the pods and leave their replacements Pending"));
    }
    if !drain.surge {
        eprintln!("warning: the servers run an older version, so without --surge pods stop before they are replaced");
    }
    for pod in scope.pods.iter().filter(|pod| drain.surge && !can_surge(pod)) {
        eprintln!("warning: the servers run an older version, so pod {} stops before it is replaced", named(pod));
    }

    let work = cordon_and_evict(client, &request, scope, drain.surge, has_room);
    let Some(seconds) = request.timeout_seconds.filter(|seconds| *seconds > 0) else { return work.await };
    match tokio::time::timeout(Duration::from_secs(seconds), work).await {
        Ok(outcome) => outcome,
        Err(_) => Err(CliError::new(format!("{} is not drained after {seconds} s", scope.names().join(", ")))),
    }
}

async fn cordon_and_evict(
    client: &Client,
    request: &DrainRequest,
    scope: &DrainScope,
    surges: bool,
    has_room: bool,
) -> CliResult {
    for node in scope.names() {
        cordon::set(client, &node, true).await?;
    }
    for planned in &scope.moves {
        volume_moves::carry_out(client, planned).await?;
    }

    let pods_only = DrainRequest { move_volumes: false, ..request.clone() };
    let mut reported = Vec::new();
    let mut wait = Wait::new(client, "the drain");
    loop {
        let pods = wait
            .poll_slowly(async |server| DrainScope::read(server, scope.nodes.clone(), &pods_only).await)
            .await?
            .pods;
        if pods.is_empty() {
            break;
        }

        for pod in pods.iter().filter(|pod| pod["metadata"]["deletionTimestamp"].is_null()) {
            let outcome = match surges && can_surge(pod) {
                true => mark(client, pod).await?,
                false => evict(client, pod, request, has_room).await?,
            };
            let line = format!("pod {} {outcome}", named(pod));
            if !reported.contains(&line) {
                eprintln!("{}", plain(&line));
                reported.push(line);
            }
        }
    }

    scope.names().iter().for_each(|node| println!("node/{node} drained"));
    Ok(())
}

/// Whether a node is ready and accepts pods without tolerations.
fn is_open(node: &Value) -> bool {
    let closes = |taint: &Value| matches!(taint["effect"].as_str(), Some("NoSchedule" | "NoExecute"));
    is_ready(node) && node["spec"]["unschedulable"] != true && !list(&node["spec"]["taints"]).iter().any(closes)
}

fn can_surge(pod: &Value) -> bool {
    let mut owners = list(&pod["metadata"]["ownerReferences"]).iter();
    let has_set = owners.any(|owner| owner["controller"] == true && owner["kind"] == "ReplicaSet");
    has_set && WrittenVolume::of(pod).is_empty() && !compose::stops_before_replacement(pod)
}

/// Asks the pod's set for a replacement. The set deletes the pod when that is available.
async fn mark(client: &Client, pod: &Value) -> CliResult<String> {
    let metadata = &pod["metadata"];
    let patch = json!({"metadata": {"uid": metadata["uid"], "annotations": {REPLACE_ANNOTATION: "true"}}});
    match client.api::<Pod>(text(&metadata["namespace"])).merge(text(&metadata["name"]), &patch).await? {
        Err(status) if ![404, 409].contains(&status.code()) => Err(status.into()),
        _ => Ok("is being replaced".to_owned()),
    }
}

/// Tries to evict a pod, and says what came of it.
async fn evict(client: &Client, pod: &Value, request: &DrainRequest, has_room: bool) -> CliResult<String> {
    let metadata = &pod["metadata"];
    let eviction = json!({
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"namespace": metadata["namespace"], "name": metadata["name"]},
        "deleteOptions": {"preconditions": {"uid": metadata["uid"]}, "gracePeriodSeconds": request.grace_period_seconds},
    });

    let path = client.api::<Pod>(text(&metadata["namespace"])).path(text(&metadata["name"])) + "/eviction";
    match client.post(&path, &eviction).await? {
        Err(status) if status.code() == 429 && !has_room => {
            let message = format!("cannot evict pod {}: {}", named(pod), status.message());
            Err(CliError::new(message).hint("no other node is schedulable; add one, or change the PodDisruptionBudget"))
        }
        Err(status) if status.code() == 429 => Ok(format!("cannot be evicted yet: {}", status.message())),
        Err(status) if ![404, 409].contains(&status.code()) => Err(status.into()),
        _ => Ok("evicted".to_owned()),
    }
}
