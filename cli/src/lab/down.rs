//! `copepod down`: removes everything that `up` and its cluster have created.

use std::{fs, path::Path, time::Duration};

use clap::Args;
use copepod_api::hazards::{Hazard, HazardKind};
use copepod_client::{
    connection::{Client, local_context},
    consent::{self, Consent},
    error::{CliResult, ErrorContext},
    os::paths,
};
use copepod_linux::cgroup_mount;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::Value;

use super::{Lab, LabRole, Ledger, ledger, network};
use crate::{
    agent::AgentRecord,
    os::{IP_FORWARD, node_cleanup, privileges},
};

/// How long each server has to name the claims. `down` must also work for a cluster that is broken.
const ANSWER_MAX: Duration = Duration::from_secs(1);

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod down\n  COPEPOD_LAB=test copepod down --yes")]
pub struct DownArgs {
    /// Do not ask for confirmation before deleting volumes
    #[arg(long, short)]
    yes: bool,
}

pub async fn down(args: DownArgs, consent: &Consent) -> CliResult {
    if args.yes {
        consent.imply(&[HazardKind::DeletesData]);
    }

    let lab = Lab::checked_for_use()?;
    let did_exist = if lab.is_simulated {
        remove(&lab, consent).await?
    } else if lab.may_exist() {
        lab.check_owner()?;
        let purpose = "remove the local cluster's containers, network and files";
        privileges::answer_as_root(purpose, remove(&lab, consent)).await?
    } else {
        false
    };

    finish_as_caller(&lab, did_exist)
}

/// Runs as the user who typed the command, after the cluster was removed, and prints the final message.
fn finish_as_caller(lab: &Lab, did_exist: bool) -> CliResult {
    if let Err(error) = local_context::remove(&lab.name, !consent::is_typed()) {
        eprintln!("warning: the cluster's context is still in your kubeconfig: {}", error.message);
    }

    if did_exist {
        println!("the local cluster is gone");
    } else {
        println!("there is no local cluster; nothing to do");
    }

    Ok(())
}

/// Removes the lab, and returns whether it existed.
async fn remove(lab: &Lab, consent: &Consent) -> CliResult<bool> {
    let Some(ledger) = Ledger::read(lab)? else { return Ok(false) };
    let volumes = volumes(lab, &ledger).await;
    volumes.iter().for_each(|volume| eprintln!("warning: the files of {volume} will be deleted"));
    if !volumes.is_empty() {
        let hazard = Hazard::new(HazardKind::DeletesData, &lab.name, "delete the cluster and its volumes")
            .with_fix("to save the volumes, first run `copepod backup s3://BUCKET/PREFIX --password-file FILE`");
        consent.let_person_decline(hazard, format!("cluster {}", lab.name)).await?;
    }

    // Agents first: they would start containers again.
    let members = ledger.members(lab);
    for member in members.iter().rev() {
        if let Some(process) = ledger.processes.get(&member.name) {
            match member.role {
                LabRole::Node => process.terminate(),
                LabRole::Server => process.kill(),
            }
        }
        if let Some(watchdog) = super::process::watchdog(member) {
            watchdog.kill();
        }
    }
    if let Some(resolver) = &ledger.resolver {
        resolver.kill();
    }

    if lab.is_simulated {
        remove_files(&lab.directory())?;
        if let Some(parent) = lab.directory().parent() {
            // It stays while the user has other simulated clusters.
            let _ = fs::remove_dir(parent);
        }
    } else {
        remove_from_machine(lab, &ledger)?;
    }

    Ok(true)
}

