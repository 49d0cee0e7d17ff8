//! `copepod uninstall --ssh`: takes a machine out of its cluster, and then removes Copepod from it.
//!
//! The command stores no progress. It reads the machine's identity (`identity.rs`), observes the cluster (`observe.rs`),
//! and takes the step that follows from that (`steps.rs`), so a repeated run continues an interrupted one. The machine's
//! files are deleted last, because they identify its node and its server.

mod addresses;
mod data;
mod identity;
mod observe;
mod route;
mod steps;
mod warnings;

use std::time::Duration;

use clap::Args;
use copepod_api::{
    hazards::{Hazard, HazardId, HazardKind},
    json::{list_at, text_at},
    shell_word,
};
use k8s_openapi::api::core::v1::Node;
use kube_core::params::{DeleteParams, Preconditions};
use serde_json::{Value, json};

use self::{
    identity::RetiringMachine,
    observe::{RETIRING_TAINT, RetirementObservation, observe},
    route::RemainingRoute,
    steps::RetirementStep,
};
use crate::{
    connection::{Client, Global, connect},
    consent::ConsentMode,
    error::{CliError, CliResult, FailureCause},
    flags::duration,
    follow::Wait,
    machines::remote_install::{command_line::destination, shell::RootShell},
    output::plain,
    verbs::{
        admin::servers::members,
        drain::{AcceptedLosses, evacuation::NodeEvacuation},
    },
    volumes::volume_operations::interruption::{INTERRUPTED_STATUS, Interruption},
};

/// How long the cluster may take to show the effect of a step, or to answer again after a change of leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the command waits for the next copy to arrive, for DNS records to expire, or for the pods of DaemonSets to exit.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(600);

const UNREACHABLE_ADVICE: &str = "if the machine is gone for good, run whichever of these apply: `copepod volume promote \
    --node NAME`, `copepod delete node NAME` and `copepod server remove NAME`";

#[derive(Args)]
pub struct Uninstall {
    /// Keep cluster state, images, volumes and configuration for a reinstall. A server that was removed from its
    /// cluster must be reinstalled with --join
    #[arg(long)]
    pub keep_data: bool,
    /// Accept the deletion of the machine's data, and with --ssh any downtime that the plan shows
    #[arg(long, short)]
    pub yes: bool,
    /// Time to wait for containers to exit before killing them
    #[arg(long, default_value = "30s", value_name = "TIME", value_parser = duration)]
    pub grace: Duration,
    /// Uninstall a remote machine over SSH. First moves its pods and volumes, and removes its node and server from the
    /// current context's cluster
    #[arg(long, value_name = "USER@HOST", value_parser = destination)]
    pub ssh: Option<String>,
    /// Option for ssh, such as Port=2222 or IdentityFile=key.pem; can be repeated
    #[arg(long = "ssh-option", value_name = "KEY=VALUE", requires = "ssh")]
    ssh_options: Vec<String>,
    /// With --ssh, print the plan without changing anything
    #[arg(long, requires = "ssh")]
    dry_run: bool,
    /// With --ssh, also delete pods that have no controller to recreate them
    #[arg(long, requires = "ssh")]
    force: bool,
    /// With --ssh, also delete pods that use disk-backed emptyDir volumes. The data in those volumes is lost
    #[arg(long, requires = "ssh")]
    delete_emptydir_data: bool,
}

