//! What a read-only copy of a project's files has that a projected volume cannot express.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Followed by the name of a volume: its `CopyLayout` as JSON.
pub const COPY_ANNOTATION_PREFIX: &str = "copies.compose.copepod.io/";

/// The symlinks, empty directories and owners of a copy. Paths are relative to its root.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyLayout {
    /// The target of each symlink.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub directories: BTreeSet<String>,
    /// The UID and GID that each private file has on the machine that it comes from.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub owners: BTreeMap<String, (u32, u32)>,
    /// The owner of all files, if the Compose file specifies one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid: Option<u32>,
}

/// Returns whether a file with this mode is unreadable for other users.
pub fn is_private(mode: u32) -> bool {
    mode & 0o004 == 0
}
