//! The program on macOS and Windows: the commands that speak to a cluster, and one line for those that need Linux.

use std::{ffi::OsString, process::ExitCode};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use copepod_client::{
    connection::{Global, connect},
    deploy::image::{login, source},
    error::{CliError, CliResult},
    machines::{
        remote_install::{InstalledRole, SshArgs},
        remote_uninstall,
    },
    os::prepare_process,
    verbs::{
        admin::{backups, letsencrypt::LetsEncryptOffer, servers},
        contexts, report,
    },
};

use crate::{
    client_commands::{self, ClientCommand},
    dispatch, help, process,
};

/// The first thread of a program on Windows has 1 or 2 MiB, where Linux has this.
const STACK_BYTES: usize = 8 << 20;

const ON_THE_MACHINE: &str = "run it on the machine over SSH";
const SET_UP: &str = "set up a machine with `copepod install both --ssh USER@HOST`, or run it there";
const IN_A_VM: &str =
    if cfg!(windows) { "run it in WSL 2, in a VM, or over SSH" } else { "run it in a VM, or over SSH" };

/// Commands that this program lacks, whole or in part, and the way to run them.
const NEED_LINUX: [(&str, &str); 15] = [
    ("agent", SET_UP),
    ("backup", "use `copepod backup schedule` and `copepod backup run`, or run it on a server over SSH"),
    ("bench", IN_A_VM),
    ("check", ON_THE_MACHINE),
    ("config check", ON_THE_MACHINE),
    ("config show", ON_THE_MACHINE),
    ("down", IN_A_VM),
    ("image", "build with Docker or Podman and use `copepod image push`, or run it on a node over SSH"),
    ("install", "pass --ssh USER@HOST to set up a Linux machine from here"),
    ("kubeconfig", IN_A_VM),
    ("lab", IN_A_VM),
    ("restore", "use `copepod volume restore`, or run it on a server over SSH"),
    ("server", SET_UP),
    ("server recover", ON_THE_MACHINE),
    ("up", IN_A_VM),
];

#[derive(Parser)]
#[command(name = "copepod", bin_name = "copepod", version, about = help::ABOUT)]
#[command(after_help = "Examples:
  copepod install both --ssh admin@203.0.113.10
  copepod login INVITATION
  copepod apply -f compose.yaml

Linux is required to run servers, nodes and local clusters, to restore the cluster state, and to back up to a file.
Other kubectl commands are passed to kubectl, if it is installed.
Run `copepod help COMMAND` for the flags and examples of a command.")]
struct ClientCli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: PortableCommand,
}

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
enum PortableCommand {
    /// Install a server, an agent or both on a Linux machine over SSH
    #[command(after_help = "Examples:
  copepod install both --ssh admin@203.0.113.10
  copepod install agent --ssh admin@203.0.113.11 --label zone=b
  copepod install server --ssh admin@203.0.113.12 --join

Other flags are passed to `copepod install` on the remote machine.")]
    Install {
        role: InstalledRole,
        #[command(flatten)]
        remote: SshArgs,
        #[command(flatten)]
        offer: LetsEncryptOffer,
    },
    /// Remove a Linux machine from its cluster over SSH
    #[command(after_help = "Examples:\n  copepod uninstall --ssh admin@203.0.113.11 --dry-run")]
    Uninstall(remote_uninstall::Uninstall),
    /// Manage the cluster's servers
    #[command(subcommand, after_help = "Examples:\n  copepod server list")]
    Server(servers::MemberCommand),
    /// Schedule, run and list backups of the cluster state and volume data
    #[command(
        subcommand,
        after_help = "Examples:\n  copepod backup schedule nightly s3://backups/prod --password-file password"
    )]
    Backup(PortableBackupCommand),
    /// List, select and edit kubeconfig contexts
    #[command(subcommand, after_help = "Examples:\n  copepod config get-contexts")]
    Config(contexts::ContextCommand),
    /// Push container images
    #[command(subcommand, after_help = "Examples:\n  copepod image push web:1")]
    Image(PortableImageCommand),
    /// Collect diagnostics for a bug report, excluding Secrets
    Report(report::ReportArgs),
    #[command(flatten)]
    Client(ClientCommand),
}

#[derive(Subcommand)]
enum PortableBackupCommand {
    /// List the scheduled backups of a namespace's PVCs
    #[command(after_help = "Examples:\n  copepod backup list -n shop")]
    List(backups::ScheduledBackupsArgs),
    #[command(flatten)]
    Schedule(backups::ScheduleCommand),
}

#[derive(Subcommand)]
enum PortableImageCommand {
    /// Push an image to a cluster namespace without using a registry
    #[command(after_help = "Examples:\n  docker build -t web:1 .\n  copepod image push web:1")]
    Push(source::ImagePushArgs),
    /// Store or replace a namespace's login for a private registry
    Login(login::ImageLoginArgs),
}

#[cfg_attr(target_os = "linux", expect(dead_code, reason = "Linux compiles this module for its tests"))]
pub fn main() -> ExitCode {
    match std::thread::Builder::new().stack_size(STACK_BYTES).spawn(start) {
        Ok(thread) => thread.join().unwrap_or(ExitCode::FAILURE),
        Err(error) => process::exit_code(Err(CliError::new(format!("cannot start: {error}")))),
    }
}

