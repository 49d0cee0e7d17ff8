//! All commands, on Linux. The command line is parsed with the settings of the files as its defaults.

use std::ffi::OsString;

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use copepod_client::{
    connection::Global,
    error::{CliError, CliResult},
};

use crate::{
    admin, agent, bench,
    client_commands::ClientCommand,
    config, dispatch, help, image, install, lab, pages, server,
    settings::{ConfigFile, DaemonRole, EnvironmentFile, Setting, files, with_defaults},
};

#[derive(Parser)]
#[command(name = "copepod", version, about = help::ABOUT)]
#[command(after_help = "Examples:
  copepod up
  copepod apply -f compose.yaml
  copepod get pods

Other kubectl commands are passed to kubectl, if it is installed.
Run `copepod help COMMAND` for the flags and examples of a command.")]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Command {
    /// Start a local multi-node cluster on this machine
    ///
    /// Each server and node runs in its own network namespace. This requires root, so the command uses sudo unless you
    /// pass --simulated. If the cluster already exists, any stopped servers and nodes are started.
    ///
    /// The cluster becomes the current context in your kubeconfig, unless KUBECONFIG is /dev/null. To run several local
    /// clusters, set the COPEPOD_LAB environment variable to a different name for each. All commands read this
    /// variable.
    #[command(after_help = "Examples:
  copepod up
  copepod up --servers 1 --nodes 2
  copepod up --nat 2
  copepod up --simulated")]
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
    ///
    /// Runs `copepod check` first, and makes no changes if a check fails. Use --ssh to install on a remote Linux
    /// machine from Linux, macOS or Windows.
    #[command(after_help = "Examples:
  copepod install both
  copepod install both --ssh admin@203.0.113.10
  copepod install agent --ssh admin@203.0.113.11
  copepod install agent --server s1.example.org:6443 --token TOKEN")]
    Install(install::InstallArgs),
    /// Check that this machine can run a server and pods
    ///
    /// Starts a temporary container and checks the kernel, disks, ports, CIDRs, firewalls, clock and connectivity to
    /// the servers. Requires root, makes no permanent changes, and exits with status 1 if a check fails.
    ///
    /// Without a subcommand, checks the installed roles, or both roles if neither is installed.
    Check(crate::check::CheckArgs),
    /// Collect diagnostics for a bug report, excluding Secrets
    ///
    /// Writes an archive of versions, check results, alerts, logs, routes and firewall rules from all reachable
    /// machines. If a machine is unreachable, run the command as root on that machine to include its diagnostics.
    Report(copepod_client::verbs::report::ReportArgs),
    /// Remove Copepod from this machine, or from another over SSH
    #[command(after_help = "Examples:
  copepod uninstall --ssh admin@203.0.113.11 --dry-run
  copepod uninstall
  copepod uninstall --keep-data")]
    Uninstall(copepod_client::machines::remote_uninstall::Uninstall),
    /// Manage contexts, or check this machine's configuration
    #[command(
        subcommand,
        after_help = "Examples:
  copepod config get-contexts
  copepod config use-context admin@prod
  copepod config check
  copepod config show agent"
    )]
    Config(config::ConfigCommand),
    /// Build, import, list and push container images
    #[command(after_help = "Examples:\n  copepod image push web:1\n  copepod image list")]
    Image(image::ImageArgs),
    /// Benchmark Copepod on temporary local clusters
    #[command(after_help = "Examples:
  copepod bench --hello ./hello
  copepod bench --against test-cluster.yaml --json")]
    Bench(bench::Bench),
    /// Write the man pages
    #[command(hide = true)]
    Pages(pages::Pages),
    /// Print the reference of all commands as Markdown
    #[command(hide = true)]
    Reference,
    #[command(flatten)]
    Client(ClientCommand),
}

pub struct CommandLine {
    pub cli: Cli,
    pub matches: ArgMatches,
}

