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
mod help;
mod image;
mod install;
mod lab;
mod os;
mod pages;
mod reference;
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
#[command(
    name = "copepod",
    version,
    about = "A container orchestrator in a single binary, compatible with the Kubernetes API"
)]
#[command(after_help = "Examples:
  copepod up
  copepod apply -f compose.yaml --wait
  copepod get pods

Run `copepod help COMMAND` for the flags and examples of a command.")]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args)]
struct Global {
    /// Path to the kubeconfig [default: KUBECONFIG, then the local cluster, this machine's server, ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Kubeconfig context to use
    #[arg(long, global = true)]
    context: Option<String>,
    /// Namespace to use [default: the context's namespace, or "default"]
    #[arg(long, short, global = true)]
    namespace: Option<String>,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum Command {
    /// Start a local multi-node cluster on this machine
    ///
    /// Each server and node runs in its own network namespace. Requires root.
    #[command(after_help = "Examples:\n  copepod up\n  copepod up --servers 1 --nodes 2")]
    Up(lab::UpArgs),
    /// Delete the local cluster and all its data
    Down(lab::DownArgs),
    /// Print the path of the local cluster's kubeconfig
    #[command(after_help = "Examples:\n  export KUBECONFIG=$(copepod kubeconfig)")]
    Kubeconfig,
    /// Simulate failures in the local cluster
    #[command(subcommand, after_help = "Examples:\n  copepod lab stop n2\n  copepod lab heal")]
    Lab(lab::LabCommand),
    /// Run a control plane server, or manage the cluster's servers
    #[command(after_help = "Examples:
  copepod server
  copepod server --join s1.example.org:6443 --token TOKEN
  copepod server list")]
    Server(server::ServerArgs),
    /// Back up the cluster state and volume data
    Backup(admin::backup::Backup),
    /// Restore cluster state or volumes from a backup
    Restore(admin::restore::Restore),
    /// Run the node agent, show its status, or stop its pods
    #[command(
        after_help = "Examples:\n  copepod agent --server s1.example.org:6443 --token TOKEN\n  copepod agent status"
    )]
    Agent(agent::AgentArgs),
    /// Install a server, an agent or both as systemd services
    #[command(
        subcommand,
        after_help = "Examples:
  copepod install both
  copepod install agent --server s1.example.org:6443 --token TOKEN"
    )]
    Install(install::Install),
    /// Remove Copepod's services and data from this machine
    #[command(after_help = "Examples:\n  copepod uninstall\n  copepod uninstall --keep-data")]
    Uninstall(install::Uninstall),
    /// Validate or show this machine's configuration
    #[command(subcommand, after_help = "Examples:\n  copepod config check\n  copepod config show agent")]
    Config(config::ConfigCommand),
    /// Build, import, list and push container images
    #[command(after_help = "Examples:\n  copepod image push web:1\n  copepod image list")]
    Image(image::ImageArgs),
    /// Benchmark Copepod on temporary local clusters
    #[command(after_help = "Examples:
  copepod bench --hello ./hello
  copepod bench --against test-cluster.yaml --json")]
    Bench(bench::Bench),
    /// Manage ServiceAccount token signing keys
    #[command(subcommand, after_help = "Examples:\n  copepod keys list\n  copepod keys rotate")]
    Keys(admin::keys::KeysCommand),
    /// Create join tokens for nodes and servers
    #[command(subcommand, after_help = "Examples:\n  copepod token create")]
    Token(admin::token::TokenCommand),
    /// Print a shell completion script
    #[command(after_help = "Examples:
  source <(copepod completion bash)
  copepod completion fish > ~/.config/fish/completions/copepod.fish")]
    Completion(completion::Completion),
    #[command(hide = true)]
    Complete(completion::Complete),
    /// Write the man pages
    #[command(hide = true)]
    Pages(pages::Pages),
    /// Print the reference of all commands as Markdown
    #[command(hide = true)]
    Reference,
    /// Convert Compose files to manifests, or Ingresses to Gateway API
    #[command(after_help = "Examples:
  copepod convert -f compose.yaml
  copepod convert --gateway-api -f ingress.yaml")]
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
        Command::Down(args) => lab::down(args).await,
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
        Command::Reference => {
            print!("{}", reference::commands());
            Ok(())
        }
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
