//! A machine's part of `copepod report`: its checks, the logs of its daemons, its routes and its rules.
//!
//! No configuration file is read, because those may contain a join token.

use std::{fs, process::Stdio, time::Duration};

use copepod_base::machine_report::{self, ReportFiles};
use copepod_checks::{MachineCheck, MachineRoles};
use copepod_client::{
    connection::Global,
    error::CliResult,
    verbs::report::{self, Redactor, ReportArgs},
};
use futures::{FutureExt, future::join_all};

use crate::{
    check::{self, GivenSettings},
    os::stderr_log,
    settings::{DaemonRole, joined_cidrs},
};

const PROGRAM_MAX: Duration = Duration::from_secs(10);

/// The rules of thousands of Services are cut off here.
const FILE_BYTES_MAX: usize = 4 << 20;

/// File names, and the commands whose output they have. None of these prints a key.
const COMMANDS: [(&str, &[&str]); 9] = [
    ("addresses.txt", &["ip", "-details", "address"]),
    ("routes.txt", &["ip", "-4", "route", "show", "table", "all"]),
    ("routes-ipv6.txt", &["ip", "-6", "route", "show", "table", "all"]),
    ("routing-rules.txt", &["ip", "rule"]),
    ("nftables.txt", &["nft", "list", "ruleset"]),
    ("iptables.txt", &["iptables-save"]),
    ("disks.txt", &["df", "-PTkl"]),
    ("kernel.txt", &["uname", "-a"]),
    ("kernel.log", &["dmesg", "-l", "emerg,alert,crit,err,warn"]),
];

const FILES: [(&str, &str); 4] = [
    ("os-release.txt", "/etc/os-release"),
    ("memory.txt", "/proc/meminfo"),
    ("load.txt", "/proc/loadavg"),
    ("cgroups.txt", "/proc/cgroups"),
];

/// Lets this daemon answer for its machine.
pub fn provide(role: DaemonRole, roles: MachineRoles) {
    machine_report::provide(move || {
        let mut roles = roles.clone();
        async move {
            // The agent may have joined since it started.
            if let Some(cidrs) = roles.node.as_ref().and_then(|node| joined_cidrs(&node.data_dir)) {
                roles.cidrs = Some(cidrs);
            }
            let log = stderr_log::recent_lines();
            let mut files = collect(&copepod_checks::examine(&roles).await, &[role]).await;
            files.insert(format!("{}.log", role.name()), log);
            let redactor = Redactor::default();
            files.into_iter().map(|(name, text)| (name, redactor.redact(&text))).collect()
        }
        .boxed()
    });
}

pub async fn run(args: ReportArgs, global: &Global) -> CliResult {
    // A machine whose services do not start, or that was never installed, has nobody else to answer for it.
    let this_machine = async || {
        if !nix::unistd::geteuid().is_root() {
            return Ok(None);
        }
        let checks = check::examine(&GivenSettings::installed()?.roles()?).await?;
        Ok(Some(collect(&checks, &DaemonRole::ALL).await))
    };
    report::run(args, global, this_machine).await
}

async fn collect(checks: &[MachineCheck], daemons: &[DaemonRole]) -> ReportFiles {
    let mut files = ReportFiles::new();
    files.insert("checks.txt".into(), checks.iter().map(|check| format!("{check}\n")).collect());
    files.insert("version.txt".into(), format!("copepod {} {}\n", env!("CARGO_PKG_VERSION"), env!("BUILD_COMMIT")));
    let outputs = join_all(COMMANDS.map(async |(name, command)| (name.to_owned(), output(command).await)));
    files.extend(outputs.await);
    for (name, path) in FILES {
        files.insert(name.into(), fs::read_to_string(path).unwrap_or_else(|error| format!("{path}: {error}\n")));
    }
    // The journal also has what a daemon logged before it last ended.
    for daemon in daemons.iter().map(|role| role.name()) {
        let unit = format!("--unit=copepod-{daemon}");
        let journal = output(&["journalctl", "--no-pager", "--output=short-iso", "--lines=5000", &unit]).await;
        files.insert(format!("{daemon}-journal.log"), journal);
    }
    files
}

/// What a command prints, or why it does not.
async fn output(command: &[&str]) -> String {
    let mut program = tokio::process::Command::new(command[0]);
    program.args(&command[1..]).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(PROGRAM_MAX, program.output()).await {
        Ok(Ok(output)) => {
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            if text.len() <= FILE_BYTES_MAX {
                return text;
            }
            // At the end of a line, so that no part of a secret is left that would not be recognised.
            let whole_lines = text[..text.floor_char_boundary(FILE_BYTES_MAX)].rsplit_once('\n').unwrap_or_default().0;
            format!("{whole_lines}\n(cut off)\n")
        }
        Ok(Err(error)) => format!("{}: {error}\n", command[0]),
        Err(_) => format!("{} did not end within {} s\n", command[0], PROGRAM_MAX.as_secs()),
    }
}
