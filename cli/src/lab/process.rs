//! Processes of the lab. They outlive the terminal, and are found again by pid and start time.

use std::{
    fs,
    io::Write,
    os::unix::process::CommandExt,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use copepod_base::{Durability, replace_file};
use copepod_runtime::host::cgroup_mount;
use nix::{
    sched::{CloneFlags, unshare},
    sys::signal::{Signal, kill},
    unistd::{Pid, sethostname},
};

use super::{Lab, LabMember, LabRole, Ledger, ledger::TrackedProcess};
use crate::error::{CliError, CliResult, ErrorContext};

/// How long a process may take to end after SIGTERM.
const STOP_MAX: Duration = Duration::from_secs(5);

/// What a member needs to join the cluster.
pub struct LabJoinToken {
    /// `host:port`.
    pub server: String,
    pub token: String,
}

/// Starts a member in its namespace. The token is passed in the environment, as everybody can read the arguments.
pub fn start(lab: &Lab, ledger: &mut Ledger, member: &LabMember, ticket: Option<&LabJoinToken>) -> CliResult {
    for directory in [&member.directory, &member.run_directory, &lab.directory().join("log")] {
        fs::create_dir_all(directory).context(directory.display())?;
    }
    let log = fs::OpenOptions::new().create(true).append(true).open(&member.log).context(member.log.display())?;
    let program = std::env::current_exe().context("failed to find the copepod binary")?;
    let mut command = Command::new("setsid");
    command.arg("nsenter").arg(format!("--net=/run/netns/{}", member.namespace)).arg("--").arg(program);
    match member.role {
        LabRole::Server => {
            command.args(["server", "--name", &member.name, "--data-dir"]).arg(&member.directory);
            command.args(["--listen", &member.endpoint(), "--advertise", &member.endpoint()]);
            if let Some(ticket) = ticket {
                command.args(["--join", &ticket.server]);
            }
        }
        LabRole::Node => {
            if ledger.quick_moves_before.is_none() {
                ledger.quick_moves_before = cgroup_mount::has_favordynmods();
                ledger.write(lab)?;
            }
            command.args(["agent", "--name", &member.name, "--data-dir"]).arg(&member.directory);
            let images = if ledger.separate_images { member.directory.join("images") } else { lab.images() };
            command.arg("--run-dir").arg(&member.run_directory).arg("--images-dir").arg(images);
            command.args(["--address", &member.address.to_string(), "--cgroup", &member.cgroup]);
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
    let errors = log.try_clone().context(member.log.display())?;
    command.stdin(Stdio::null()).stdout(log).stderr(errors).current_dir("/");
    give_host_name(&mut command, member.name.clone());
    let child = command.spawn().context("cannot start setsid and nsenter (package util-linux)")?;
    let pid = child.id() as i32;
    let start_ticks = start_ticks(pid).unwrap_or_default();
    ledger.processes.insert(member.name.clone(), TrackedProcess { pid, start_ticks });
    ledger.write(lab)
}

/// Pods with `hostNetwork` have the host name of their machine, and take it for the name of their node.
fn give_host_name(command: &mut Command, name: String) {
    let rename = move || Ok(unshare(CloneFlags::CLONE_NEWUTS).and_then(|()| sethostname(&name))?);
    // SAFETY: between fork and exec this makes two system calls, and neither allocates nor locks.
    unsafe { command.pre_exec(rename) };
}

impl TrackedProcess {
    /// The process that has this pid now.
    pub fn of(pid: i32) -> Option<TrackedProcess> {
        start_ticks(pid).map(|start_ticks| TrackedProcess { pid, start_ticks })
    }

    pub fn current() -> TrackedProcess {
        let pid = std::process::id() as i32;
        TrackedProcess { pid, start_ticks: start_ticks(pid).unwrap_or_default() }
    }

    /// Whether this very process still runs. Its pid may have been reused.
    pub fn is_alive(&self) -> bool {
        start_ticks(self.pid) == Some(self.start_ticks)
    }

    pub fn signal(&self, signal: Signal) {
        if self.is_alive() {
            let _ = kill(Pid::from_raw(self.pid), signal);
        }
    }

    pub fn terminate(&self) {
        self.signal(Signal::SIGTERM);
        if !self.ends_within(STOP_MAX) {
            self.signal(Signal::SIGKILL);
            self.ends_within(STOP_MAX);
        }
    }

    pub fn kill(&self) {
        self.signal(Signal::SIGKILL);
        self.ends_within(STOP_MAX);
    }

    fn ends_within(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while self.is_alive() {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}

/// Start time of a process in ticks since boot; `None` if it does not exist or has ended (proc(5), field 22).
fn start_ticks(pid: i32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?;
    if matches!(state, "Z" | "X") {
        return None;
    }
    fields.nth(18)?.parse().ok()
}

/// The last lines of a member's log, to show why it did not start.
pub fn log_tail(member: &LabMember) -> String {
    let text = fs::read_to_string(&member.log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().rev().take(5).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

pub fn write_private(path: &Path, content: &[u8]) -> CliResult {
    replace_file(path, content, Durability::PowerCuts).context(path.display())
}

/// Runs a program and returns its output.
pub fn system(program: &str, arguments: &[&str], input: &str) -> CliResult<String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| CliError::new(format!("cannot run {program}: {error}")).hint(package(program)))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).context(program)?;
    }
    let output = child.wait_with_output().context(program)?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(CliError::new(format!("{program} {}: {}", arguments.join(" "), errors.trim())))
}

fn package(program: &str) -> String {
    let package = match program {
        "ip" => "iproute2",
        "nft" => "nftables",
        _ => "util-linux",
    };
    format!("on Debian and Ubuntu: apt-get install {package}")
}
