//! Records which files an image has put into a volume, and which images have used the volume since.
//!
//! The record is an extended attribute of the volume's directory. Containers do not see it, and it accompanies the files
//! into moves, standbys and backups. It permits nothing by itself: files are replaced only if they still have its digest.

use std::{
    fs::{File, Metadata},
    io,
    os::unix::fs::MetadataExt,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use xattr::FileExt;

use super::digest::{FilesDigest, short};

/// Another format needs another name.
const ATTRIBUTE: &str = "trusted.copepod.populated.v1";

/// ext4 has 4 KiB for all extended attributes of a directory.
const MOUNTS_MAX: usize = 12;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PopulationRecord {
    pub files: FilesDigest,
    /// The owner, group and mode that the volume's directory got from the image.
    pub root: [u32; 3],
    /// Some of `files` may still have to be moved into place.
    pub is_arriving: bool,
    /// The user has been told that containers have changed `files`.
    pub is_change_reported: bool,
    pub mounts: Vec<KnownMount>,
}

/// What a container's image had at its mount path, when the container last started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownMount {
    /// From `mount_id`.
    pub id: String,
    /// From `image_id`.
    pub image: String,
    pub files: FilesDigest,
    /// One of its images had the volume's files. Other containers, such as a web server, only use the volume.
    pub follows: bool,
    /// Why the volume did not get `files`.
    pub obstacle: Option<UpdateObstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum UpdateObstacle {
    Changed,
    InUse,
}

impl PopulationRecord {
    /// Returns `None` also if the record cannot be read, so that the volume stays as it is.
    pub fn read(root: &File) -> Option<PopulationRecord> {
        serde_json::from_slice(&root.get_xattr(ATTRIBUTE).ok()??).ok()
    }

    pub fn write(&self, root: &File) -> io::Result<()> {
        root.set_xattr(ATTRIBUTE, &serde_json::to_vec(self)?)
    }

    pub fn mount(&self, id: &str) -> Option<&KnownMount> {
        self.mounts.iter().find(|mount| mount.id == id)
    }

    pub fn set_mount(&mut self, mount: KnownMount) {
        if let Some(known) = self.mounts.iter_mut().find(|known| known.id == mount.id) {
            *known = mount;
            return;
        }

        if self.mounts.len() >= MOUNTS_MAX {
            let dropped = self.mounts.iter().position(|known| !known.follows).unwrap_or(0);
            self.mounts.remove(dropped);
        }
        self.mounts.push(mount);
    }
}

/// Identifies a mount across pods and releases. A container has the name of its Compose service.
pub(super) fn mount_id(container: &str, path: &str) -> String {
    short(Sha256::new_with_prefix(format!("{container}:{path}")))
}

pub(super) fn image_id(manifest: &str) -> String {
    short(Sha256::new_with_prefix(manifest))
}

pub(super) fn root_attributes(root: &Metadata) -> [u32; 3] {
    [root.uid(), root.gid(), root.mode()]
}
