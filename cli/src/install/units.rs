//! The systemd units, and calls to systemctl.

use std::{fs, io, os::unix::fs::PermissionsExt, path::Path, process::Command};

use copepod_base::{AtomicFile, Durability, create_directories};
use copepod_client::error::{CliResult, ErrorContext};

use super::installed_files::InstalledFiles;
use crate::os::process::system;

/// Where the administrator's units are, and where packages put theirs.
const UNITS: &str = "/etc/systemd/system";
const PACKAGED: [&str; 2] = ["/usr/lib/systemd/system", "/lib/systemd/system"];

/// The program's path in the units, and where it is copied when it runs from a place that may not last.
const PROGRAM: &str = "/usr/bin/copepod";
const OWN_PROGRAM: &str = "/usr/local/bin/copepod";
const LASTING: [&str; 3] = ["/usr/", "/opt/", "/bin/"];

/// How many lines of the journal an error shows. After an exit, the last two or three are systemd's.
const SHOWN_LOG_LINES: usize = 10;

/// What systemd logs between two runs of a service.
const RESTART_MESSAGE: &str = ".service: Scheduled restart job";

#[derive(Clone, Copy, Debug)]
pub struct Unit {
    pub name: &'static str,
    text: &'static str,
}

impl Unit {
    pub const SERVER: Unit = Unit {
        name: "copepod-server.service",
        text: include_str!("../../../manifests/systemd/copepod-server.service"),
    };
    pub const AGENT: Unit =
        Unit { name: "copepod-agent.service", text: include_str!("../../../manifests/systemd/copepod-agent.service") };
    pub const PODS: Unit =
        Unit { name: "copepod-pods.service", text: include_str!("../../../manifests/systemd/copepod-pods.service") };
    /// In the order in which they are stopped.
    pub const ALL: [Unit; 3] = [Unit::AGENT, Unit::PODS, Unit::SERVER];

    /// Whether a package has installed the unit.
    pub fn is_packaged(self) -> bool {
        PACKAGED.iter().any(|directory| Path::new(directory).join(self.name).exists())
    }

    fn path(self) -> String {
        format!("{UNITS}/{}", self.name)
    }

    pub fn is_there(self) -> bool {
        self.is_packaged() || Path::new(&self.path()).exists()
    }

    /// Writes the unit, unless a package has installed it.
    pub fn install(self, made: &mut InstalledFiles) -> CliResult {
        if !self.is_packaged() {
            let program = program(made)?;
            made.claim(&self.path())?;
            install_file(&self.path(), 0o644, self.text.replace(PROGRAM, &program).as_bytes())?;
        }
        systemctl(&["daemon-reload"]).map(drop)
    }

    /// Starts the unit, now and at each boot. It does not wait for the result: a service that waits for others has not
    /// failed.
    pub fn start(self) -> CliResult {
        systemctl(&["enable", self.name])?;
        // After a restart without waiting, the former process and its count of failures would be taken for the new one's.
        systemctl(&["stop", self.name])?;
        // This fails if systemd has unloaded the unit, and the count with it.
        let _ = systemctl(&["reset-failed", self.name]);
        systemctl(&["start", "--no-block", self.name]).map(drop)
    }

    pub fn stop(self) -> CliResult {
        systemctl(&["stop", self.name])?;
        // The pods' unit is started only by the agent's.
        if self.text.contains("[Install]") { systemctl(&["disable", self.name]).map(drop) } else { Ok(()) }
    }

    /// Whether the service has ended by itself since it was started.
    pub fn has_ended(self) -> bool {
        let shown = systemctl(&["show", "--property=NRestarts", "--value", self.name]).unwrap_or_default();
        shown.trim().parse::<u32>().is_ok_and(|restarts| restarts > 0)
    }

    /// Returns the end of the log of the run that has ended, or else of the current run.
    pub fn last_words(self, has_ended: bool) -> String {
        let said = Command::new("journalctl").args(["-u", self.name, "-n", "200", "-o", "cat", "--no-pager"]).output();
        said.map(|output| end_of_run(&String::from_utf8_lossy(&output.stdout), has_ended)).unwrap_or_default()
    }
}

/// Whether systemd runs this machine (sd_booted(3)).
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub fn systemctl(arguments: &[&str]) -> CliResult<String> {
    system("systemctl", arguments, "")
}

/// Selects the lines to show. An exit is noticed only after the restart, whose lines would displace the cause.
fn end_of_run(journal: &str, has_ended: bool) -> String {
    let mut lines: Vec<&str> = journal.lines().collect();
    if has_ended && let Some(restart) = lines.iter().rposition(|line| line.contains(RESTART_MESSAGE)) {
        lines.truncate(restart);
    }

    lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..].join("\n")
}

/// The program for the units: this one, or a copy if it lies in a build directory or a user's home.
fn program(made: &mut InstalledFiles) -> CliResult<String> {
    let own = std::env::current_exe().context("failed to find the copepod binary")?;
    if LASTING.iter().any(|place| own.starts_with(place)) {
        return Ok(own.display().to_string());
    }
    made.claim(OWN_PROGRAM)?;
    install_file(OWN_PROGRAM, 0o755, fs::File::open(&own).context(own.display())?)?;
    Ok(OWN_PROGRAM.to_owned())
}

/// Replaces the file by a rename, so running processes keep the old one, and a power cut leaves one of the two.
fn install_file(path: &str, mode: u32, mut content: impl io::Read) -> CliResult {
    let file = Path::new(path);
    let mut write = || {
        file.parent().map_or(Ok(()), |directory| create_directories(directory, 0o755))?;
        let mut new = AtomicFile::create(file, mode)?;
        io::copy(&mut content, &mut new)?;
        new.commit(Durability::PowerCuts)?;
        // The umask of a root shell must not keep other users from running the binary.
        fs::set_permissions(file, fs::Permissions::from_mode(mode))
    };
    write().context(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_of_an_exit_is_shown_instead_of_the_restart() {
        let failure = "error: no disk\ncopepod-server.service: Failed with result 'exit-code'.";
        let restart = "copepod-server.service: Scheduled restart job, restart counter is at 1.";
        let journal = format!("{failure}\n{restart}\n{}", "starting\n".repeat(20));

        assert_eq!(end_of_run(&journal, true), failure);
        assert!(end_of_run(&journal, false).ends_with("starting"));
    }
}