pub async fn run(args: Uninstall, global: &Global) -> CliResult {
    let Some(destination) = &args.ssh else {
        return Err(CliError::new("this `copepod uninstall` needs Linux: pass --ssh USER@HOST to retire a machine"));
    };

    let client = connect(global).await?;
    let shell = RootShell::open(destination, &args.ssh_options).await;
    let mut shell = shell.map_err(|error| with_advice(error, UNREACHABLE_ADVICE))?;
    let Some(mut machine) = RetiringMachine::identify(&mut shell, &client, &args.ssh_options).await? else {
        println!("{destination} is neither a node nor a server, so nothing was changed");
        eprintln!("if the cluster still lists it, run `copepod delete node NAME` or `copepod server remove NAME`");
        return Ok(());
    };

    let observed = observe(&client, &machine).await;
    if observed.as_ref().is_err_and(|error| !error.is_forbidden())
        && machine.is_uninstalled_last_server(&mut shell).await?
    {
        let kept = machine.describe_kept_data(destination, true);
        if !args.keep_data {
            let message = format!("{destination} is already retired, and its data was not deleted");
            return Err(CliError::new(message).hint(format!("{kept}; otherwise wipe its disk")));
        }
        println!("{destination} is already retired; {}", plain(&kept));
        return Ok(());
    }

    let mut observed = observed.map_err(|error| {
        with_advice(error, "this needs an administrator's context; if the cluster is gone, uninstall on the machine")
    })?;
    let backups = machine.inspect_disk(&mut shell, &client, observed.node.is_some()).await?;
    observed.state.data.unique.extend(machine.unique_files.iter().cloned());

    let plan = steps::remaining(&observed.state, args.keep_data)?;
    if machine.program.is_none() {
        if observed.node.is_some() || observed.state.server.is_some() {
            return Err(CliError::new(format!("{destination} has no copepod binary in /usr/bin or /usr/local/bin"))
                .hint("install the binary there, and run this again"));
        }
        println!("{destination} is already retired; {}", plain(&machine.describe_kept_data(destination, false)));
        return Ok(());
    }

    let route = RemainingRoute::find(&client, &machine, &observed.state).await?;
    let mut retirement = Retirement { args: &args, global, shell, machine, route, evacuation: None, draining: None };
    retirement.print_plan(&plan, &observed, &backups).await?;
    retirement.obtain_consent(destination).await?;
    if args.dry_run {
        println!("{destination} is retired (dry run)");
        return Ok(());
    }

    let interruption = Interruption::catch();
    let outcome = tokio::select! {
        // The drain watches the same token, but its advice does not cover the remaining steps.
        biased;
        () = interruption.token().cancelled() => None,
        outcome = retirement.carry_out(observed.node.is_some()) => Some(outcome),
    };
    let Some(outcome) = outcome else {
        eprintln!("interrupted; run the same command again to finish retiring {destination}");
        if let Some(node) = &retirement.draining {
            eprintln!("the drain continues; to end it and keep the machine, run `copepod uncordon {node}`");
        }
        std::process::exit(INTERRUPTED_STATUS)
    };
    outcome.map_err(|error| with_advice(error, "run the same command again to continue"))
}

struct Retirement<'a> {
    args: &'a Uninstall,
    global: &'a Global,
    shell: RootShell,
    machine: RetiringMachine,
    route: RemainingRoute,
    /// The drain that the user was shown, until it has been carried out.
    evacuation: Option<NodeEvacuation>,
    /// The name of the node while the current step is its drain.
    draining: Option<String>,
}

