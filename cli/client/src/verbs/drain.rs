//! `copepod drain`: evicts the pods of a node, and reports what it waits for.

mod stranded;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::Args;
use copepod_api::volume_moves::{MoveRequest, PlannedMove};
use copepod_api::{compose, object::metadata::REPLACE_ANNOTATION};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube_core::params::ListParams;
use serde_json::{Value, json};

use super::cordon;
use crate::{
    client::Client,
    error::{CliError, CliResult},
    flags::duration,
    output::text,
    volume_moves,
    workloads::{condition, is_ready},
};

/// Pause before an eviction is tried again that a disruption budget refused.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args)]
pub struct Drain {
    /// Node names
    #[arg(required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    losses: AcceptedLosses,
    /// Move local volumes to other nodes, each just before its pods are evicted
    #[arg(long)]
    move_volumes: bool,
    /// Start a replacement on another node and wait until it is ready before deleting each pod (ReplicaSet pods only)
    #[arg(long)]
    surge: bool,
    /// Time to wait before giving up; 0 waits forever
    #[arg(long, value_name = "TIME", default_value = "0", value_parser = duration)]
    timeout: Duration,
}

#[derive(Args)]
pub struct AcceptedLosses {
    /// Also delete pods that have no controller to recreate them
    #[arg(long)]
    force: bool,
    /// Also delete pods with emptyDir volumes, whose data is lost
    #[arg(long)]
    delete_emptydir_data: bool,
}

pub async fn run(drain: Drain, client: &Client) -> CliResult {
    let mut moves = if drain.move_volumes { plan_moves(client, &drain.nodes).await? } else { Vec::new() };
    volume_moves::check(&moves)?;
    let pods = look_ahead(client, &drain.nodes, &moves).await?;
    if drain.move_volumes {
        drain.losses.check(&pods)?;
        warn_of_immovable(client, &drain.nodes).await?;
    }
    for node in &drain.nodes {
        let is_last = is_last_open(client, node).await?;
        if is_last && drain.surge {
            return Err(CliError::new(format!(
                "{node} is the only schedulable node, so no replacement pod could start"
            ))
            .hint("add or uncordon a node, or omit --surge to evict the pods and leave their replacements Pending"));
        }
        if is_last {
            eprintln!(
                "{node} is the only schedulable node; replacements for evicted pods stay Pending until another node \
                 is available"
            );
        }
        cordon::set(client, node, true).await?;
        let began = Instant::now();
        let mut has_volumes = drain.move_volumes;
        while has_volumes {
            move_from(&drain, client, node, &moves, began).await?;
            // Until it was cordoned, the node may have got new volumes.
            moves = plan_moves(client, &drain.nodes).await?;
            has_volumes = moves.iter().any(|planned| planned.from == *node);
        }
        empty(&drain, client, node, is_last, began).await?;
        println!("node/{node} drained");
    }
    Ok(())
}

async fn move_from(drain: &Drain, client: &Client, node: &str, moves: &[PlannedMove], began: Instant) -> CliResult {
    for planned in moves.iter().filter(|planned| planned.from == node) {
        if planned.problem.is_some() {
            return Err(CliError::new(volume_moves::describe(planned)));
        }
        drain.losses.check(&pods_to_evict(client, node).await?)?;
        let left = if drain.timeout.is_zero() { Duration::MAX } else { drain.timeout.saturating_sub(began.elapsed()) };
        tokio::time::timeout(left, volume_moves::carry_out(client, planned)).await.map_err(|_| {
            let (seconds, label) = (drain.timeout.as_secs_f64(), volume_moves::label(planned));
            CliError::new(format!("node/{node} is not drained after {seconds} s: the move of {label} is cancelled"))
                .hint("its pods start where the volume is; `copepod volume list` tells where that is")
        })??;
    }
    Ok(())
}

pub async fn warn_of_immovable(client: &Client, nodes: &[String]) -> CliResult {
    for (what, node) in volume_moves::immovable(client, nodes).await? {
        eprintln!("warning: {what} stays on {node}, and is lost if that node is removed");
    }
    Ok(())
}

pub async fn plan_moves(client: &Client, nodes: &[String]) -> CliResult<Vec<PlannedMove>> {
    volume_moves::plan(client, &MoveRequest { nodes: nodes.to_vec(), ..MoveRequest::default() }).await
}

