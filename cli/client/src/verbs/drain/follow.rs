//! Prints the statuses that the drain controller writes, until the drains have ended.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use copepod_api::{
    Meta,
    drain::{self, DrainRequest, DrainState, DrainStatus, MoveState, WorkloadMove},
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::ListParams;
use serde::Deserialize;
use serde_json::Value;

use super::has_drain_controller;
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    output::{plain, say, text},
    volume_operations::interruption::{INTERRUPTED_STATUS, Interruption},
};

/// How long a request or a watch may be silent before it is made again. A server that has lost power closes no
/// connection.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the command keeps trying to reach a server. An election takes seconds, and a restart less than a minute.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a workload has to wait for one thing before that is printed. Most waits are over at once.
const NOTABLE_WAIT: Duration = Duration::from_secs(2);

/// Follows the drains of several nodes at once.
struct Follower<'a> {
    client: &'a Client,
    request: &'a DrainRequest,
    /// What the forecast has said, by the ids of the workloads.
    planned: BTreeMap<String, &'a WorkloadMove>,
    began: Instant,
    /// The last line that was printed about each subject. Nodes that share a workload report it only once.
    printed: Mutex<BTreeMap<String, String>>,
    /// The line about each workload that is waiting, and since when it has been true.
    waits: Mutex<BTreeMap<String, (String, Instant)>>,
}

pub async fn until_drained(
    client: &Client,
    nodes: &[String],
    request: &DrainRequest,
    planned: BTreeMap<String, &WorkloadMove>,
) -> CliResult {
    let interruption = Interruption::catch();
    let began = Instant::now();
    let follower = Follower { client, request, planned, began, printed: Mutex::default(), waits: Mutex::default() };
    let outcomes = tokio::select! {
        outcomes = join_all(nodes.iter().map(|node| follower.follow(node))) => outcomes,
        never = follower.print_waits() => match never {},
        () = interruption.token().cancelled() => {
            let names = nodes.join(" ");
            eprintln!("the drain continues; `copepod drain {names}` follows it, and `copepod uncordon {names}` ends it");
            std::process::exit(INTERRUPTED_STATUS)
        }
    };

    let mut errors = outcomes.into_iter().filter_map(Result::err);
    let Some(mut first) = errors.next() else { return Ok(()) };
    for other in errors {
        first.message = format!("{}\n{}", first.message, other.message);
    }
    Err(first)
}

