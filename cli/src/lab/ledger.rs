//! The ledger of what `up` has created. Each entry is written before the thing is created.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, path::PathBuf};

use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::{paths, write_private},
};
use copepod_linux::cgroup_mount;
use copepod_node_agent::firewall::FirewallChain;
use serde::{Deserialize, Serialize};

use super::{Lab, LabIpv6, LabMember, LabRole, network, process};
use crate::os::process::TrackedProcess;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// Format version of this file.
    pub version: u32,
    pub servers: u8,
    pub nodes: u8,
    /// By member name.
    pub processes: BTreeMap<String, TrackedProcess>,
    /// `net.ipv4.ip_forward` of the machine before `up` switched it on.
    pub ip_forward_before: Option<String>,
    /// Whether cgroup2 was mounted with `favordynmods` before the nodes started.
    pub quick_moves_before: Option<bool>,
    pub mirrors: Vec<String>,
    /// The configuration file of all members.
    #[serde(default)]
    pub config: Option<PathBuf>,
    /// Each node has an image store of its own.
    #[serde(default)]
    pub separate_images: bool,
    /// The names of the nodes behind NAT.
    #[serde(default)]
    pub behind_nat: Vec<String>,
    #[serde(default)]
    pub ipv6: Option<LabIpv6>,
    /// Firewall chains with accept rules for the lab. Older ledgers do not have this field.
    #[serde(default)]
    pub gates: Vec<FirewallChain>,
    /// The process that relays the members' DNS queries.
    #[serde(default)]
    pub resolver: Option<TrackedProcess>,
    /// The ports of a simulated lab's servers, by member name.
    #[serde(default)]
    pub ports: BTreeMap<String, u16>,
}

const VERSION: u32 = 1;

/// The directory that labs lock. Every machine has it, so no file of ours stays behind.
const LOCKED: &str = "/var/lib";

/// Keeps other labs from beginning and ending, until it is dropped.
pub fn lock() -> CliResult<fs::File> {
    let directory = fs::File::open(LOCKED).context(LOCKED)?;
    directory.lock().context(LOCKED)?;
    Ok(directory)
}

/// Keeps labs from beginning and ending, until it is dropped. Unlike with `lock`, several commands can hold it at once.
pub fn lock_shared() -> CliResult<fs::File> {
    let directory = fs::File::open(LOCKED).context(LOCKED)?;
    directory.lock_shared().context(LOCKED)?;
    Ok(directory)
}

pub fn no_cluster() -> CliError {
    CliError::new("there is no local cluster").hint("start one with `copepod up`")
}

impl Ledger {
    /// Writes the first ledger of a lab. What the machine was like before is taken from other labs, which have changed it
    /// since.
    pub fn begin(&mut self, lab: &Lab) -> CliResult {
        self.version = VERSION;
        if lab.is_simulated {
            // It has Secrets that a real node keeps in memory.
            copepod_base::create_directories(&lab.directory(), 0o700).context(lab.directory().display())?;
            return self.write(lab);
        }

        let _alone = lock()?;
        let others = Ledger::of_others(lab);
        self.ip_forward_before = match others.is_empty() {
            true => network::disabled_forwarding()?,
            false => others.iter().find_map(|other| other.ip_forward_before.clone()),
        };
        self.quick_moves_before =
            others.iter().find_map(|other| other.quick_moves_before).or_else(cgroup_mount::has_favordynmods);

        self.write(lab)
    }

    /// The ledgers of this machine's other labs.
    pub fn of_others(lab: &Lab) -> Vec<Ledger> {
        let entries = fs::read_dir(paths::LABS_DIR).into_iter().flatten().flatten();
        let labs = entries.filter_map(|entry| entry.file_name().into_string().ok()).map(|name| Lab::named(&name));
        labs.filter(|other| other != lab).filter_map(|other| Ledger::read(&other).ok()?).collect()
    }

    pub fn read(lab: &Lab) -> CliResult<Option<Ledger>> {
        let path = lab.ledger();
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context(path.display()),
        };
        let mut ledger: Ledger = serde_json::from_slice(&bytes).context(path.display())?;
        if ledger.version != VERSION {
            return Err(CliError::new(format!("{} was written by another version of copepod", path.display()))
                .hint("run `copepod down` with that version first"));
        }
        for member in ledger.members(lab) {
            if let Some(ended) = ledger.processes.get_mut(&member.name).filter(|process| !process.is_alive()) {
                *ended = process::watchdog(&member).unwrap_or(*ended);
            }
        }
        Ok(Some(ledger))
    }

    pub fn expected(lab: &Lab) -> CliResult<Ledger> {
        Ledger::read(lab)?.ok_or_else(no_cluster)
    }

    pub fn write(&self, lab: &Lab) -> CliResult {
        fs::create_dir_all(lab.directory()).context(lab.directory().display())?;
        let text = serde_json::to_vec_pretty(self).context("failed to encode the local cluster's state")?;
        write_private(&lab.ledger(), &text)?;
        // It has no secret, and `lab status` reads it without root.
        fs::set_permissions(lab.ledger(), fs::Permissions::from_mode(0o644)).context(lab.ledger().display())
    }

    fn member(&self, lab: &Lab, role: LabRole, number: u8) -> LabMember {
        let member = lab.member(role, number);
        let port = self.ports.get(&member.name).copied().unwrap_or(member.port);

        LabMember { is_ipv6_only: self.ipv6 == Some(LabIpv6::Only), port, ..member }
    }

    pub fn servers(&self, lab: &Lab) -> Vec<LabMember> {
        (1..=self.servers).map(|number| self.member(lab, LabRole::Server, number)).collect()
    }

    pub fn nodes(&self, lab: &Lab) -> Vec<LabMember> {
        (1..=self.nodes).map(|number| self.member(lab, LabRole::Node, number)).collect()
    }

    pub fn members(&self, lab: &Lab) -> Vec<LabMember> {
        let mut members = self.servers(lab);
        members.extend(self.nodes(lab));
        members
    }

    /// Returns the directory of a node's image store.
    pub fn images_of(&self, lab: &Lab, node: &LabMember) -> PathBuf {
        if self.separate_images { node.directory.join("images") } else { lab.images() }
    }

    pub fn is_running(&self, member: &LabMember) -> bool {
        self.processes.get(&member.name).is_some_and(|process| process.is_alive())
    }

    /// The members with these names, or all members if no name is given.
    pub fn named(&self, lab: &Lab, names: &[String]) -> CliResult<Vec<LabMember>> {
        let members = self.members(lab);
        if names.is_empty() {
            return Ok(members);
        }
        let known: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        names
            .iter()
            .map(|name| {
                members.iter().find(|member| member.name == *name).cloned().ok_or_else(|| {
                    CliError::new(format!("server or node {name:?} not found"))
                        .hint(format!("choose from {}", known.join(", ")))
                })
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_of_before_is_read() {
        let text = r#"{"version": 1, "servers": 1, "nodes": 1, "processes": {"s1": {"pid": 7, "start_ticks": 9}},
            "ip_forward_before": "0", "quick_moves_before": false, "mirrors": []}"#;
        let ledger: Ledger = serde_json::from_str(text).unwrap();
        assert_eq!((ledger.servers, ledger.gates.len()), (1, 0));
    }
}