/// Whether no other node is ready and accepts pods without tolerations.
async fn is_last_open(client: &Client, node: &str) -> CliResult<bool> {
    Ok(!client.api::<Node>(None).all().await?.iter().any(|other| other["metadata"]["name"] != node && is_open(other)))
}

fn is_open(node: &Value) -> bool {
    let closes = |taint: &Value| matches!(taint["effect"].as_str(), Some("NoSchedule" | "NoExecute"));
    is_ready(node)
        && node["spec"]["unschedulable"] != true
        && !node["spec"]["taints"].as_array().into_iter().flatten().any(closes)
}

/// The pods that have to leave a node.
async fn pods_to_evict(client: &Client, node: &str) -> CliResult<Vec<Value>> {
    let selector = ListParams::default().fields(&format!("spec.nodeName={node}"));
    Ok(client.api::<Pod>(None).list(selector).await?.into_iter().filter(|pod| !stays(pod)).collect())
}

/// Warns of the volumes that a drain of these nodes strands. Returns the pods that it evicts.
pub async fn look_ahead(client: &Client, nodes: &[String], moves: &[PlannedMove]) -> CliResult<Vec<Value>> {
    let mut pods = Vec::new();
    for node in nodes {
        pods.extend(pods_to_evict(client, node).await?);
    }
    // Whoever may drain need not be allowed to read volumes.
    let warnings = stranded::warnings(client, nodes, &pods, moves).await;
    for warning in
        warnings.unwrap_or_else(|error| vec![format!("failed to check for local volumes: {}", error.message)])
    {
        eprintln!("warning: {warning}");
    }
    Ok(pods)
}

