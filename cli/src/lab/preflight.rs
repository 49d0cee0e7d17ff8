//! Checks that this machine can run a local cluster with containers, before `up` creates anything.

use std::{
    fs,
    path::{Path, PathBuf},
};

use copepod_checks::{CheckOutcome, MachineCheck, NodeRole};
use copepod_client::{
    error::{CliError, CliResult},
    os::paths,
};
use nix::sys::signal::{SigHandler, Signal, signal};

use super::{Lab, Ledger, container, ledger, network};
use crate::{
    agent::AgentRecord,
    check,
    os::process::{is_installed, package},
};

const PROGRAMS: [&str; 3] = ["ip", "nft", "nsenter"];

/// Fails if this machine cannot start the lab. `planned` is the ledger that `up` is about to write.
pub async fn check(lab: &Lab, planned: &Ledger, is_new: bool) -> CliResult {
    if is_new {
        network::refuse_foreign_bridge(lab)?;
    }
    network::refuse_taken_network(lab)?;
    refuse_cgroup_of_installed_node(lab, planned)?;

    let starts_node = has_node_to_start(lab, planned);
    let mut checks = Vec::new();
    if starts_node {
        // Where this fails, so does the trial container, and its check reports the cause.
        let _ = container::vacate_top_cgroup(Path::new(copepod_linux::cgroup::ROOT));
        checks = check::uninterrupted(examine(lab)).await??;
        restore_default_signals();
    }
    checks.extend(missing_programs());

    checks.iter().filter(|check| check.outcome != CheckOutcome::Passed).for_each(|check| eprintln!("{check}"));
    if checks.iter().any(|check| check.outcome == CheckOutcome::Failed) {
        return Err(refusal(starts_node, is_new));
    }

    Ok(())
}

fn has_node_to_start(lab: &Lab, planned: &Ledger) -> bool {
    planned.nodes(lab).iter().any(|node| !planned.is_running(node))
}

/// Lets Ctrl-C and SIGTERM end the process at once again. The handlers that the checks leave behind work only while the
/// runtime is polled, and the rest of `up` also blocks.
fn restore_default_signals() {
    for kind in [Signal::SIGINT, Signal::SIGTERM] {
        // SAFETY: the default action runs no code of ours, and the previous handler is not used.
        let _ = unsafe { signal(kind, SigHandler::SigDfl) };
    }
}

/// Returns the error for failed checks. Only a new cluster can be a simulated one instead.
fn refusal(starts_node: bool, is_new: bool) -> CliError {
    let problem = if starts_node { "containers cannot run on this machine" } else { "this machine failed its checks" };
    let alternative = if is_new { "; `copepod up --simulated` works without containers" } else { "" };

    CliError::new(format!("{problem}; nothing was started"))
        .hint(format!("apply the fixes above and run it again{alternative}"))
}

/// Fails if a node of the lab would get the cgroup of this machine's installed node. The pods of both nodes would share
/// it, and `down` would kill them all.
fn refuse_cgroup_of_installed_node(lab: &Lab, planned: &Ledger) -> CliResult {
    let Ok(Some(installed)) = AgentRecord::read(Path::new(paths::RUN_DIR)) else { return Ok(()) };
    if planned.nodes(lab).iter().all(|node| node.cgroup != installed.cgroup) {
        return Ok(());
    }

    let message = format!("this machine's node has the cgroup {}, which the local cluster needs", installed.cgroup);
    Err(CliError::new(message).hint("choose another name in COPEPOD_LAB"))
}

/// Runs the checks on the file system that images and containers will have.
async fn examine(lab: &Lab) -> CliResult<Vec<MachineCheck>> {
    // The trial has files in the directory of all labs, which the `down` of the last one removes.
    let _others_stay = ledger::lock_shared()?;
    let memory = container::is_on_overlay(&lab.directory()).then(TrialTmpfs::mount).flatten();
    let directory = memory.as_ref().map_or_else(|| lab.directory(), |memory| memory.0.clone());

    let node = NodeRole {
        data_dir: directory.clone(),
        images_dir: directory,
        run_dir: lab.run_directory(),
        api_port: 0,
        settings: Default::default(),
    };
    Ok(copepod_checks::examine_for_local_cluster(node).await)
}

fn missing_programs() -> Option<MachineCheck> {
    let missing: Vec<&str> = PROGRAMS.into_iter().filter(|program| !is_installed(program)).collect();
    let packages: Vec<&str> = missing.iter().copied().map(package).collect();

    (!missing.is_empty()).then(|| MachineCheck {
        name: "programs",
        outcome: CheckOutcome::Failed,
        found: format!("not installed: {}", missing.join(", ")),
        fix: format!("on Debian and Ubuntu, run `apt-get install {}` as root", packages.join(" ")),
    })
}

/// A tmpfs that stands in for those of `container::move_off_overlay`, until it is dropped.
struct TrialTmpfs(PathBuf);

impl TrialTmpfs {
    /// Returns `None` without the privilege to mount, which the checks then report.
    fn mount() -> Option<TrialTmpfs> {
        let memory = TrialTmpfs(format!("/run/.copepod-up-{}", std::process::id()).into());
        fs::create_dir_all(&memory.0).and_then(|()| container::mount_tmpfs(&memory.0)).ok()?;

        Some(memory)
    }
}

impl Drop for TrialTmpfs {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        let _ = fs::remove_dir(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::process::TrackedProcess;

    #[test]
    fn only_a_node_that_does_not_run_needs_the_trial() {
        let lab = Lab::named("test");
        let mut ledger = Ledger { servers: 1, ..Ledger::default() };
        assert!(!has_node_to_start(&lab, &ledger));

        ledger.nodes = 1;
        assert!(has_node_to_start(&lab, &ledger));

        ledger.processes.insert("n1".into(), TrackedProcess::of(std::process::id() as i32).unwrap());
        assert!(!has_node_to_start(&lab, &ledger));
    }

    #[test]
    fn a_simulation_is_suggested_only_for_a_new_cluster() {
        assert!(refusal(true, true).to_string().contains("--simulated"));
        assert!(!refusal(true, false).to_string().contains("--simulated"));
    }
}
