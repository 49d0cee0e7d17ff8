//! `copepod check`: examines this machine for the roles that it has, or is about to get.

use std::path::Path;

use clap::{ArgMatches, Args, Subcommand};
use copepod_checks::{CheckOutcome, MachineCheck, MachineRoles};
use copepod_client::{
    error::{CliError, CliResult},
    os::stop_on_signal,
};
use copepod_node_agent::firewall::{FirewallPort, HostFirewall};

use crate::settings::{
    AgentRunArgs, BothRunArgs, DaemonRole, EnvironmentFile, ServerRunArgs, explicit_settings, innermost,
};

#[derive(Args)]
#[command(after_help = "Examples:
  copepod check
  copepod check both --cluster-cidr 10.42.0.0/16
  copepod check agent --server s1.example.org:6443 --token TOKEN")]
pub struct CheckArgs {
    #[command(subcommand)]
    role: Option<CheckedRole>,
    /// Only print the command that opens these ports in this machine's firewall, if it has one. For `install --ssh`.
    #[arg(long, hide = true, value_delimiter = ',', value_name = "PORTS")]
    command_to_open: Vec<FirewallPort>,
}

impl CheckArgs {
    pub fn is_for_agent(&self) -> bool {
        matches!(self.role, Some(CheckedRole::Agent(_)))
    }
}

#[derive(Subcommand)]
enum CheckedRole {
    /// Check that this machine can run a server
    ///
    /// Accepts the same flags as `copepod server`.
    #[command(after_help = "Examples:\n  copepod check server --join s1.example.org:6443")]
    Server(Box<ServerRunArgs>),
    /// Check that this machine can run an agent
    ///
    /// Accepts the same flags as `copepod agent`.
    #[command(after_help = "Examples:\n  copepod check agent --server s1.example.org:6443")]
    Agent(Box<AgentRunArgs>),
    /// Check that this machine can run a server and an agent
    #[command(after_help = "Examples:\n  copepod check both")]
    Both(Box<BothRunArgs>),
}

/// The settings that flags give to each daemon that a command is about.
#[derive(Default)]
pub struct GivenSettings {
    pub server: Option<Vec<(String, String)>>,
    pub agent: Option<Vec<(String, String)>>,
}

impl GivenSettings {
    pub fn of_server(matches: &ArgMatches) -> GivenSettings {
        GivenSettings { server: Some(explicit_settings::<ServerRunArgs>(matches)), agent: None }
    }

    pub fn of_agent(matches: &ArgMatches) -> GivenSettings {
        GivenSettings { server: None, agent: Some(explicit_settings::<AgentRunArgs>(matches)) }
    }

    pub fn of_both(matches: &ArgMatches) -> GivenSettings {
        GivenSettings { agent: Some(BothRunArgs::of_agent(matches)), ..GivenSettings::of_server(matches) }
    }

    /// The daemons that are installed. A machine that has none may get both.
    pub fn installed() -> CliResult<GivenSettings> {
        let is_installed = |role| EnvironmentFile::beside(role).map(|file| Path::new(file.path()).exists());
        let has_server = is_installed(DaemonRole::Server)?;
        let has_agent = is_installed(DaemonRole::Agent)?;
        Ok(GivenSettings {
            server: (has_server || !has_agent).then(Vec::new),
            agent: (has_agent || !has_server).then(Vec::new),
        })
    }

    /// The roles as the services would have them: with their environment files and the configuration files.
    pub fn roles(&self) -> CliResult<MachineRoles> {
        let mut roles = MachineRoles::default();
        if let Some(given) = &self.server {
            let server: ServerRunArgs = EnvironmentFile::of(DaemonRole::Server, given)?.parse()?;
            roles = server.machine_roles().map_err(CliError::new)?;
        }
        if let Some(given) = &self.agent {
            let agent: AgentRunArgs = EnvironmentFile::of(DaemonRole::Agent, given)?.parse()?;
            agent.check().map_err(CliError::new)?;
            let of_agent = agent.machine_roles();
            // A server that is about to create or join a cluster knows more than the agent beside it.
            roles.cidrs = roles.cidrs.or(of_agent.cidrs);
            roles.servers = roles.servers.or(of_agent.servers);
            roles.node = of_agent.node;
        }
        Ok(roles)
    }
}

/// `matches` is the whole command line, which shows what was set explicitly.
pub async fn run(args: CheckArgs, matches: &ArgMatches) -> CliResult {
    if !nix::unistd::geteuid().is_root() {
        return Err(
            CliError::new("the checks start a container, which requires root").hint(crate::os::privileges::sudo_hint())
        );
    }
    if !args.command_to_open.is_empty() {
        if let Some(firewall) = HostFirewall::of_this_machine() {
            println!("{}", firewall.command_to_open(&args.command_to_open));
        }
        return Ok(());
    }

    let matches = innermost(matches);
    let given = match args.role {
        None => GivenSettings::installed()?,
        Some(CheckedRole::Server(_)) => GivenSettings::of_server(matches),
        Some(CheckedRole::Agent(_)) => GivenSettings::of_agent(matches),
        Some(CheckedRole::Both(_)) => GivenSettings::of_both(matches),
    };
    let checks = examine(&given.roles()?).await?;
    checks.iter().for_each(|check| println!("{check}"));
    match checks.iter().filter(|check| check.outcome > CheckOutcome::Warning).count() {
        0 => Ok(()),
        1 => Err(CliError::new("1 check failed")),
        n_failed => Err(CliError::new(format!("{n_failed} checks failed"))),
    }
}

/// Where `copepod install` was started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InstallOrigin {
    /// It may run unattended, before the server to join has booted.
    ThisMachine,
    /// The client has reached that server, and tries this machine's ports afterwards.
    Ssh,
}

/// Runs the checks, and prints only what is wrong.
pub async fn before_install(given: &GivenSettings, origin: InstallOrigin) -> CliResult {
    let mut roles = given.roles()?;
    if given.server.is_some() && given.agent.is_some() {
        // The agent's server is the one that is about to start.
        roles.servers = GivenSettings { server: given.server.clone(), agent: None }.roles()?.servers;
    }
    let checks = examine(&roles).await?;
    let least_shown = if origin == InstallOrigin::Ssh { CheckOutcome::Warning } else { CheckOutcome::Note };
    checks.iter().filter(|check| check.outcome >= least_shown).for_each(|check| eprintln!("{check}"));

    let has_failed = checks.iter().any(|check| check.outcome == CheckOutcome::Failed);
    let is_unreachable = checks.iter().any(|check| check.outcome == CheckOutcome::Unreachable);
    if has_failed || (is_unreachable && origin == InstallOrigin::Ssh) {
        return Err(CliError::new("this machine failed its checks; nothing was installed")
            .hint("apply the fixes above and run it again, or pass --skip-checks"));
    }
    if is_unreachable {
        eprintln!("installing anyway: the services keep trying to reach the server");
    }
    Ok(())
}

pub async fn examine(roles: &MachineRoles) -> CliResult<Vec<MachineCheck>> {
    uninterrupted(copepod_checks::examine(roles)).await
}

/// Holds Ctrl-C back until the checks have removed their trial container.
pub async fn uninterrupted<T>(checks: impl Future<Output = T>) -> CliResult<T> {
    let stop = stop_on_signal();
    let checks = checks.await;
    if stop.is_cancelled() {
        return Err(CliError::new("interrupted"));
    }
    // A handler cannot be removed, so it has to end the process from now on.
    copepod_base::task::isolated("interruption", async move {
        stop.cancelled().await;
        std::process::exit(130);
    });
    Ok(checks)
}