async fn empty(drain: &Drain, client: &Client, node: &str, is_last: bool, began: Instant) -> CliResult {
    let mut told: BTreeMap<String, String> = BTreeMap::new();
    let mut checked = false;
    loop {
        let pods = pods_to_evict(client, node).await?;
        if pods.is_empty() {
            return Ok(());
        }
        if !checked {
            drain.losses.check(&pods)?;
            checked = true;
        }
        let mut waits = Vec::new();
        let mut hint = "run the command again to keep waiting, or `copepod why` for a workload that does not start";
        for pod in &pods {
            let name = named(pod);
            let why = match &pod["metadata"]["deletionTimestamp"] {
                Value::Null if drain.surge && can_surge(pod) => replace(client, pod).await?,
                Value::Null => match evict(client, pod).await? {
                    Ok(()) => "evicted".to_owned(),
                    Err(budget) if is_last => {
                        return Err(CliError::new(format!("cannot evict pod {name}: {budget}")).hint(
                            "no other node is schedulable, so waiting would not help; add a node or change the \
                             PodDisruptionBudget",
                        ));
                    }
                    Err(budget) => {
                        hint = "add replicas on other nodes, or change the PodDisruptionBudget";
                        format!("cannot be evicted yet: {budget} (drain --surge starts a replacement first)")
                    }
                },
                _ => "is terminating".to_owned(),
            };
            if told.get(&name) != Some(&why) {
                eprintln!("pod {name} {}", crate::output::plain(&why));
                told.insert(name.clone(), why.clone());
            }
            waits.push(format!("pod {name} {why}"));
        }
        if !drain.timeout.is_zero() && began.elapsed() > drain.timeout {
            return Err(CliError::new(format!(
                "node/{node} is not drained after {} s:\n{}",
                drain.timeout.as_secs_f64(),
                waits.join("\n")
            ))
            .hint(hint));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a pod stays on the node: it has ended, or belongs to the node itself.
fn stays(pod: &Value) -> bool {
    let ended = matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    ended || owner(pod).is_some_and(|owner| owner["kind"] == "DaemonSet" || owner["kind"] == "Node")
}

/// Whether a replacement may run beside the pod. Other pods are evicted, also with `--surge`.
fn can_surge(pod: &Value) -> bool {
    owner(pod).is_some_and(|owner| owner["kind"] == "ReplicaSet") && !compose::stops_before_replacement(pod)
}

fn owner(pod: &Value) -> Option<&Value> {
    let owners = pod["metadata"]["ownerReferences"].as_array()?;
    owners.iter().find(|owner| owner["controller"] == true)
}

/// What evicting these pods loses for good, each with the flag that allows it.
pub fn losses(pods: &[Value]) -> Vec<(&'static str, String)> {
    let has_data =
        |pod: &Value| pod["spec"]["volumes"].as_array().into_iter().flatten().any(|it| it["emptyDir"].is_object());
    let loss = |flag, what: &str, chosen: &dyn Fn(&Value) -> bool| {
        let names: Vec<String> = pods.iter().filter(|pod| chosen(pod)).map(named).collect();
        (!names.is_empty()).then(|| (flag, format!("these pods {what}: {}", names.join(", "))))
    };
    let alone = loss("--force", "have no controller to recreate them", &|pod| owner(pod).is_none());
    alone
        .into_iter()
        .chain(loss("--delete-emptydir-data", "would lose the data in their emptyDir volumes", &has_data))
        .collect()
}

impl AcceptedLosses {
    pub fn check(&self, pods: &[Value]) -> CliResult {
        let is_allowed = |flag: &str| if flag == "--force" { self.force } else { self.delete_emptydir_data };
        match losses(pods).into_iter().find(|(flag, _)| !is_allowed(flag)) {
            Some((flag, why)) => Err(CliError::new(why).hint(format!("pass {flag} to evict them anyway"))),
            None => Ok(()),
        }
    }
}

/// Has a replacement for the pod created first, and says what that waits for.
async fn replace(client: &Client, pod: &Value) -> CliResult<String> {
    let metadata = &pod["metadata"];
    let pods = client.api::<Pod>(text(&metadata["namespace"]));
    if metadata["annotations"][REPLACE_ANNOTATION] != "true" {
        let mark = json!({"metadata": {"uid": metadata["uid"], "annotations": {REPLACE_ANNOTATION: "true"}}});
        return match pods.merge(text(&metadata["name"]), &mark).await? {
            Ok(_) => Ok("is being replaced".to_owned()),
            Err(status) if status.code() == 404 || status.code() == 409 => Ok("deleted".to_owned()),
            Err(status) => Err(status.into()),
        };
    }
    let set = owner(pod).map(|owner| &owner["uid"]);
    let siblings = pods.all().await?;
    let late = siblings.iter().find(|sibling| {
        owner(sibling).map(|owner| &owner["uid"]) == set
            && sibling["metadata"]["deletionTimestamp"].is_null()
            && !is_ready(sibling)
    });
    let Some(late) = late else { return Ok("is being replaced".to_owned()) };
    let unplaced = condition(late, "PodScheduled").filter(|scheduled| scheduled["status"] == "False");
    let waiting = &late["status"]["containerStatuses"][0]["state"]["waiting"];
    let why = match unplaced {
        Some(unplaced) => text(&unplaced["message"]),
        None => waiting["message"].as_str().unwrap_or_else(|| text(&waiting["reason"])),
    };
    let why = if why.is_empty() { String::new() } else { format!(": {why}") };
    Ok(format!("is waiting for {} to become ready{why}", text(&late["metadata"]["name"])))
}

/// Evicts a pod. The inner error names the disruption budget that forbids it for now.
async fn evict(client: &Client, pod: &Value) -> CliResult<Result<(), String>> {
    let (namespace, name) = (&pod["metadata"]["namespace"], &pod["metadata"]["name"]);
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction",
        "metadata": {"namespace": namespace, "name": name},
        "deleteOptions": {"preconditions": {"uid": pod["metadata"]["uid"]}},
    });
    let path = client.api::<Pod>(text(namespace)).path(text(name)) + "/eviction";
    match client.post(&path, &eviction).await? {
        Ok(_) => Ok(Ok(())),
        Err(status) if status.code() == 404 || status.code() == 409 => Ok(Ok(())),
        Err(status) if status.code() == 429 => {
            let causes = status.details().and_then(|details| details.causes.clone()).unwrap_or_default();
            let cause =
                causes.into_iter().find_map(|cause| cause.message).unwrap_or_else(|| status.message().to_owned());
            Ok(Err(cause))
        }
        Err(status) => Err(status.into()),
    }
}

fn named(pod: &Value) -> String {
    format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"]))
}