/// Parses the command line. For commands about a server or an agent of this machine, the files provide the defaults.
/// Exits for `--help` and for invalid arguments, and does not return from a command for kubectl.
pub fn read(arguments: &[OsString]) -> CliResult<CommandLine> {
    let plain = parse(help::grouped(Cli::command()), arguments);
    check_client_flags(&plain.cli)?;
    let Some((role, config)) = configured(&plain.cli) else { return Ok(plain) };
    let mut settings = files::read(config.path())?;
    settings.retain(|setting| setting.role == role);
    if settings.is_empty() {
        return Ok(plain);
    }
    Ok(parse(complete(Cli::command(), role, &settings), arguments))
}

fn parse(command: clap::Command, arguments: &[OsString]) -> CommandLine {
    let matches = dispatch::matches_or_exit(command, arguments, Some(EnvironmentFile::data_dir_of_server));
    match Cli::from_arg_matches(&matches) {
        Ok(mut cli) => {
            // Daemons have flags of these names too, and COPEPOD_TOKEN is a join token.
            let is_typed = |id| matches.value_source(id) == Some(clap::parser::ValueSource::CommandLine);
            cli.global.server.take_if(|_| !is_typed("server"));
            cli.global.token.take_if(|_| !is_typed("token"));
            CommandLine { cli, matches }
        }
        Err(error) => error.format(&mut Cli::command()).exit(),
    }
}

/// Commands that start a cluster, or check a machine for that, must not ignore `--server`: whoever passes it means an existing one.
fn check_client_flags(cli: &Cli) -> CliResult {
    let hint = match &cli.command {
        Command::Server(server::ServerArgs { verb: None, .. })
        | Command::Install(install::InstallArgs {
            role: install::Install::Server(_) | install::Install::Both(_),
            ..
        }) => "to join an existing cluster, pass --join HOST:PORT",
        Command::Check(check) if !check.is_for_agent() => {
            "run `copepod check agent --server HOST:PORT`, or `copepod check server --join HOST:PORT`"
        }
        Command::Up(_) | Command::Down(_) | Command::Bench(_) => "this command works on a local cluster",
        _ => return Ok(()),
    };
    match cli.global.server {
        Some(_) => Err(CliError::new("--server does not apply to this command").hint(hint)),
        None => Ok(()),
    }
}

/// The daemon that a command is about, and its configuration file.
fn configured(cli: &Cli) -> Option<(DaemonRole, &ConfigFile)> {
    match &cli.command {
        Command::Server(server) => server.config().map(|config| (DaemonRole::Server, config)),
        Command::Restore(restore) => Some((DaemonRole::Server, restore.itself.config())),
        Command::Agent(agent) => Some((DaemonRole::Agent, agent.config())),
        _ => None,
    }
}

/// Makes the settings the defaults of all commands of a role.
fn complete(root: clap::Command, role: DaemonRole, settings: &[Setting]) -> clap::Command {
    let verbs: &[&str] = match role {
        DaemonRole::Server => &["server", "restore"],
        DaemonRole::Agent => &["agent"],
    };
    verbs.iter().fold(root, |root, verb| root.mut_subcommand(verb, |verb| with_defaults(verb, settings)))
}

#[cfg(test)]
mod tests {
    use copepod_client::os::paths::SERVER_DIR;

