//! Why a replica fails to open, write, read or change its members.

use std::path::PathBuf;

use crate::{RaftHalt, log::LogError, snapshot::SnapshotError};

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{path}: {error}", path = path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("{path} is in use by another process; each server needs its own data directory", path = path.display())]
    Locked { path: PathBuf },
    #[error("{0}")]
    Log(#[from] LogError),
    #[error("the snapshot {path} cannot be read: {error}", path = path.display())]
    Snapshot { path: PathBuf, error: SnapshotError },
    #[error("{path} has no {what}, although this server has stored the cluster's state there", path = path.display())]
    Missing { path: PathBuf, what: &'static str },
    #[error("{path} is missing, although this server has stored the cluster's state there", path = path.display())]
    NoDirectory { path: PathBuf },
    /// An earlier run has found that this log must not be used.
    #[error("{0}")]
    Halted(RaftHalt),
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
}

impl OpenError {
    /// Whether the files are damaged, lost or outdated, so that another attempt cannot succeed and another server's can help.
    pub fn is_damage(&self) -> bool {
        match self {
            OpenError::Log(error) => matches!(error, LogError::Damaged { .. } | LogError::Key { .. }),
            OpenError::Snapshot { error, .. } => !matches!(error, SnapshotError::Io(_)),
            OpenError::Missing { .. } | OpenError::NoDirectory { .. } => true,
            OpenError::Halted(halt) => halt.can_rejoin(),
            OpenError::Io { .. } | OpenError::Locked { .. } | OpenError::Raft(_) => false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ProposeError {
    #[error("this server is not the leader")]
    NotLeader,
    #[error("the leader changed; the write may or may not have been applied")]
    Lost,
    #[error("too many writes in progress; try again")]
    Full,
    #[error("failed to write the Raft log ({0}); the write may or may not have been applied")]
    Disk(String),
    #[error("{0}. This write may still be applied then")]
    DiskFull(String),
    #[error("the write was rejected: {0}")]
    Refused(copepod_store::TxnError),
    #[error("this server is shutting down")]
    Stopping,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this server is shutting down")]
    Stopping,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    #[error("this server is not the leader")]
    NotLeader,
    #[error("another membership change is in progress; try again")]
    Busy,
    #[error("member {0} not found")]
    Unknown(u64),
    #[error("the last voting server cannot be removed")]
    LastVoter,
    #[error("a server named {0} is already running; stop it first, or give this server another name")]
    Alive(String),
    #[error("member {0} has this name and is unreachable")]
    Silent(u64),
    #[error("removing {name} would lose quorum because {silent} is unreachable; restore that server first")]
    NoMajority { name: String, silent: String },
    #[error("this server is shutting down")]
    Stopping,
}