impl Follower<'_> {
    async fn follow(&self, name: &str) -> CliResult {
        let nodes = self.client.api::<Node>(None);
        let selectors = ListParams::default().fields(&format!("metadata.name={name}"));
        loop {
            let mut node = self.read(name).await?;
            let mut changes = nodes.watch(&selectors, text(&node["metadata"]["resourceVersion"]));

            loop {
                if self.report(name, &node)? {
                    return Ok(());
                }
                match tokio::time::timeout(SILENCE_TIMEOUT, changes.next()).await {
                    Ok(Ok((changed, true))) => node = changed,
                    Ok(_) => break tokio::time::sleep(RETRY_INTERVAL).await,
                    Err(_) => break self.check_leader().await?,
                }
            }
        }
    }

    /// Reads the node, and keeps trying while the servers are unavailable.
    async fn read(&self, name: &str) -> CliResult<Value> {
        let nodes = self.client.api::<Node>(None);
        let first_try = Instant::now();
        let mut has_warned = false;
        loop {
            let why = match tokio::time::timeout(SILENCE_TIMEOUT, nodes.get(name)).await {
                Ok(Ok(Ok(node))) => return Ok(node),
                Ok(Ok(Err(status))) if status.code() < 500 && status.code() != 429 => return Err(status.into()),
                Ok(Ok(Err(status))) => status.message().to_owned(),
                Ok(Err(error)) => error.message,
                Err(_) => "the server does not answer".to_owned(),
            };

            let timeout = self.request.timeout_seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs);
            if first_try.elapsed() > OUTAGE_TIMEOUT || timeout.is_some_and(|timeout| self.began.elapsed() > timeout) {
                let message = format!("failed to follow the drain of node/{name}: {why}");
                return Err(CliError::new(message).hint(format!(
                    "the drain continues while a server leads; run `copepod drain {name}` again to follow it"
                )));
            }
            if !has_warned {
                eprintln!("warning: failed to read node/{name}: {}; retrying", plain(&why));
                has_warned = true;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Fails if a server of an earlier version has become the leader, as it may during an upgrade.
    async fn check_leader(&self) -> CliResult {
        match tokio::time::timeout(SILENCE_TIMEOUT, has_drain_controller(self.client)).await {
            Ok(Ok(false)) => {
                Err(CliError::new("the new leader runs an older version, and does not continue the drain")
                    .hint("run the command again"))
            }
            _ => Ok(()),
        }
    }

    /// Prints what is new in the node's status. Returns whether the node is drained, and fails if it will not be.
    fn report(&self, name: &str, node: &Value) -> CliResult<bool> {
        let meta = Meta::deserialize(&node["metadata"]).context("the Node's metadata")?;
        if node["spec"]["unschedulable"] != true {
            return Err(CliError::new(format!("node/{name} was uncordoned, which has ended its drain")));
        }
        if !drain::is_requested(&meta) {
            return Err(CliError::new(format!("the drain of node/{name} was withdrawn")).hint("run the command again"));
        }
        let Some(status) = DrainStatus::current(&meta) else { return Ok(false) };

        self.print_volumes(name, &status);
        self.print_workloads(&status);
        match status.state {
            DrainState::MovingVolumes | DrainState::MovingPods => Ok(false),
            DrainState::Failed { message, hint, .. } => Err(CliError::new(message).hint(hint)),
            DrainState::Drained => {
                self.check_scope(name, &status)?;
                println!("node/{name} drained");
                Ok(true)
            }
        }
    }

    /// Fails if somebody else has replaced the request with one that leaves more on the node.
    fn check_scope(&self, name: &str, status: &DrainStatus) -> CliResult {
        let finished: DrainRequest = serde_json::from_str(&status.request).context("the drain request")?;
        let has_all_pods = finished.pod_selector.is_none() || finished.pod_selector == self.request.pod_selector;
        if has_all_pods && (finished.move_volumes || !self.request.move_volumes) {
            return Ok(());
        }

        let message = format!("the drain of node/{name} was replaced by one with other options");
        Err(CliError::new(message).hint("run the command again"))
    }

    fn print_volumes(&self, name: &str, status: &DrainStatus) {
        if !status.volumes.progress.is_empty() && self.is_new(name, &status.volumes.progress) {
            eprintln!("{}", plain(&status.volumes.progress));
        }
        for line in status.volumes.moved.iter().filter(|line| self.is_new(line, "")) {
            say!("{line}");
        }
    }

    fn print_workloads(&self, status: &DrainStatus) {
        let mut waits = self.waits.lock().unwrap_or_else(PoisonError::into_inner);
        for entry in &status.workloads {
            let id = entry.workload.id();
            let is_as_planned = self.planned.get(&id).is_none_or(|planned| planned.message == entry.message);
            let news = match entry.state {
                _ if entry.workload.kind == "Job" => &entry.message,
                MoveState::Moved if is_as_planned => "has moved",
                MoveState::Restarted if is_as_planned => "has restarted",
                _ => &entry.message,
            };
            let line = plain(&format!("{} {news}", entry.workload));

            let earlier = waits.remove(&id).filter(|(earlier, _)| *earlier == line);
            if matches!(entry.state, MoveState::Waiting | MoveState::Blocked) {
                waits.insert(id, earlier.unwrap_or((line, Instant::now())));
            } else if entry.is_finished() && self.is_new(&id, &line) {
                eprintln!("{line}");
            }
        }
    }

    /// Prints each wait that lasts.
    async fn print_waits(&self) -> Infallible {
        loop {
            tokio::time::sleep(NOTABLE_WAIT / 4).await;
            for (id, (line, since)) in self.waits.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                if since.elapsed() >= NOTABLE_WAIT && self.is_new(id, line) {
                    eprintln!("{line}");
                }
            }
        }
    }

    /// Remembers a line about a subject, and returns whether it differs from the previous one.
    fn is_new(&self, subject: &str, line: &str) -> bool {
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        printed.insert(subject.to_owned(), line.to_owned()).is_none_or(|previous| previous != line)
    }
}
