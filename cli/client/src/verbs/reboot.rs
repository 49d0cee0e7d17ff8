//! `copepod reboot`. The leader carries out a reboot; this shows its plan, starts it and reports its progress.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use copepod_api::{
    Timestamp,
    hazards::{Hazard, HazardKind},
    reboots::{PATH, RebootCommand, RebootOutcome, RebootPhase, RebootPlan, RebootRequest, RollingReboot},
};
use k8s_openapi::api::core::v1::Node;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, FailureCause},
    flags,
    follow::Wait,
    output::{plain, text},
    verbs::drain::AcceptedLosses,
};

/// How long a server may take to respond. A machine that goes down may not close its connections.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);

/// How long a command is repeated after a failure that may pass, such as a change of leader.
const RETRY_TIME: Duration = Duration::from_secs(10);

/// A shorter timeout would end before the pods of a returned machine can be available.
const TIMEOUT_SECONDS_MIN: u32 = 30;

#[derive(Args)]
#[command(after_help = "Examples:
  copepod reboot --all --dry-run
  copepod reboot n1 n2
  copepod reboot --cancel")]
pub struct RebootArgs {
    /// Nodes to reboot, in order
    #[arg(required_unless_present_any = ["all", "cancel"], conflicts_with_all = ["all", "cancel"])]
    nodes: Vec<String>,
    /// Reboot all nodes. The leader's machine is rebooted last
    #[arg(long)]
    all: bool,
    /// Cancel the reboot in progress, or clear the alert for a reboot that has stopped
    #[arg(long, conflicts_with_all = ["all", "dry_run"])]
    cancel: bool,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Accept the downtime of the machines, and any that the plan shows for workloads
    #[arg(long, short)]
    yes: bool,
    /// Time to wait for each machine to come back online, and then for its workloads to become available
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = timeout_seconds)]
    timeout: u32,
    #[command(flatten)]
    losses: AcceptedLosses,
}

pub async fn run(client: &Client, args: RebootArgs) -> CliResult {
    if args.cancel {
        return cancel(client).await;
    }

    let request = args.request();
    let latest: Option<RollingReboot> = send(client, None).await?;
    if let Some(running) = latest.filter(|latest| latest.outcome.is_none() && !args.dry_run)
        && wanted_nodes(client, &request).await?.is_subset(&running.request.nodes.iter().cloned().collect())
    {
        eprintln!("following the reboot of {}, which is already in progress", running.request.nodes.join(", "));
        return follow(client, running).await;
    }

    let plan: RebootPlan = call(client, RebootCommand::Plan(request)).await?;
    print_plan(client, &plan).await;
    if args.dry_run {
        plan.request.nodes.iter().for_each(|name| println!("node/{name} rebooted (dry run)"));
        return Ok(());
    }

    if args.yes {
        client.consent().imply(&[HazardKind::Downtime]);
    }
    let nodes = plan.request.nodes.iter().map(|name| format!("node/{name}"));
    let machines = nodes.map(|node| Hazard::new(HazardKind::Downtime, &node, format!("reboot {node}")));
    client.obtain_consent(machines.chain(plan.hazards).collect()).await?;

    let started = call(client, RebootCommand::Start(plan.request)).await?;
    eprintln!("the reboot continues if you interrupt this command; `copepod reboot --cancel` ends it");
    follow(client, started).await
}

impl RebootArgs {
    fn request(&self) -> RebootRequest {
        let names = self.nodes.iter().map(|name| name.trim_start_matches("node/").trim_start_matches("nodes/"));
        RebootRequest {
            id: Timestamp::now().to_string(),
            nodes: if self.all { Vec::new() } else { names.map(str::to_owned).collect() },
            force: self.losses.force,
            delete_empty_dir_data: self.losses.delete_emptydir_data,
            timeout_seconds: self.timeout,
            ..RebootRequest::default()
        }
    }
}

fn timeout_seconds(text: &str) -> Result<u32, String> {
    let seconds = flags::seconds(text)?;
    if seconds < TIMEOUT_SECONDS_MIN {
        return Err(format!("it must be at least {TIMEOUT_SECONDS_MIN}s"));
    }
    Ok(seconds)
}

