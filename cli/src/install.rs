//! `copepod install` and `copepod uninstall`: runs Copepod as systemd services of this machine.
//!
//! Services get their flags from environment files below `/etc/copepod`, beside the configuration files that all
//! commands read (`settings`). Each file is entered in the list `installed` before it is written, so `uninstall` removes
//! exactly those. A package brings units and program itself; then only settings are written.

mod addresses;
mod installed_files;
mod recovery;
mod uninstall;
mod units;

use std::{
    path::Path,
    time::{Duration, Instant},
};

use clap::{ArgMatches, Args, Subcommand};
use copepod_client::{
    connection::{Client, is_ready, join_token},
    error::{CliError, CliResult},
    machines::remote_install::SshArgs,
    os::paths::{AGENT_DIR, ETC, RUN_DIR, SERVER_DIR},
    verbs::admin::letsencrypt::{self, LetsEncryptOffer, OfferedCluster},
};
use copepod_node_agent::NetworkVerdict;
use installed_files::InstalledFiles;
use units::Unit;

use crate::{
    agent::AgentRecord,
    check::{self, GivenSettings, InstallOrigin},
    settings::{AgentRunArgs, BothRunArgs, DaemonRole, EnvironmentFile, ServerRunArgs, innermost},
};

pub use recovery::RecoveryInstall;
pub use uninstall::uninstall;

/// How long to wait for a service to become ready. After that, the service itself goes on trying.
const READY_MAX: Duration = Duration::from_secs(60);
/// How long to wait for a connected agent's first check of its network.
const NETWORK_VERDICT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Subcommand)]
pub enum Install {
    /// Install a control plane server
    ///
    /// Accepts the same flags as `copepod server`.
    #[command(after_help = "Examples:
  copepod install server
  copepod install server --join s1.example.org:6443 --token TOKEN")]
    Server(Box<ServerRunArgs>),
    /// Install a node agent
    ///
    /// Accepts the same flags as `copepod agent`.
    #[command(after_help = "Examples:\n  copepod install agent --server s1.example.org:6443 --token TOKEN")]
    Agent(Box<AgentRunArgs>),
    /// Install a server and an agent on the same machine
    #[command(after_help = "Examples:\n  copepod install both\n  copepod install both --tls-san api.example.org")]
    Both(Box<BothRunArgs>),
}

#[derive(Args)]
pub struct InstallArgs {
    #[command(subcommand)]
    pub role: Install,
    // With --ssh, `RemoteInstall` reads the command line instead.
    #[command(flatten)]
    remote: SshArgs,
    #[command(flatten)]
    offer: LetsEncryptOffer,
    /// Skip the preflight checks (see `copepod check`)
    #[arg(long, global = true)]
    skip_checks: bool,
}

/// `matches` is the whole command line, which shows what was set explicitly.
pub async fn install(args: InstallArgs, matches: &ArgMatches) -> CliResult {
    if args.remote.ssh.is_some() {
        return Err(CliError::new("with --ssh, the command must begin with `copepod install`, and be UTF-8"));
    }
    let wanted = args.role;
    check_root()?;
    if !units::has_systemd() {
        return Err(CliError::new("this machine does not run systemd; nothing was installed")
            .hint(format!("start Copepod manually or with your own process supervisor:{}", by_hand(&wanted))));
    }
    let fits = match &wanted {
        Install::Server(server) => server.check(),
        Install::Agent(agent) => agent.check(),
        Install::Both(both) => both.server.check().and_then(|()| both.node.check()),
    };
    fits.map_err(CliError::new)?;
    let matches = innermost(matches);
    let mut given = match wanted {
        Install::Server(_) => GivenSettings::of_server(matches),
        Install::Agent(_) => GivenSettings::of_agent(matches),
        Install::Both(_) => GivenSettings::of_both(matches),
    };

    let reached = addresses::reached_by_ssh()?;
    addresses::complete(&mut given, reached.as_ref()).await?;

    if !args.skip_checks {
        let origin = if reached.is_some() { InstallOrigin::Ssh } else { InstallOrigin::ThisMachine };
        check::before_install(&given, origin).await?;
    }

    let acme = args.offer.decide(offered_cluster(&given)?).await?;
    start_services(given).await?;

    let Some(setting) = acme else { return Ok(()) };
    let client = Client::of(&EnvironmentFile::data_dir_of_server().join("admin.kubeconfig"))?;
    let stored = letsencrypt::turn_on(&client, &setting).await;
    stored.map_err(|error| error.hint("the cluster is running; fix the cause, and run `copepod letsencrypt on EMAIL`"))
}

