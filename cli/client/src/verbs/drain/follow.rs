//! Prints the statuses that the drain controller writes, until the drains have ended.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use copepod_api::{
    Meta,
    drain::{self, DrainRequest, DrainState, DrainStatus, MoveState, WorkloadMove},
};
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    follow::{Wait, Wakeup, Watched},
    output::{plain, say},
    volumes::volume_operations::interruption::{INTERRUPTED_STATUS, Interruption},
};

/// How long a workload has to wait for one thing before that is printed. Most waits are over at once.
const NOTABLE_WAIT: Duration = Duration::from_secs(2);

/// Follows the drains of several nodes at once.
struct Follower<'a> {
    client: &'a Client,
    request: &'a DrainRequest,
    /// What the forecast has said, by the ids of the workloads.
    planned: BTreeMap<String, &'a WorkloadMove>,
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
    let follower = Follower { client, request, planned, printed: Mutex::default(), waits: Mutex::default() };
    let outcomes = tokio::select! {
        outcomes = join_all(nodes.iter().map(|node| follower.follow(node))) => outcomes,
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
        let timeout = self.request.timeout_seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs);
        let hint = format!("the drain continues while a server leads; run `copepod drain {name}` again to follow it");
        let mut wait = Wait::new(self.client, format!("the drain of node/{name}")).timeout(timeout).hint(hint);
        let mut node = Watched::object(self.client.api::<Node>(None), name);
        loop {
            let wakeup = wait.next([&mut node]).await?;
            if wakeup != Wakeup::Tick && self.report(name, node.get()?)? {
                return Ok(());
            }
            self.print_waits();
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
    fn print_waits(&self) {
        for (id, (line, since)) in self.waits.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if since.elapsed() >= NOTABLE_WAIT && self.is_new(id, line) {
                eprintln!("{line}");
            }
        }
    }

    /// Remembers a line about a subject, and returns whether it differs from the previous one.
    fn is_new(&self, subject: &str, line: &str) -> bool {
        let mut printed = self.printed.lock().unwrap_or_else(PoisonError::into_inner);
        printed.insert(subject.to_owned(), line.to_owned()).is_none_or(|previous| previous != line)
    }
}