/// The names of the nodes that a request stands for.
async fn wanted_nodes(client: &Client, request: &RebootRequest) -> CliResult<BTreeSet<String>> {
    if !request.nodes.is_empty() {
        return Ok(request.nodes.iter().cloned().collect());
    }

    let nodes = client.api::<Node>(None).all().await?;
    Ok(nodes.iter().map(|node| text(&node["metadata"]["name"]).to_owned()).collect())
}

async fn print_plan(client: &Client, plan: &RebootPlan) {
    client.cluster().await.print_plan_heading();
    for name in &plan.request.nodes {
        eprintln!("reboot node/{name}");
        for effect in plan.effects.get(name).into_iter().flatten() {
            eprintln!("  {}", plain(effect));
        }
    }

    for warning in &plan.warnings {
        eprintln!("warning: {}", plain(warning));
    }
}

async fn cancel(client: &Client) -> CliResult {
    let cancelled: Option<RollingReboot> = call(client, RebootCommand::Cancel).await?;
    let Some(cancelled) = cancelled else {
        println!("no reboot is in progress");
        return Ok(());
    };

    if matches!(cancelled.phase, RebootPhase::Rebooting { .. }) {
        println!("reboot cancelled; node/{} is already rebooting, and no other node follows", cancelled.node());
        return Ok(());
    }
    await_end(client, cancelled).await?;
    println!("reboot cancelled");
    Ok(())
}

/// Reports the progress of a reboot, and fails unless it completes.
async fn follow(client: &Client, started: RollingReboot) -> CliResult {
    let ended = await_end(client, started).await?;
    if let Some((message, hint)) = ended.failure() {
        return Err(CliError::new(plain(&message)).hint(hint));
    }
    if ended.outcome == Some(RebootOutcome::Cancelled) {
        return Err(CliError::new(format!("the reboot was cancelled at node/{}", ended.node())));
    }
    Ok(())
}

async fn await_end(client: &Client, mut reboot: RollingReboot) -> CliResult<RollingReboot> {
    // The API may be down for as long as the machine.
    let mut wait = Wait::retrying(client, Duration::from_secs(reboot.request.timeout_seconds.into()));
    let mut shown = String::new();

    while reboot.is_active() && !reboot.has_stopped() {
        let line = format!("node/{}: {}", reboot.node(), plain(&reboot.message));
        if line != shown && reboot.outcome.is_none() {
            eprintln!("{line}");
            shown = line;
        }

        let latest = wait.poll_slowly(async |server| send(server, None).await).await;
        let latest: Option<RollingReboot> = latest.map_err(|error| {
            error.hint(format!("the reboot continues without this command; check the machine {}", reboot.node()))
        })?;
        let Some(latest) = latest.filter(|latest| latest.request.id == reboot.request.id) else {
            return Err(CliError::new("the reboot has ended, and another one has replaced its result"));
        };

        for name in latest.request.nodes.iter().take(latest.finished).skip(reboot.finished) {
            println!("node/{name} rebooted");
        }
        reboot = latest;
    }
    Ok(reboot)
}

/// Sends a command, and repeats it after a failure that may pass.
async fn call<T: DeserializeOwned>(client: &Client, command: RebootCommand) -> CliResult<T> {
    Wait::retrying(client, RETRY_TIME).request(async |server| send(server, Some(&command)).await).await
}

/// Sends a command, or reads the latest reboot.
async fn send<T: DeserializeOwned>(client: &Client, command: Option<&RebootCommand>) -> CliResult<T> {
    let response = match command {
        Some(command) => timeout(RESPONSE_TIMEOUT, client.post(PATH, &json!(command))).await,
        None => timeout(RESPONSE_TIMEOUT, client.get(PATH)).await,
    };

    match response.map_err(|_| CliError::new("the server does not respond").caused_by(FailureCause::Unavailable))?? {
        Err(status) if status.code() == 409 => Err(CliError::new(plain(status.message())).hint("nothing was changed")),
        answer => serde_json::from_value(answer?).context("the server's response"),
    }
}