fn start() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(ending) = process::install_remotely(&arguments, Global::default()) {
        return ending;
    }
    if let Some(refusal) = refusal(&arguments) {
        return process::exit_code(Err(refusal));
    }
    let matches = dispatch::matches_or_exit(help::grouped(ClientCli::command()), &arguments, None);
    let cli = ClientCli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    prepare_process();
    process::run_to_end(tokio::runtime::Builder::new_current_thread(), run(cli))
}

async fn run(ClientCli { global, command }: ClientCli) -> CliResult {
    match command {
        PortableCommand::Install { .. } => needs_linux("install").map_or(Ok(()), Err),
        PortableCommand::Uninstall(args) => remote_uninstall::run(args, &global).await,
        PortableCommand::Server(command) => servers::run(&connect(&global).await?, command).await,
        PortableCommand::Backup(PortableBackupCommand::List(args)) => backups::list_scheduled(args, &global).await,
        PortableCommand::Backup(PortableBackupCommand::Schedule(command)) => backups::run(command, &global).await,
        PortableCommand::Image(PortableImageCommand::Login(args)) => {
            login::run(args, &connect(&global).await?, global.namespace.as_deref()).await
        }
        PortableCommand::Image(PortableImageCommand::Push(wanted)) => {
            let client = connect(&global).await?;
            let namespace = global.namespace.as_deref().unwrap_or(client.namespace());
            source::push_all(&client, namespace, wanted, None).await
        }
        PortableCommand::Config(command) => contexts::run(command, &global),
        PortableCommand::Report(args) => report::run(args, &global, async || Ok(None)).await,
        PortableCommand::Client(command) => client_commands::run(command, &global, ClientCli::command).await,
    }?;
    global.consent.finish()
}

/// Comes before the parser, which would only complain of an unknown command or flag.
fn refusal(arguments: &[OsString]) -> Option<CliError> {
    let mut root = ClientCli::command();
    root.build();
    // The flags of all commands take a value each.
    let is_global = |word: &str| {
        let mut flags = root.get_arguments().filter(|flag| flag.is_global_set());
        flags.any(|flag| {
            word.strip_prefix("--").is_some_and(|long| flag.get_long() == Some(long))
                || flag.get_short().is_some_and(|short| word == format!("-{short}"))
        })
    };
    let mut words = arguments.iter().skip(1).map(|word| word.to_string_lossy());
    let (mut path, mut wants_help) = (Vec::new(), false);
    while let Some(word) = words.next() {
        match &*word {
            "help" | "-h" | "--help" => wants_help = true,
            flag if is_global(flag) => drop(words.next()),
            flag if flag.starts_with('-') => (),
            word => path.push(word.to_owned()),
        }
    }
    let verb = path.first()?;
    match (root.find_subcommand(verb), path.get(1)) {
        (None, _) => needs_linux(verb),
        (Some(_), None) if wants_help || verb != "server" => None,
        (Some(command), Some(below)) if command.find_subcommand(below).is_some() => None,
        (Some(_), _) if wants_help && verb == "install" => None,
        (Some(_), below) => below.and_then(|it| needs_linux(&format!("{verb} {it}"))).or_else(|| needs_linux(verb)),
    }
}

fn needs_linux(command: &str) -> Option<CliError> {
    let (_, way) = NEED_LINUX.iter().find(|(name, _)| *name == command)?;
    Some(CliError::new(format!("this `copepod {command}` needs Linux: {way}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(line: &str) -> Option<String> {
        refusal(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).map(|refusal| refusal.to_string())
    }

    #[test]
    fn what_needs_linux_says_so_in_one_line() {
        ClientCli::command().debug_assert();
        for line in ["up --nodes 2", "-n up server", "server --name s1", "backup a.backup", "install both", "help lab"]
        {
            let said = refused(&format!("copepod {line}")).unwrap_or_default();
            assert!(said.contains("needs Linux") && !said.contains('\n'), "{line}: {said}");
        }
        for line in [
            "-n up get pods",
            "server -s s1 list",
            "server --help",
            "install both -h",
            "backup",
            "backup run nightly",
            "fly",
            "help",
        ] {
            assert_eq!(refused(&format!("copepod {line}")), None, "{line}");
        }
    }

    #[test]
    fn the_flags_of_a_retirement_need_a_destination() {
        assert_eq!(refused("copepod uninstall --ssh ada@m1"), None);
        for flag in ["--dry-run", "--force", "--delete-emptydir-data", "--ssh-option=Port=2222"] {
            assert!(ClientCli::try_parse_from(["copepod", "uninstall", flag]).is_err(), "{flag}");
            assert!(ClientCli::try_parse_from(["copepod", "uninstall", flag, "--ssh=ada@m1"]).is_ok(), "{flag}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn every_command_of_linux_is_there_or_is_refused() {
        let (linux, own) = (crate::command_line::Cli::command(), ClientCli::command());
        for command in help::subcommands(&linux) {
            let verb = command.get_name();
            let there = own.find_subcommand(verb);
            assert!(there.is_some() || refused(&format!("copepod {verb}")).is_some(), "{verb}");
            for below in help::subcommands(command).map(clap::Command::get_name) {
                let is_there = there.is_some_and(|there| there.find_subcommand(below).is_some());
                assert_ne!(is_there, refused(&format!("copepod {verb} {below}")).is_some(), "{verb} {below}");
            }
        }
    }
}
