//! Adapts a privileged container, such as a dev container or a CI job, so that nodes can run in it.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::fd::AsRawFd,
    path::Path,
};

use copepod_client::error::{CliResult, ErrorContext};
use nix::{
    mount::{MsFlags, mount},
    sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs},
};

use crate::os::process::system;

/// The cgroup that gets the container's own processes. Docker in Docker, kind and k3s use the same name.
const OWN_PROCESSES: &str = "init";

/// How often the processes are listed and moved. They may fork meanwhile.
const MOVE_ATTEMPTS: usize = 10;

/// Returns whether a directory is on overlayfs, or would be created on it.
pub fn is_on_overlay(directory: &Path) -> bool {
    let nearest = directory.ancestors().find_map(|path| statfs(path).ok());
    nearest.is_some_and(|found| found.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
}

pub fn mount_tmpfs(directory: &Path) -> io::Result<()> {
    Ok(mount(Some("copepod"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=0755"))?)
}

/// Moves a directory with its content to a tmpfs, if it is on overlayfs. That file system can store neither the layers
/// of images nor the changes of containers.
pub fn move_off_overlay(directory: &Path) -> CliResult {
    if !is_on_overlay(directory) {
        return Ok(());
    }

    fs::create_dir_all(directory).context(directory.display())?;
    let covered = File::open(directory).context(directory.display())?;
    mount_tmpfs(directory).context(format_args!("cannot mount a tmpfs at {}", directory.display()))?;

    // Images may have been built before the cluster started.
    let source = format!("/proc/{}/fd/{}/.", std::process::id(), covered.as_raw_fd());
    let copied = system("cp", &["-a", &source, &directory.to_string_lossy()], "");
    if copied.is_err() {
        let _ = nix::mount::umount(directory);
    }

    copied.map(drop)
}

/// Moves the processes in the top cgroup of a container to a child, and enables the memory controller.
///
/// With cgroup v2, a cgroup that has processes cannot give the memory controller to its children ("No Internal Process
/// Constraint" in the kernel's cgroup-v2.rst). Only the machine's real root is exempt, and a container's top is not that.
pub fn vacate_top_cgroup(top: &Path) -> io::Result<()> {
    // Neither the real root nor version 1 has this file.
    let Ok(kind) = fs::read_to_string(top.join("cgroup.type")) else { return Ok(()) };
    let control = top.join("cgroup.subtree_control");

    // An earlier attempt, such as `copepod check`, has enabled the controllers that are allowed beside processes. Until
    // they are disabled again, no child accepts a process.
    if kind.trim() == "domain threaded" {
        for controller in fs::read_to_string(&control)?.split_whitespace() {
            append(&control, &format!("-{controller}"))?;
        }
    }

    let mut outcome = Ok(());
    for _ in 0..MOVE_ATTEMPTS {
        let processes = fs::read_to_string(top.join("cgroup.procs"))?;
        if processes.trim().is_empty() {
            return Ok(());
        }

        fs::create_dir_all(top.join(OWN_PROCESSES))?;
        for pid in processes.lines() {
            // It fails for a process that has exited.
            let _ = append(&top.join(OWN_PROCESSES).join("cgroup.procs"), pid);
        }

        // This succeeds only while the top has no process, and from then on none can enter it.
        outcome = append(&control, "+memory");
        if outcome.is_ok() {
            break;
        }
    }

    outcome
}

/// Sends one command to a file of a cgroup.
fn append(file: &Path, command: &str) -> io::Result<()> {
    File::options().append(true).create(true).open(file)?.write_all(format!("{command}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what was written to the child's `cgroup.procs`, if the child exists, and the top's `cgroup.subtree_control`.
    fn vacated(kind: Option<&str>, processes: &str, enabled: &str) -> (Option<String>, String) {
        let top = tempfile::tempdir().unwrap();
        if let Some(kind) = kind {
            fs::write(top.path().join("cgroup.type"), kind).unwrap();
        }
        fs::write(top.path().join("cgroup.procs"), processes).unwrap();
        fs::write(top.path().join("cgroup.subtree_control"), enabled).unwrap();

        vacate_top_cgroup(top.path()).unwrap();

        let read = |file: &str| fs::read_to_string(top.path().join(file)).ok();
        (read("init/cgroup.procs"), read("cgroup.subtree_control").unwrap())
    }

    #[test]
    fn the_processes_of_a_container_move_to_a_child() {
        assert_eq!(vacated(Some("domain\n"), "1\n27\n", ""), (Some("1\n27\n".into()), "+memory\n".into()));
    }

    #[test]
    fn a_real_machine_and_a_container_with_an_init_system_are_left_alone() {
        assert_eq!(vacated(None, "2\n3\n", "cpu\n"), (None, "cpu\n".into()));
        assert_eq!(vacated(Some("domain\n"), "", "cpu memory\n"), (None, "cpu memory\n".into()));
    }

    #[test]
    fn the_controllers_of_a_failed_attempt_are_disabled_first() {
        let (moved, control) = vacated(Some("domain threaded\n"), "1\n", "cpu pids\n");

        assert_eq!((moved.as_deref(), control.as_str()), (Some("1\n"), "cpu pids\n-cpu\n-pids\n+memory\n"));
    }
}
