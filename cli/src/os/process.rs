//! Other processes: programs that are run to their end, and daemons that are found again later.

use std::{
    io::Write,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use copepod_client::error::{CliError, CliResult, ErrorContext};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::{Deserialize, Serialize};

/// How long a process may take to end after SIGTERM.
const STOP_MAX: Duration = Duration::from_secs(5);

/// A process, identified by pid and start time, as pids are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrackedProcess {
    pub pid: i32,
    pub start_ticks: u64,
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

/// Start time of a process in ticks since boot; `None` if it does not exist or has ended.
fn start_ticks(pid: i32) -> Option<u64> {
    let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
    // The state is that of the main thread. Another thread, such as one in fsync, keeps the ports and locks until it exits.
    let has_ended = matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1;
    (!has_ended).then_some(stat.starttime)
}

/// Runs a program and returns its output.
pub fn system(program: &str, arguments: &[&str], input: &str) -> CliResult<String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| {
            let hint = format!("on Debian and Ubuntu: apt-get install {}", package(program));
            CliError::new(format!("cannot run {program}: {error}")).hint(hint)
        })?;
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

/// Returns whether a program is in PATH.
pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Returns the Debian package that has a program.
pub fn package(program: &str) -> &'static str {
    match program {
        "ip" => "iproute2",
        "nft" => "nftables",
        "cp" => "coreutils",
        _ => "util-linux",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The main thread exits at once, and another one when stdin is closed.
    const TWO_THREADS: &str = "import ctypes, sys, threading
threading.Thread(target=sys.stdin.read).start()
ctypes.CDLL(None).pthread_exit(None)";

    #[test]
    #[ignore = "needs python3"]
    fn a_process_is_alive_until_its_last_thread_has_exited() {
        let mut child = Command::new("python3").args(["-c", TWO_THREADS]).stdin(Stdio::piped()).spawn().unwrap();
        let process = TrackedProcess::of(child.id() as i32).unwrap();
        let status = procfs::process::Process::new(process.pid).unwrap();
        while status.stat().unwrap().state != 'Z' {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(process.is_alive());

        drop(child.stdin.take());
        assert!(process.ends_within(Duration::from_secs(60)));
        child.wait().unwrap();
    }
}