impl Retirement<'_> {
    async fn print_plan(
        &mut self,
        plan: &[RetirementStep],
        observed: &RetirementObservation,
        backups: &[String],
    ) -> CliResult {
        let client = &self.route.client;
        if let Some(node) = observed.node.as_ref().filter(|_| plan.contains(&RetirementStep::Drain)) {
            let losses =
                AcceptedLosses { force: self.args.force, delete_emptydir_data: self.args.delete_emptydir_data };
            self.evacuation = Some(NodeEvacuation::plan(client, node, &losses).await?);
        }

        client.cluster().await.print_plan_heading();
        for (index, step) in plan.iter().enumerate() {
            eprintln!("{}. {}", index + 1, plain(&step.describe(&observed.state, self.args.keep_data)));
            if let (RetirementStep::Drain, Some(evacuation)) = (step, &self.evacuation) {
                evacuation.lines().iter().for_each(|line| eprintln!("     {line}"));
            }
        }

        for warning in warnings::collect(client, &self.machine, observed, backups, self.args.keep_data).await? {
            eprintln!("warning: {}", plain(&warning));
        }
        Ok(())
    }

    async fn obtain_consent(&self, destination: &str) -> CliResult {
        let (client, consent) = (&self.route.client, &self.global.consent);
        if self.args.dry_run {
            consent.set_mode(ConsentMode::DryRun);
        }
        if self.args.yes || self.args.dry_run {
            consent.imply(&[HazardKind::DeletesData, HazardKind::Downtime]);
        }

        let node = self.machine.node.as_ref().map(|node| node.name.as_str());
        let name = node.or(self.machine.server.as_ref().map(|server| server.name.as_str())).unwrap_or(destination);
        let (kind, effect) = if self.args.keep_data {
            // The flag asks for the data to stay on the machine.
            consent.imply(&[HazardKind::StrandsData]);
            (HazardKind::Downtime, format!("retire {destination}"))
        } else {
            // The node's kept copies are among the data that the next hazard deletes.
            consent.specify(HazardId::new(HazardKind::StrandsData, format!("node/{name}")));
            (HazardKind::DeletesData, format!("retire {destination}, and delete its data"))
        };

        let mut hazards = vec![Hazard::new(kind, format!("node/{name}"), effect)];
        if let Some(evacuation) = &self.evacuation {
            hazards.extend(evacuation.hazards(client).await?);
        }
        client.obtain_consent(hazards).await
    }

    async fn carry_out(&mut self, mut has_node: bool) -> CliResult {
        let mut previous = None;
        loop {
            let (step, observed) = self.step_after(previous.as_ref()).await?;
            // Without its Node, the machine seems to have no volumes. The next run looks for them on the disk.
            if has_node && observed.node.is_none() {
                return Err(CliError::new("the node was deleted or replaced before its volumes were known to be safe"));
            }

            self.take(&step, &observed).await?;
            self.draining = None;
            has_node &= step != RetirementStep::DeleteNode;
            if step == RetirementStep::Uninstall {
                return Ok(());
            }
            previous = Some(step);
        }
    }

    /// Waits until the state calls for another step. Errors and refusals count only if they last, because both occur
    /// briefly after a move or a change of leader.
    async fn step_after(
        &self,
        previous: Option<&RetirementStep>,
    ) -> CliResult<(RetirementStep, RetirementObservation)> {
        let timeout = match previous {
            Some(RetirementStep::AwaitCopies(_) | RetirementStep::StopDaemonPods) => PROGRESS_TIMEOUT,
            Some(RetirementStep::WithdrawAddress) => PROGRESS_TIMEOUT + SETTLE_TIMEOUT,
            _ => SETTLE_TIMEOUT,
        };
        let look = async |_: &Client| self.next_step().await.map_err(|it| it.caused_by(FailureCause::Unavailable));

        let mut wait = Wait::retrying(&self.route.client, SETTLE_TIMEOUT);
        loop {
            let (step, observed) = wait.poll_slowly(&look).await?;
            if Some(&step) != previous {
                return Ok((step, observed));
            }
            if wait.elapsed() > timeout {
                return Err(step.timeout(&observed.state));
            }
        }
    }

    async fn next_step(&self) -> CliResult<(RetirementStep, RetirementObservation)> {
        let observed = observe(&self.route.client, &self.machine).await?;
        let step = steps::remaining(&observed.state, self.args.keep_data)?.remove(0);
        Ok((step, observed))
    }

    async fn take(&mut self, step: &RetirementStep, observed: &RetirementObservation) -> CliResult {
        let client = self.route.client.clone();
        let node = observed.node.as_ref().unwrap_or(&Value::Null);

        match step {
            RetirementStep::Drain => match self.evacuation.take() {
                Some(evacuation) => {
                    self.draining = Some(text_at(node, "metadata.name").to_owned());
                    evacuation.carry_out(&client).await
                }
                None => Err(CliError::new("the node was uncordoned or has received a volume since it was drained")),
            },
            RetirementStep::AwaitCopies(copies) => {
                eprintln!("waiting until other nodes have {}", plain(&copies.join(", ")));
                Ok(())
            }
            RetirementStep::WithdrawAddress => {
                addresses::withdraw(&client, text_at(node, "metadata.name"), observed.state.withdrawal()).await
            }
            RetirementStep::StopDaemonPods => taint(&client, text_at(node, "metadata.name")).await,
            RetirementStep::DeleteNode => delete_node(&client, node).await,
            RetirementStep::RemoveServer(name) => {
                self.route.update_kubeconfig(self.global);
                members::remove(&client, name, "it shuts down").await
            }
            RetirementStep::Uninstall => {
                self.route.update_kubeconfig(self.global);
                self.uninstall(observed.state.is_last_machine()).await
            }
        }
    }

    /// Runs the machine's own `uninstall`. Its output is collected there, so it finishes even if the connection breaks.
    async fn uninstall(&mut self, is_last_machine: bool) -> CliResult {
        let program = shell_word(self.machine.program.as_deref().unwrap_or("copepod"));
        let data = if self.args.keep_data { "--keep-data" } else { "--yes" };
        let uninstall = format!("{program} uninstall {data} --grace {}s", self.args.grace.as_secs_f64().ceil());
        let command = format!("said=$({uninstall} 2>&1) || {{ printf '%s\\n' \"$said\" >&2; false; }}");

        let destination = self.shell.destination.clone();
        if self.shell.run(&command).await?.is_none() {
            return Err(CliError::new(format!("`copepod uninstall` failed on {destination}")));
        }

        println!("{destination} is retired, and Copepod is uninstalled from it");
        if self.args.keep_data {
            eprintln!("{}", plain(&self.machine.describe_kept_data(&destination, is_last_machine)));
        } else if self.machine.server.is_some() {
            eprintln!("wipe its disk before you give it away, because a server stores the key of the cluster's CA");
        }
        Ok(())
    }
}