fn offered_cluster(given: &GivenSettings) -> CliResult<OfferedCluster> {
    let Some(server) = &given.server else { return Ok(OfferedCluster::Joined) };
    let settings = EnvironmentFile::of(DaemonRole::Server, server)?;
    let data_dir = Path::new(settings.get("COPEPOD_DATA_DIR").unwrap_or(SERVER_DIR));

    Ok(if settings.get("COPEPOD_JOIN").is_some() {
        OfferedCluster::Joined
    } else if settings.get("COPEPOD_ACME_DIRECTORY").is_some() {
        OfferedCluster::WithAcmeFlags
    } else if data_dir.join("server.json").exists() {
        OfferedCluster::Existing
    } else {
        OfferedCluster::New
    })
}

fn check_root() -> CliResult {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::new("installing systemd services requires root").hint(crate::os::privileges::sudo_hint()));
    }
    Ok(())
}

/// Installs and starts the services that have settings. An agent beside a server connects to that server.
async fn start_services(given: GivenSettings) -> CliResult {
    let mut server = None;
    if let Some(settings) = &given.server {
        server = Some(start_server(settings, InstalledFiles::read()?).await?);
    }
    let Some(mut settings) = given.agent else { return Ok(()) };
    if let Some(client) = server {
        settings.push(("COPEPOD_SERVER".to_owned(), client.address().to_owned()));

        // A retired machine still has the identity of its deleted Node, which needs a token to return.
        let is_joining = given.server.iter().flatten().any(|(name, _)| name == "COPEPOD_JOIN");
        if is_joining || !copepod_node_agent::has_joined(Path::new(&agent_data_dir()?)) {
            let token = join_token::for_now(&client, copepod_identity::JoiningRole::Node).await?;
            settings.push(("COPEPOD_TOKEN".to_owned(), token));
        }
    }
    start_agent(&settings, InstalledFiles::read()?).await
}

fn agent_data_dir() -> CliResult<String> {
    Ok(EnvironmentFile::of(DaemonRole::Agent, &[])?.get("COPEPOD_DATA_DIR").unwrap_or(AGENT_DIR).to_owned())
}

fn by_hand(wanted: &Install) -> &'static str {
    match wanted {
        Install::Server(_) => "\n  copepod server",
        Install::Agent(_) => "\n  copepod agent --server HOST:6443 --token TOKEN",
        Install::Both(_) => {
            "\n  copepod server\n  copepod agent --server 127.0.0.1:6443 --token $(copepod token create)"
        }
    }
}

async fn start_server(given: &[(String, String)], mut made: InstalledFiles) -> CliResult<Client> {
    let settings = EnvironmentFile::of(DaemonRole::Server, given)?;
    let data_dir = Path::new(settings.get("COPEPOD_DATA_DIR").unwrap_or(SERVER_DIR));
    let is_new = !data_dir.join("server.json").exists();
    if is_new && settings.get("COPEPOD_JOIN").is_some() && settings.get("COPEPOD_TOKEN").is_none() {
        return Err(CliError::new("--join requires --token")
            .hint("create one on an existing server with `copepod token create --role server`"));
    }
    write_settings(&settings, &mut made)?;
    let unit = Unit::SERVER;
    unit.install(&mut made)?;
    let kubeconfig = data_dir.join("admin.kubeconfig");
    unit.start()?;
    // A joining server may accept the first request before it learns that its first kubeconfig is revoked.
    until_ready(unit, async || is_ready(&kubeconfig).await && is_ready(&kubeconfig).await).await?;
    let client = Client::of(&kubeconfig)?;
    println!("the server is running and starts at boot; the API is at https://{}", client.address());
    name_cluster(&client, given).await;
    println!("  copepod get nodes                         # as root, on this machine");
    println!("  copepod token create --role server        # for each server to add");
    println!("  copepod token create                      # for each node to add");
    Ok(client)
}

