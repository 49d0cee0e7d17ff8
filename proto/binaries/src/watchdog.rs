//! Watches a trial, as a child process that runs the old binary, and tells afterwards why a trial failed.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    path::Path,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use copepod_api::Timestamp;
use copepod_base::task;
use nix::{
    sys::{
        signal::{Signal, kill},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    unistd::{Pid, getppid},
};
use tokio::signal::unix::{SignalKind, signal};

use crate::state::{BinaryDirectory, BinaryTrial};

/// The first argument of the watchdog. The directory of binaries follows, and then the daemon's arguments.
pub const WATCHDOG_COMMAND: &str = "upgrade-watchdog";

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a supervisor other than systemd gets to restart the daemon, before the watchdog does.
const SUPERVISOR_MAX: Duration = Duration::from_secs(3);

const STDERR: &str = "/proc/self/fd/2";
const LOG_LINES: usize = 10;
const LOG_BYTES_MAX: u64 = 4096;

/// Kills the daemon if its trial lasts too long. If the daemon ends and nothing restarts it, becomes the old daemon.
pub fn watch(arguments: &[OsString]) {
    let Some((directory, arguments)) = arguments.split_first() else { return };
    let directory = BinaryDirectory(directory.into());
    let trial = || directory.read().ok().and_then(|selection| selection.trial);
    let Some(watched) = trial() else { return };
    let daemon = Pid::from_raw(watched.pid as i32);
    let deadline = Instant::now() + Duration::from_secs(watched.timeout_seconds.into());
    let mut was_killed = false;
    while getppid() == daemon {
        if !was_killed && trial().as_ref() != Some(&watched) {
            return;
        }
        was_killed |= Instant::now() >= deadline && kill(daemon, Signal::SIGKILL).is_ok();
        sleep(POLL_INTERVAL);
    }
    // systemd restarts it, unless it was stopped on purpose.
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        return;
    }
    sleep(SUPERVISOR_MAX);
    let Ok(selection) = directory.read() else { return };
    // A restarted daemon has recorded the failure. One that was killed in the moment of its confirmation has not.
    let is_down = selection.trial == Some(watched) || (was_killed && selection.failure.is_none());
    if let Some(current) = selection.current.filter(|_| is_down) {
        eprintln!("error: cannot restart the former binary: {}", directory.execute(&current.sha256, arguments));
    }
}

pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// The length of the log, if that is a file.
pub fn log_offset() -> u64 {
    fs::metadata(STDERR).map_or(0, |log| log.len())
}

/// Why a trial ended without confirmation, with its last log lines.
pub fn post_mortem(trial: &BinaryTrial) -> String {
    let seconds = trial.timeout_seconds;
    let what = if trial.boot_id != boot_id() {
        "was interrupted by a restart of the machine".to_owned()
    } else if Timestamp::now().duration_since(trial.started).as_secs() >= seconds.into() {
        format!("did not become healthy within {seconds} s")
    } else {
        "exited before it became healthy".to_owned()
    };
    let log = last_output(trial).unwrap_or_default();
    let log = String::from_utf8_lossy(&log[log.len().saturating_sub(LOG_BYTES_MAX as usize)..]);
    let lines: Vec<String> = log.lines().map(|line| format!("\n  {}", line.replace(char::is_control, " "))).collect();
    let lines = &lines[lines.len().saturating_sub(LOG_LINES)..];
    let heading = if lines.is_empty() { "" } else { "; its last log lines:" };
    format!("{} {what}, so the former binary runs again{heading}{}", trial.binary.build.name(), lines.concat())
}

/// From the file that standard error goes to, or else from the journal.
fn last_output(trial: &BinaryTrial) -> Option<Vec<u8>> {
    if !Path::new(STDERR).is_file() {
        let filters = [format!("_PID={}", trial.pid), format!("--since=@{}", trial.started.as_second())];
        let mut journalctl = Command::new("journalctl");
        return Some(journalctl.args(filters).args(["-q", "-o", "cat", "-n", "20"]).output().ok()?.stdout);
    }
    let (mut file, mut bytes) = (File::open(STDERR).ok()?, Vec::new());
    file.seek(SeekFrom::Start(trial.log_offset.max(log_offset().saturating_sub(LOG_BYTES_MAX)))).ok()?;
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Collects the children that this process had under its former binary: the watchdog, shims and a gateway. Nobody else
/// knows them, so they would stay zombies. Call this before any child is started.
pub fn reap_inherited_children() {
    let own = std::process::id().cast_signed();
    let processes = procfs::process::all_processes().into_iter().flatten();
    let stats = processes.filter_map(|process| process.ok()?.stat().ok());
    let mut children: Vec<Pid> = stats.filter(|stat| stat.ppid == own).map(|stat| Pid::from_raw(stat.pid)).collect();
    let Ok(mut exits) = signal(SignalKind::child()) else { return };
    task::isolated("child reaper", async move {
        loop {
            children.retain(|child| waitpid(*child, Some(WaitPidFlag::WNOHANG)) == Ok(WaitStatus::StillAlive));
            if children.is_empty() || exits.recv().await.is_none() {
                return;
            }
        }
    });
}