/// Makes the pods of DaemonSets leave their Services and exit while the other nodes still have routes to them.
async fn taint(client: &Client, name: &str) -> CliResult {
    let nodes = client.api::<Node>(None);
    let mut wait = Wait::new(client, format!("node/{name}")).timeout(SETTLE_TIMEOUT);
    eprintln!("stopping the pods of DaemonSets on node/{name}");

    loop {
        let node = wait.poll(async |server| Ok(nodes.at(server).get(name).await??)).await?;
        let mut taints = list_at(&node, "spec.taints").to_vec();
        taints.retain(|taint| taint["key"] != RETIRING_TAINT);
        taints.push(json!({"key": RETIRING_TAINT, "effect": "NoExecute"}));

        let version = text_at(&node, "metadata.resourceVersion");
        let patch = json!({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}});
        match nodes.merge(name, &patch).await? {
            Ok(_) => return Ok(()),
            Err(status) if status.code() == 409 && !wait.is_late() => (),
            Err(status) => return Err(status.into()),
        }
    }
}

async fn delete_node(client: &Client, node: &Value) -> CliResult {
    let name = text_at(node, "metadata.name");
    let preconditions = Preconditions { uid: Some(text_at(node, "metadata.uid").to_owned()), resource_version: None };
    client.api::<Node>(None).delete(name, &DeleteParams::default().preconditions(preconditions)).await??;

    println!("node/{name} deleted");
    Ok(())
}

fn with_advice(error: CliError, advice: &str) -> CliError {
    let hint = error.hint.as_ref().map_or_else(|| advice.to_owned(), |hint| format!("{hint}; {advice}"));
    error.hint(hint)
}
