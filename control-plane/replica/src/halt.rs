//! Why a replica must take no further part in its cluster, and the file that says so to every later start.

use std::{fmt, io};

use copepod_api::ClusterGeneration;

use crate::disk::ReplicaDisk;

/// Is empty, or has the address of a server that this log does not know.
const OUTDATED: &str = "outdated";

/// Has the later generation in its first line, and who told of it in the second.
const SUPERSEDED: &str = "superseded";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftHalt {
    /// The log lacks entries that this member has acknowledged, or has others than the cluster has committed. Its votes may
    /// be forgotten too, so it may only come back as another member.
    Outdated,
    /// The same for a log from when this server was the only one. The server at `address` has joined since.
    Outgrown { address: String },
    /// The cluster was recovered or restored without this server. `witness` is the server or node that told of it.
    Superseded { by: ClusterGeneration, witness: String },
}

impl RaftHalt {
    /// Whether the cluster is still this server's, and takes it back as a new member.
    pub fn can_rejoin(&self) -> bool {
        !matches!(self, RaftHalt::Superseded { .. })
    }

    pub(crate) fn write(&self, disk: &mut impl ReplicaDisk) -> io::Result<()> {
        match self {
            RaftHalt::Outdated => disk.replace(OUTDATED, b""),
            RaftHalt::Outgrown { address } => disk.replace(OUTDATED, address.as_bytes()),
            RaftHalt::Superseded { by, witness } => disk.replace(SUPERSEDED, format!("{by}\n{witness}").as_bytes()),
        }
    }

    pub(crate) fn read(disk: &impl ReplicaDisk) -> io::Result<Option<RaftHalt>> {
        let names = disk.list()?;
        if !names.iter().any(|name| name == SUPERSEDED) {
            if !names.iter().any(|name| name == OUTDATED) {
                return Ok(None);
            }
            let address = String::from_utf8_lossy(&disk.read(OUTDATED)?).into_owned();
            return Ok(Some(if address.is_empty() { RaftHalt::Outdated } else { RaftHalt::Outgrown { address } }));
        }
        let content = disk.read(SUPERSEDED)?;
        let content = String::from_utf8_lossy(&content);
        let (by, witness) = content.split_once('\n').unwrap_or((&content, ""));
        let by = by.parse().map_err(|error| io::Error::other(format!("the file {SUPERSEDED}: {error}")))?;
        Ok(Some(RaftHalt::Superseded { by, witness: witness.to_owned() }))
    }
}

impl fmt::Display for RaftHalt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RaftHalt::Outdated => f.write_str(
                "the Raft log is outdated: it is not what this server has acknowledged to the others, as when a machine \
                 is put back to a snapshot",
            ),
            RaftHalt::Outgrown { address } => write!(
                f,
                "the Raft log is outdated: it is from before the server at {address} joined, as when a machine is put \
                 back to a snapshot"
            ),
            RaftHalt::Superseded { by, witness } => write!(
                f,
                "the cluster was recovered or restored without this server: {witness} knows its later generation {}",
                by.number
            ),
        }
    }
}
