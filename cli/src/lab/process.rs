//! Processes of the lab. They outlive the terminal, and are found again by pid and start time.

use std::{
    ffi::OsStr,
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use copepod_client::error::{CliResult, ErrorContext};
use copepod_linux::cgroup_mount;
use nix::{
    sched::{CloneFlags, unshare},
    unistd::{sethostname, setsid},
};

use super::{Lab, LabMember, LabRole, Ledger};
use crate::os::{node_cleanup, process::TrackedProcess};

/// What a member needs to join the cluster.
pub struct LabJoinToken {
    /// `host:port`.
    pub server: String,
    pub token: String,
}

/// Starts a member in its namespace. The token is passed in the environment, as everybody can read the arguments.
pub fn start(lab: &Lab, ledger: &mut Ledger, member: &LabMember, ticket: Option<&LabJoinToken>) -> CliResult {
    for directory in [&member.directory, &member.run_directory] {
        fs::create_dir_all(directory).context(directory.display())?;
    }

    let mut command;
    if lab.is_simulated {
        command = detached(own_program()?, &member.log)?;
    } else {
        command = detached("nsenter", &member.log)?;
        command.arg(format!("--net={}", member.namespace_path())).arg("--").arg(own_program()?);
        give_host_name(&mut command, member.name.clone());
    }

    match member.role {
        LabRole::Server => {
            command.args(["server", "--name", &member.name, "--data-dir"]).arg(&member.directory);
            command.env("COPEPOD_CLUSTER_NAME", &lab.name);
            command.args(["--listen", &member.endpoint(), "--advertise", &member.endpoint()]);
            if let Some(ticket) = ticket {
                command.args(["--join", &ticket.server]);
            } else if ledger.ipv6.is_some() {
                command.args(["--service-cidr", copepod_api::cluster_network::IPV6_SERVICE_CIDR]);
            }
        }
        LabRole::Node => {
            if !lab.is_simulated && ledger.quick_moves_before.is_none() {
                ledger.quick_moves_before = cgroup_mount::has_favordynmods();
                ledger.write(lab)?;
            }
            command.args(["agent", "--name", &member.name, "--data-dir"]).arg(&member.directory);
            command.env(copepod_api::reboots::SIMULATION_VARIABLE, "true");
            if lab.is_simulated {
                command.arg("--simulated");
            }
            let images = ledger.images_of(lab, member);
            command.arg("--run-dir").arg(&member.run_directory).arg("--images-dir").arg(images);
            let address =
                if ledger.behind_nat.contains(&member.name) { member.home_address(2).into() } else { member.ip() };
            command.args(["--address", &address.to_string(), "--cgroup", &member.cgroup]);
            // The machine's own log directory is for nodes that stay.
            command.arg("--log-dir").arg(member.directory.join("var/log"));
            command.args(ledger.mirrors.iter().flat_map(|mirror| ["--mirror", mirror.as_str()]));
            if let Some(ticket) = ticket {
                command.args(["--server", &ticket.server]);
            }
        }
    }
    // The settings of this machine do not apply to the lab.
    command.arg("--config").arg(ledger.config.as_deref().unwrap_or(Path::new("/dev/null")));
    if let Some(ticket) = ticket {
        command.env("COPEPOD_TOKEN", &ticket.token);
    }
    let child = command.spawn().context(format_args!("cannot start {}", member.name))?;
    let pid = child.id() as i32;
    ledger
        .processes
        .insert(member.name.clone(), TrackedProcess::of(pid).unwrap_or(TrackedProcess { pid, start_ticks: 0 }));
    ledger.write(lab)
}

/// Returns a command that runs in a session of its own, and appends its output to a log.
pub fn detached(program: impl AsRef<OsStr>, log: &Path) -> CliResult<Command> {
    log.parent().map_or(Ok(()), fs::create_dir_all).context(log.display())?;
    let output = fs::OpenOptions::new().create(true).append(true).open(log).context(log.display())?;
    let errors = output.try_clone().context(log.display())?;

    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(output).stderr(errors).current_dir("/");
    // SAFETY: between fork and exec this makes one system call, which neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };

    Ok(command)
}

pub fn own_program() -> CliResult<PathBuf> {
    std::env::current_exe().context("failed to find the copepod binary")
}

/// The watchdog of a member's upgrade. If the member's process ends during its trial, the watchdog takes its place.
pub fn watchdog(member: &LabMember) -> Option<TrackedProcess> {
    let binaries = member.directory.join("binaries").canonicalize().ok()?;
    let is_of_member = |entry: &fs::DirEntry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        fs::read_link(entry.path().join("exe")).is_ok_and(|program| program.starts_with(&binaries))
            && line.contains(&format!("\0--name\0{}\0", member.name))
    };
    let entries = fs::read_dir("/proc").ok()?.flatten().filter(is_of_member);
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    // A lab in a container of this machine may have the same paths.
    pids.filter(|pid| node_cleanup::is_the_same_to(*pid, &binaries)).find_map(TrackedProcess::of)
}

/// Pods with `hostNetwork` have the host name of their machine, and take it for the name of their node.
fn give_host_name(command: &mut Command, name: String) {
    let rename = move || Ok(unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(&name))?);
    // SAFETY: between fork and exec this makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(rename) };
}

/// The last lines of a member's log, to show why it did not start.
pub fn log_tail(member: &LabMember) -> String {
    let text = fs::read_to_string(&member.log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().rev().take(5).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}