    use super::*;
    use crate::settings::{NodeSettings, ServerRunArgs, explicit_settings};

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
            Ok(Command::Server(server::ServerArgs { verb: Some(server::ServerCommand::Member(_)), .. }))
        ));
        assert!(matches!(parsed(&["copepod", "backup", "verify", "f"]), Ok(Command::Backup(it)) if it.verb.is_some()));
        assert!(matches!(parsed(&["copepod", "backup", "f"]), Ok(Command::Backup(it)) if it.verb.is_none()));
        assert!(parsed(&["copepod", "backup"]).is_err());
    }

    #[test]
    fn the_flags_of_clients_and_daemons_do_not_mix() {
        let read = |line: &str| read(&arguments(line)).map(|line| (line.cli.global.server, line.cli.global.token));
        assert_eq!(read("copepod get pods --server s --token t").unwrap(), (Some("s".into()), Some("t".into())));
        assert!(read("copepod install agent --server s1:6443 --token t").is_ok());
        for founds_a_cluster in ["copepod server --server s1:6443 --token t", "copepod install both --server s1:6443"] {
            assert!(read(founds_a_cluster).unwrap_err().to_string().contains("--join"));
        }
        assert!(read("copepod check agent --server s1:6443").is_ok());
        for has_no_server in ["copepod check --server s1:6443", "copepod check both --server s1:6443"] {
            assert!(read(has_no_server).unwrap_err().to_string().contains("check agent"));
        }
    }

    fn arguments(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    /// The settings that a command line with this file results in, without those left at their defaults.
    fn told(file: &str, line: &str) -> Vec<(String, String)> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, file).unwrap();
        let line = read(&arguments(&line.replace("FILE", path.to_str().unwrap()))).unwrap();
        let (_, matches) = line.matches.subcommand().unwrap();
        let words =
            |id: &str| matches.get_raw(id).into_iter().flatten().map(|word| word.to_string_lossy()).collect::<Vec<_>>();
        ["name", "data_dir", "listen", "max_pods", "labels"]
            .into_iter()
            .filter(|id| matches.try_get_raw(id).is_ok_and(|raw| raw.is_some()))
            .map(|id| (id.to_owned(), words(id).join(" ")))
            .collect()
    }

    fn expected(said: &[(&str, &str)]) -> Vec<(String, String)> {
        said.iter().map(|(id, words)| ((*id).to_owned(), (*words).to_owned())).collect()
    }

    #[test]
    fn flags_win_over_files_and_files_over_what_is_usual() {
        let file = "agent:\n  name: filed\n  maxPods: 50\n  nodeLabels: {zone: a, disk: ssd}\nserver: {name: s9}\n";
        assert_eq!(
            told(file, "copepod agent --config FILE --max-pods 60 --data-dir /d"),
            expected(&[("name", "filed"), ("data_dir", "/d"), ("max_pods", "60"), ("labels", "disk=ssd zone=a")])
        );
        assert_eq!(
            told(file, "copepod server --config FILE --name s1"),
            expected(&[("name", "s1"), ("data_dir", SERVER_DIR), ("listen", "[::]:6443")])
        );
    }

    #[test]
    fn verbs_look_where_their_server_or_agent_does() {
        let file = "agent: {dataDir: /a}\nserver: {dataDir: /s, name: s7}\n";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, file).unwrap();
        let line = |words: &str| read(&arguments(&format!("copepod {words} --config {}", path.display()))).unwrap().cli;
        let Command::Agent(agent::AgentArgs { verb: Some(agent::AgentCommand::Status(place)), .. }) =
            line("agent status").command
        else {
            panic!("another verb")
        };
        assert_eq!(place.data_dir.to_str(), Some("/a"));
        let Command::Restore(restore) = line("restore file").command else { panic!("another verb") };
        assert_eq!((restore.itself.data_dir.to_str(), restore.itself.name().unwrap()), (Some("/s"), "s7".to_owned()));
    }

    #[test]
    fn a_service_is_told_what_flags_say_and_no_more() {
        let line = "copepod install both --name m1 --label zone=a --label disk=ssd --eviction-hard memory.available<1Gi --tls-san a,b";
        let matches = parse(Cli::command(), &arguments(line)).matches;
        let (_, matches) = matches.subcommand().unwrap();
        let (_, matches) = matches.subcommand().unwrap();
        assert_eq!(
            explicit_settings::<ServerRunArgs>(matches),
            expected(&[("COPEPOD_NAME", "m1"), ("COPEPOD_TLS_SAN", "a,b")])
        );
        assert_eq!(
            explicit_settings::<NodeSettings>(matches),
            expected(&[("COPEPOD_LABELS", "zone=a disk=ssd"), ("COPEPOD_EVICTION_HARD", "memory.available<1Gi")])
        );
    }
}