/// Removes the containers, mounts, cgroups, network and files of a lab whose servers and agents have ended.
fn remove_from_machine(lab: &Lab, ledger: &Ledger) -> CliResult {
    let nodes = ledger.nodes(lab);
    for node in &nodes {
        node_cleanup::end_containers(&node.run_directory, &node.cgroup)?;
    }
    for directory in [lab.run_directory(), lab.directory()] {
        copepod_node_agent::unmount_below(&directory).context(directory.display())?;
    }
    for node in &nodes {
        node_cleanup::remove_cgroups(&node.cgroup)?;
    }
    for member in ledger.members(lab) {
        network::detach(&member)?;
    }
    network::close(lab, ledger)?;

    // An installed node needs the same settings and parent directories as labs do.
    let _alone = ledger::lock()?;
    let has_installed_node = !matches!(AgentRecord::read(Path::new(paths::RUN_DIR)), Ok(None));
    let is_last = Ledger::of_others(lab).is_empty() && !has_installed_node;
    if is_last {
        restore_machine(ledger)?;
    }

    for directory in [lab.run_directory(), lab.directory()] {
        remove_files(&directory)?;
        // The parent directory is shared with real servers of this machine, so it is removed only when empty.
        let _ = directory.parent().filter(|_| is_last).map(fs::remove_dir);
    }

    Ok(())
}

/// Deletes a directory of a lab. The subdirectories go first, so that an interrupted `down` still finds the ledger.
fn remove_files(directory: &Path) -> CliResult {
    if !directory.is_symlink() {
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
            node_cleanup::remove_directory(&entry.path())?;
        }
    }
    node_cleanup::remove_directory(directory)
}

/// The volumes and snapshots on the disks of the nodes, by their claims if a server answers.
async fn volumes(lab: &Lab, ledger: &Ledger) -> Vec<String> {
    let mut found = Vec::new();
    for node in ledger.nodes(lab) {
        let entries = fs::read_dir(node.directory.join("storage")).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|it| !it.starts_with('.'));
        found.extend(names.map(|name| (name, node.name.clone())));
    }
    let known = if found.is_empty() { Vec::new() } else { persistent_volumes(lab, ledger).await };
    let describe = |(name, node): &(String, String)| {
        let claim = known.iter().find(|it| it["spec"]["csi"]["volumeHandle"] == **name).and_then(|volume| {
            let text = |field: &str| volume["spec"]["claimRef"][field].as_str();
            Some(format!("PVC {}/{}", text("namespace")?, text("name")?))
        });
        match claim {
            Some(claim) => format!("{claim} (volume {name}, node {node})"),
            None => format!("volume {name} (node {node})"),
        }
    };
    let mut volumes: Vec<String> = found.iter().map(describe).collect();
    volumes.sort();
    volumes
}

async fn persistent_volumes(lab: &Lab, ledger: &Ledger) -> Vec<Value> {
    for server in ledger.servers(lab) {
        if let Ok(client) = Client::of(&server.kubeconfig())
            && let Ok(Ok(volumes)) = tokio::time::timeout(ANSWER_MAX, client.api::<PersistentVolume>(None).all()).await
        {
            return volumes;
        }
    }
    Vec::new()
}

/// Takes back what all labs of a machine share.
fn restore_machine(ledger: &Ledger) -> CliResult {
    node_cleanup::remove_unused_root_cgroup();
    if let Some(before) = &ledger.ip_forward_before {
        fs::write(IP_FORWARD, before).context(IP_FORWARD)?;
    }
    if let Some(before) = ledger.quick_moves_before {
        cgroup_mount::set_favordynmods(before).context("the cgroups' mount option favordynmods")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_files_of_a_lab_stay_until_its_subdirectories_are_gone() {
        let home = tempfile::tempdir().unwrap();
        let lab = home.path().join("lab");
        let busy = lab.join("n1");
        fs::create_dir_all(&busy).unwrap();
        // The order of a directory's entries is arbitrary, so one file could stay by chance.
        let files: Vec<_> = (0..50).map(|number| lab.join(number.to_string())).collect();
        files.iter().for_each(|file| fs::write(file, "").unwrap());

        assert!(Command::new("mount").args(["-t", "tmpfs", "none"]).arg(&busy).status().unwrap().success());
        let interrupted = remove_files(&lab);
        assert!(Command::new("umount").arg(&busy).status().unwrap().success());
        assert!(interrupted.is_err() && files.iter().all(|file| file.exists()));

        remove_files(&lab).unwrap();
        assert!(!lab.exists());
    }
}
