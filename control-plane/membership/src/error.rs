//! Why a server cannot take its place in its cluster, in words for the person who runs it.

use std::{
    io,
    path::{Path, PathBuf},
};

const REPLACE: &str = "If other servers have quorum, move this server's data directory away and join it again with --join \
    and --token. If they need this server for a quorum, run `copepod server recover` on an intact server";

/// The cure for a key file that is damaged or missing.
pub(crate) const KEY_FILE_CURE: &str = "Put a copy of that file back. Without one: if other servers have quorum, move this server's data \
    directory away and join it again; if they need this server for a quorum, run `copepod server recover` on an intact server; \
    if it is the only server, restore a backup into a new data directory with `copepod restore`";

/// A file or directory of a server that cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {cause}{hint}", path = path.display(), hint = hint(cause))]
pub struct DiskError {
    path: PathBuf,
    cause: io::Error,
}

impl DiskError {
    pub fn new(path: &Path, cause: io::Error) -> DiskError {
        DiskError { path: path.to_owned(), cause }
    }
}

fn hint(cause: &io::Error) -> &'static str {
    match cause.kind() {
        io::ErrorKind::StorageFull => " (free some disk space and restart; no acknowledged write is lost)",
        io::ErrorKind::PermissionDenied => " (the server must run as root)",
        _ => "",
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error(transparent)]
    Disk(#[from] DiskError),

    #[error("{path} {what}. {KEY_FILE_CURE}", path = path.display())]
    Keys { path: PathBuf, what: String },

    #[error(
        "{path} {what}, so this server does not know which member of its cluster it is. {REPLACE}. If it is the only \
         server, run `copepod server recover`, which keeps its data",
        path = path.display()
    )]
    LostIdentity { path: PathBuf, what: String },

    #[error("{damage}. {cure}")]
    Damaged { damage: copepod_replica::OpenError, cure: String },

    #[error("cannot join the cluster through {server}: {cause}")]
    Join { server: String, cause: String },

    #[error(
        "this server was removed from the cluster; to rejoin, move {path} away and start it with --join and --token",
        path = path.display()
    )]
    Removed { path: PathBuf },

    #[error(
        "this server belongs to another cluster than {what}. To keep its cluster, remove --join and --token from its \
         settings. To join the other one, delete {path}, which deletes this server's copy of its present cluster",
        path = path.display()
    )]
    OtherCluster { what: String, path: PathBuf },

    #[error(
        "this server is named {stored} in its cluster, not {given}; start it with --name {stored}. To rename it, run \
         `copepod server remove {stored}`, delete its data directory and join it again"
    )]
    Renamed { stored: String, given: String },

    #[error(
        "this server is a clone: a server with the same identity was found at {original}. To add this machine as a \
         server of its own, delete {path} and start it with --name, --join and --token. If it is the right one, stop the \
         other for good and remove {path}/duplicate",
        path = path.display()
    )]
    Duplicate { original: String, path: PathBuf },

    #[error("{0}")]
    Network(String),

    #[error("{0}; install a version that supports it, such as that of the other servers. The data directory is intact")]
    Level(String),

    #[error("{0}")]
    Encryption(String),

    #[error("certificates: {0}")]
    Identity(String),
}

impl From<copepod_identity::IdentityError> for MembershipError {
    fn from(error: copepod_identity::IdentityError) -> MembershipError {
        MembershipError::Identity(error.to_string())
    }
}

impl MembershipError {
    pub(crate) fn disk(path: &Path, error: std::io::Error) -> MembershipError {
        DiskError::new(path, error).into()
    }

    pub(crate) fn keys(path: PathBuf, what: &str) -> MembershipError {
        MembershipError::Keys { path, what: what.to_owned() }
    }
}
