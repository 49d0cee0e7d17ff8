//! What `copepod volume move` and the leader say to each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// What to do about a node without room.
pub const FREE_SPACE_ADVICE: &str = "`copepod top disks` shows what uses the space; `copepod volume list` shows old \
                                     copies, and `copepod volume delete ID` removes one";

/// What a tree takes of a disk, or what a disk has room for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskSpace {
    pub n_bytes: u64,
    pub n_files: u64,
}

/// Names either claims or nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MoveRequest {
    pub namespace: String,
    pub claims: Vec<String>,
    /// All volumes of these nodes, none of which is a target.
    pub nodes: Vec<String>,
    pub to: Option<String>,
    /// What an earlier plan has measured for the claims, which saves a walk over all their files.
    pub size: Option<DiskSpace>,
    /// For volumes that are lost and will be restored: their sizes by `NAMESPACE/CLAIM`.
    pub lost: Option<BTreeMap<String, DiskSpace>>,
}

/// Volumes that move together.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedMove {
    pub namespace: String,
    pub claims: Vec<String>,
    /// The PV of each claim.
    pub volumes: Vec<String>,
    /// Those that have to stop.
    pub pods: Vec<String>,
    pub from: String,
    /// Empty if there is a problem.
    pub to: String,
    pub size: DiskSpace,
    pub problem: Option<String>,
}

impl PlannedMove {
    /// `PVC shop/data, shop/wal`
    pub fn label(&self) -> String {
        let claims: Vec<String> = self.claims.iter().map(|claim| format!("{}/{claim}", self.namespace)).collect();
        format!("PVC {}", claims.join(", "))
    }

    /// The request that carries this move out.
    pub fn request(&self) -> MoveRequest {
        MoveRequest {
            namespace: self.namespace.clone(),
            claims: self.claims.clone(),
            to: Some(self.to.clone()),
            size: Some(self.size),
            ..MoveRequest::default()
        }
    }
}

/// A line of the response to the deletion of a copy. The last one is `Done` or `Failed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum MoveReport {
    /// Fills a silence, so that the client can tell a slow step from a dead leader.
    Alive,
    Done(String),
    Failed(String),
}

/// A size for people: `12.3 MiB`.
pub fn size_for_people(n_bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|(_, bits)| n_bytes >> bits > 0) {
        Some((unit, bits)) => format!("{:.1} {unit}", n_bytes as f64 / (1_u64 << bits) as f64),
        None => format!("{n_bytes} bytes"),
    }
}