/// Applies `--cluster-name` at once, because the server itself does so only when it leads, and prints the cluster's name.
async fn name_cluster(client: &Client, given: &[(String, String)]) {
    if let Some((_, name)) = given.iter().find(|(variable, _)| variable == "COPEPOD_CLUSTER_NAME")
        && let Err(error) = client.rename_cluster(name).await
    {
        eprintln!("warning: the cluster gets the name {name} only when this server leads: {}", error.message);
    }

    if let Some(name) = client.cluster().await.name {
        println!("the cluster's name is {name}");
    }
}

async fn start_agent(given: &[(String, String)], mut made: InstalledFiles) -> CliResult {
    let settings = EnvironmentFile::of(DaemonRole::Agent, given)?;
    write_settings(&settings, &mut made)?;
    let place = |name: &str, usual: &str| settings.get(name).unwrap_or(usual).to_owned();
    let data_dir = place("COPEPOD_DATA_DIR", AGENT_DIR);
    let run_dir = place("COPEPOD_RUN_DIR", RUN_DIR);
    let is_new = !copepod_node_agent::has_joined(Path::new(&data_dir));
    if is_new && (settings.get("COPEPOD_SERVER").is_none() || settings.get("COPEPOD_TOKEN").is_none()) {
        return Err(CliError::new("this machine has not joined a cluster yet: --server and --token are required")
            .hint("run `copepod token create` on a server; it prints the token and the join command"));
    }
    Unit::PODS.install(&mut made)?;
    Unit::AGENT.install(&mut made)?;
    let before = AgentRecord::read(Path::new(&run_dir)).ok().flatten().map(|record| record.process);
    Unit::AGENT.start()?;
    let is_led = async || {
        let record = AgentRecord::read(Path::new(&run_dir)).ok().flatten();
        record.is_some_and(|record| record.is_led && record.process.is_alive() && Some(record.process) != before)
    };
    until_ready(Unit::AGENT, is_led).await?;
    // The agent has exchanged the token for its certificate and does not need it again.
    settings.without("COPEPOD_TOKEN").write()?;
    println!("the agent is running and starts at boot");
    println!("  copepod agent status                      # show its connection to the cluster");
    println!("with several nodes, open UDP 8471 to 8473 between them for pod traffic (8473 is WireGuard)");

    if let NetworkVerdict::Unavailable(why) = network_verdict(Path::new(&run_dir)).await {
        eprintln!("warning: this node receives no pods until its network is fixed: {why}");
    }
    Ok(())
}

/// Waits until the running agent has checked whether pods have a network.
async fn network_verdict(run_dir: &Path) -> NetworkVerdict {
    let deadline = Instant::now() + NETWORK_VERDICT_TIMEOUT;
    loop {
        let verdict = AgentRecord::read(run_dir).ok().flatten().map(|record| record.network).unwrap_or_default();
        if verdict != NetworkVerdict::Pending || Instant::now() >= deadline {
            return verdict;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn write_settings(settings: &EnvironmentFile, made: &mut InstalledFiles) -> CliResult {
    if !Path::new(settings.path()).exists() {
        made.claim(settings.path())?;
    }
    settings.write()
}

async fn until_ready(unit: Unit, mut is_ready: impl AsyncFnMut() -> bool) -> CliResult {
    let deadline = Instant::now() + READY_MAX;
    while !is_ready().await {
        let has_ended = unit.has_ended();
        if !has_ended && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let what = match has_ended {
            true => "exited".to_owned(),
            false => format!("is not ready after {} s", READY_MAX.as_secs()),
        };
        return Err(CliError::new(format!("{} {what} and keeps retrying:\n{}", unit.name, unit.last_words(has_ended)))
            .hint(format!(
                "full log: journalctl -u {0}; configuration: {ETC}; to remove it: copepod uninstall",
                unit.name
            )));
    }
    Ok(())
}
