//! `copepod`: the server, the node agent, local clusters, and the operator's verbs, in one binary.

mod admin;
mod agent;
mod bench;
mod client;
mod completion;
mod config;
#[cfg(test)]
mod documented_commands;
mod error;
mod image;
mod install;
mod lab;
mod os;
mod pages;
mod server;
mod verbs;

use std::{io::IsTerminal, path::PathBuf, process::ExitCode};

use clap::{ArgMatches, Parser, Subcommand};
use mimalloc::MiMalloc;
use tokio_util::sync::CancellationToken;

use crate::{client::Client, error::CliResult};

/// Servers build JSON trees on one thread and drop them on another. With glibc's allocator a server needs 1.26 times as
/// long for each pod, with jemalloc 1.34 times.
#[global_allocator]
static HEAP: MiMalloc = MiMalloc;

#[derive(Parser)]
#[command(name = "copepod", version, about = "A container orchestrator in one binary; speaks the Kubernetes API")]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args)]
struct Global {
    /// Kubeconfig of the cluster to speak to [default: KUBECONFIG, the local cluster, this machine's server, ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig
    #[arg(long, global = true)]
    context: Option<String>,
    /// Namespace [default: that of the context, or "default"]
    #[arg(long, short, global = true)]
    namespace: Option<String>,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum Command {
    /// Brings up a cluster on this machine: every server and node in a network namespace of its own
    Up(lab::UpArgs),
    /// Takes the local cluster away; leaves nothing behind
    Down,
    /// Prints the path of the local cluster's kubeconfig
    Kubeconfig,
    /// Stops, cuts off and brings back servers and nodes of the local cluster
    #[command(subcommand)]
    Lab(lab::LabCommand),
    /// Runs a server of the control plane on this machine; its verbs list, remove and recover servers
    Server(server::ServerArgs),
    /// Saves the whole cluster, and the data of its volumes, while it runs
    Backup(admin::backup::Backup),
    /// Makes an empty directory that of the first server of a cluster that was backed up; brings volumes back
    Restore(admin::restore::Restore),
    /// Makes this machine a node; its verbs say how it stands, and end its pods
    Agent(agent::AgentArgs),
    /// Has systemd run a server, a node or both on this machine, from now on and whenever it starts
    #[command(subcommand)]
    Install(install::Install),
    /// Takes everything away that servers and nodes have made on this machine
    Uninstall(install::Uninstall),
    /// Checks and shows the settings of this machine's server and agent
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Builds, imports and lists images of this machine, and pushes images to the cluster
    Image(image::ImageArgs),
    /// Measures this machine and this build: clusters of its own are brought up and taken down
    Bench(bench::Bench),
    /// Keys that service account tokens are signed with
    #[command(subcommand)]
    Keys(admin::keys::KeysCommand),
    /// Tokens that machines join with
    #[command(subcommand)]
    Token(admin::token::TokenCommand),
    /// Prints what has a shell complete verbs, flags and names: source <(copepod completion bash)
    Completion(completion::Completion),
    #[command(hide = true)]
    Complete(completion::Complete),
    /// Writes the manual as pages for man(1)
    #[command(hide = true)]
    Pages(pages::Pages),
    /// Prints the manifests that Compose files stand for, or Ingresses as Gateway API
    Convert(verbs::convert::ConvertArgs),
    #[command(flatten)]
    Verb(verbs::OperatorCommand),
}

fn main() -> ExitCode {
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        os::name_service::use_built_in_sources();
    }
    let arguments: Vec<_> = std::env::args_os().collect();
    if arguments.get(1).is_some_and(|first| first == "shim") {
        // This has to happen before any thread starts, as the shim forks containers.
        return ExitCode::from(copepod_runtime::shim::main(&arguments[2..]) as u8);
    }
    if arguments.get(1).is_some_and(|first| first == "gateway") {
        // Rights are dropped before any thread starts, as each has its own.
        log_to_stderr();
        os::fd_limit::raise_limit();
        return ExitCode::from(copepod_gateway::main(&arguments[2..]) as u8);
    }
    let config::CommandLine { cli, matches } = match config::read(&arguments) {
        Ok(line) => line,
        Err(failure) => {
            eprintln!("{failure}");
            return ExitCode::FAILURE;
        }
    };
    if !matches!(cli.command, Command::Agent(_) | Command::Server(server::ServerArgs { verb: None, .. })) {
        os::sigpipe::install_handler();
    }
    let mut runtime = match &cli.command {
        Command::Server(server::ServerArgs { verb: None, .. }) => tokio::runtime::Builder::new_multi_thread(),
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(cli, &matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli, matches: &ArgMatches) -> CliResult {
    let Cli { global, command } = cli;
    match command {
        Command::Up(wanted) => lab::up(wanted).await,
        Command::Down => lab::down(),
        Command::Kubeconfig => lab::kubeconfig().await,
        Command::Lab(fault) => lab::fault(fault).await,
        Command::Server(server::ServerArgs { verb: Some(verb), .. }) => server::verb(verb, &global).await,
        Command::Server(server::ServerArgs { verb: None, run }) => {
            log_to_stderr();
            os::fd_limit::raise_limit();
            os::code_pages::release_periodically();
            server::run(run, stop_on_signal()).await
        }
        Command::Backup(backup) => admin::backup::run(backup, &global).await,
        Command::Restore(restore) => admin::restore::run(restore, &global).await,
        Command::Agent(agent::AgentArgs { verb: Some(verb), .. }) => agent::verb(verb).await,
        Command::Agent(agent::AgentArgs { verb: None, run }) => {
            log_to_stderr();
            os::code_pages::release_periodically();
            agent::run(run, stop_on_signal()).await
        }
        Command::Install(wanted) => install::install(wanted, matches).await,
        Command::Uninstall(asked) => install::uninstall(asked).await,
        Command::Bench(bench) => {
            os::fd_limit::raise_limit();
            bench::run(bench).await
        }
        Command::Config(asked) => config::run(asked),
        Command::Image(images) => image::run(images, &global).await,
        Command::Keys(keys) => admin::keys::run(&connect(&global).await?, keys).await,
        Command::Token(token) => admin::token::run(&connect(&global).await?, token).await,
        Command::Completion(asked) => {
            completion::run(&asked);
            Ok(())
        }
        Command::Complete(asked) => {
            completion::complete(asked).await;
            Ok(())
        }
        Command::Pages(asked) => pages::run(&asked),
        Command::Convert(asked) => verbs::convert::run(asked).await,
        Command::Verb(verb) => verbs::run(verb, &connect(&global).await?, global.namespace.as_deref()).await,
    }
}

/// How long a server of the local cluster may take to complete a TLS handshake before another one is chosen.
const LOCAL_CONNECT_MAX: std::time::Duration = std::time::Duration::from_millis(300);

async fn connect(global: &Global) -> CliResult<Client> {
    let path = client::kubeconfig::find(global.kubeconfig.as_deref())?;
    let access = client::kubeconfig::read(&path, global.context.as_deref())?;
    if path != lab::kubeconfig_path() {
        return Client::new(access);
    }
    // A kubeconfig names one server. For the local cluster, the other servers are known too.
    let client = Client::new(access)?;
    match tokio::time::timeout(LOCAL_CONNECT_MAX, client.is_reachable()).await {
        Ok(true) => Ok(client),
        _ => {
            lab::choose_server().await?;
            Client::new(client::kubeconfig::read(&path, global.context.as_deref())?)
        }
    }
}

/// Daemons log to standard error; the journal adds the time.
fn log_to_stderr() {
    let filter = tracing_subscriber::EnvFilter::try_from_env("COPEPOD_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info,raft=warn,libcontainer=warn,libcgroups=warn"));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    builder.with_ansi(std::io::stderr().is_terminal()).init();
}

/// A token that is cancelled on SIGTERM or SIGINT.
fn stop_on_signal() -> CancellationToken {
    use tokio::signal::unix::{SignalKind, signal};
    let stop = CancellationToken::new();
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let stop = stop.clone();
        if let Ok(mut signals) = signal(kind) {
            tokio::spawn(async move {
                signals.recv().await;
                stop.cancel();
            });
        }
    }
    stop
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_server_runs_where_no_verb_is_named() {
        let parsed = |words: &[&str]| Cli::try_parse_from(words).map(|cli| cli.command);
        assert!(matches!(
            parsed(&["copepod", "server", "--name", "s1"]),
            Ok(Command::Server(server::ServerArgs { verb: None, .. }))
        ));
        assert!(matches!(
            parsed(&["copepod", "server", "list"]),
            Ok(Command::Server(server::ServerArgs { verb: Some(server::ServerCommand::List), .. }))
        ));
        assert!(matches!(parsed(&["copepod", "backup", "verify", "f"]), Ok(Command::Backup(it)) if it.verb.is_some()));
        assert!(matches!(parsed(&["copepod", "backup", "f"]), Ok(Command::Backup(it)) if it.verb.is_none()));
        assert!(parsed(&["copepod", "backup"]).is_err());
    }
}
