//! `copepod down`: removes everything that `up` and its cluster have created.

use std::fs;

use copepod_runtime::host::cgroup_mount;

use super::{Lab, LabRole, Ledger, ledger, network, node_cleanup};
use crate::error::{CliResult, ErrorContext};

pub fn down() -> CliResult {
    let lab = Lab::checked()?;
    let Some(ledger) = Ledger::read(&lab)? else {
        println!("there is no local cluster; nothing to do");
        return Ok(());
    };
    // Agents first: they would start containers again.
    let members = ledger.members(&lab);
    for member in members.iter().rev() {
        if let Some(process) = ledger.processes.get(&member.name) {
            match member.role {
                LabRole::Node => process.terminate(),
                LabRole::Server => process.kill(),
            }
        }
    }
    for member in &members {
        if member.role == LabRole::Node {
            node_cleanup::end_containers(&member.run_directory, &member.cgroup)?;
        }
    }
    node_cleanup::unmount_below(&[lab.directory(), lab.run_directory()])?;
    for member in &members {
        if member.role == LabRole::Node {
            node_cleanup::remove_cgroups(&member.cgroup)?;
        }
        network::detach(member)?;
    }
    network::close(&lab, &ledger)?;
    let _alone = ledger::lock()?;
    let is_last = Ledger::of_others(&lab).is_empty();
    if is_last {
        restore_machine(&ledger)?;
    }
    for directory in [lab.run_directory(), lab.directory()] {
        if directory.exists() {
            fs::remove_dir_all(&directory).context(directory.display())?;
        }
        // The parent directory is shared with real servers of this machine, so it is removed only when empty.
        let _ = directory.parent().filter(|_| is_last).map(fs::remove_dir);
    }
    println!("the local cluster is gone");
    Ok(())
}

/// Takes back what all labs of a machine share.
fn restore_machine(ledger: &Ledger) -> CliResult {
    node_cleanup::remove_unused_root_cgroup();
    if let Some(before) = &ledger.ip_forward_before {
        fs::write(network::IP_FORWARD, before).context(network::IP_FORWARD)?;
    }
    if let Some(before) = ledger.quick_moves_before {
        cgroup_mount::set_favordynmods(before).context("the cgroups' mount option favordynmods")?;
    }
    Ok(())
}
