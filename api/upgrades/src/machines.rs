//! Servers and nodes, as an upgrade sees them. A computer that is both counts as two machines.

use std::fmt;

use copepod_api::keep_first;
use serde::{Deserialize, Serialize};

use crate::build_info::BuildInfo;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MachineRole {
    Server,
    Node,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineId {
    pub role: MachineRole,
    pub name: String,
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.role == MachineRole::Server { "server" } else { "node" }, self.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeMachine {
    pub id: MachineId,
    /// `None` for a server that does not respond.
    pub build: Option<BuildInfo>,
    pub is_leader: bool,
    pub contact: MachineContact,
    /// Whether the build does not support the cluster level.
    #[serde(default)]
    pub is_refused: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineContact {
    Reported(Box<MachineReport>),
    /// It is alive, and there is no report: it was not asked.
    Alive,
    /// It should respond and does not: any server, or a node that is Ready.
    Silent,
    /// A node that is not Ready, or whose agent is refused. Nothing waits for it.
    Absent,
}

/// A machine's answer to every order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineReport {
    pub running: ReleaseBinary,
    /// What ran before the last switch.
    pub previous: Option<ReleaseBinary>,
    /// The SHA-256 of each binary that it has completely.
    pub stored: Vec<String>,
    /// It is switching, and the new binary has not proved healthy yet.
    pub is_on_trial: bool,
    pub failure: Option<TrialFailure>,
    pub allows_remote_upgrades: bool,
    pub requires_signature: bool,
    /// The size of the largest binary that it has room for.
    pub room_bytes: u64,
}

/// Why a machine went back to its former binary by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialFailure {
    pub rollout: u64,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseBinary {
    pub build: BuildInfo,
    /// In hexadecimal. It identifies the binary.
    pub sha256: String,
    pub size: u64,
    /// The text of its `.minisig` file.
    pub signature: Option<String>,
}

impl UpgradeMachine {
    pub fn report(&self) -> Option<&MachineReport> {
        match &self.contact {
            MachineContact::Reported(report) => Some(report),
            _ => None,
        }
    }

    pub fn is_server(&self) -> bool {
        self.id.role == MachineRole::Server
    }
}

/// Joins the first few items, so that a message stays short in a cluster of any size.
pub fn first_few(items: impl IntoIterator<Item = impl fmt::Display>, separator: &str) -> String {
    const SHOWN_MAX: usize = 10;
    keep_first(items, SHOWN_MAX).join(separator)
}
