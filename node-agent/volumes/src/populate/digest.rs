//! Computes a digest of an image's directory that equals the digest of an unchanged copy of it.
//!
//! It covers names, types, contents, link targets, owners, modes and the extended attributes of the copy. It does not
//! cover times, so a file that was rewritten with the same content is unchanged. It also omits the empty mount points
//! that the runtime creates in a volume.

use std::{
    ffi::OsStr,
    fs::{File, Metadata},
    io::{self, ErrorKind, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{DEPTH_MAX, PopulateOptions, names, owner, path_of, permissions};

/// The machine labels every file, so this attribute is no change by a container.
const SELINUX_LABEL: &str = "security.selinux";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FilesDigest {
    pub hash: String,
    entries: u64,
    bytes: u64,
}

impl FilesDigest {
    /// `mount_points` are relative to the directory.
    pub fn of_image(source: &File, options: PopulateOptions, mount_points: &[PathBuf]) -> io::Result<FilesDigest> {
        let mut walk = Walk { copied_with: Some(options), mount_points, entries_left: u64::MAX, bytes_left: u64::MAX };
        let hash = short(walk.directory(source, Path::new(""))?);
        Ok(FilesDigest { hash, entries: u64::MAX - walk.entries_left, bytes: u64::MAX - walk.bytes_left })
    }

    pub fn is_empty(&self) -> bool {
        self.hash == short(Sha256::new())
    }

    /// Returns whether a volume has exactly these files. It reads no more than their size, however large the volume is.
    pub fn describes(&self, volume: &File, mount_points: &[PathBuf]) -> io::Result<bool> {
        let created: usize = mount_points.iter().map(|path| path.components().count()).sum();
        let entries_left = self.entries.saturating_add(created as u64);
        let mut walk = Walk { copied_with: None, mount_points, entries_left, bytes_left: self.bytes };

        match walk.directory(volume, Path::new("")) {
            Ok(hasher) => Ok(short(hasher) == self.hash),
            Err(error) => match error.kind() {
                // The volume is larger, has a mount, or is being changed.
                ErrorKind::FileTooLarge | ErrorKind::CrossesDevices | ErrorKind::NotFound | ErrorKind::WouldBlock => {
                    Ok(false)
                }
                _ => Err(error),
            },
        }
    }
}

/// Returns 128 bits of a hash, because a record with many of them must fit into one extended attribute.
pub(super) fn short(hasher: Sha256) -> String {
    copepod_api::hex(&hasher.finalize()[..16])
}

struct Walk<'a> {
    /// For an image: how its files would be copied.
    copied_with: Option<PopulateOptions>,
    mount_points: &'a [PathBuf],
    entries_left: u64,
    bytes_left: u64,
}

impl Walk<'_> {
    fn directory(&mut self, directory: &File, path: &Path) -> io::Result<Sha256> {
        if path.components().count() > DEPTH_MAX {
            let why = format!("directories are nested more than {DEPTH_MAX} levels deep");
            return Err(io::Error::new(ErrorKind::FileTooLarge, why));
        }

        let mut sorted = Vec::new();
        for name in names(directory)? {
            spend(&mut self.entries_left, 1)?;
            sorted.push(name?);
        }
        sorted.sort();

        let mut hasher = Sha256::new();
        for name in sorted {
            self.add_entry(&mut hasher, directory, &name, &path.join(&name))?;
        }
        Ok(hasher)
    }

    fn add_entry(&mut self, hasher: &mut Sha256, parent: &File, name: &OsStr, path: &Path) -> io::Result<()> {
        // A container may put a device in the place of a file, so the entry is examined before it is really opened.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_XDEV);
        let entry = File::from(openat2(parent, name, how)?);
        let metadata = entry.metadata()?;

        let mut content = Sha256::new();
        if metadata.is_dir() {
            content = self.directory(&entry, path)?;
        } else if metadata.is_file() {
            spend(&mut self.bytes_left, metadata.len())?;
            let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path_of(&entry))?;
            io::copy(&mut file.take(metadata.len()), &mut content)?;
        } else if metadata.is_symlink() {
            content.update(nix::fcntl::readlinkat(&entry, "")?.as_bytes());
        } else if self.copied_with.is_some() {
            return Ok(());
        }

        let content = content.finalize();
        if self.mount_points.iter().any(|point| point.starts_with(path)) && content == Sha256::new().finalize() {
            return Ok(());
        }

        hasher.update(name.as_bytes());
        hasher.update([0]);
        hasher.update(self.attributes(&entry, &metadata)?.finalize());
        hasher.update(content);
        Ok(())
    }

    fn attributes(&self, entry: &File, metadata: &Metadata) -> io::Result<Sha256> {
        let mut hasher = Sha256::new();
        let numbers = match self.copied_with {
            Some(options) => {
                let (user, group) = owner(metadata, options);
                [user.unwrap_or(0), group.unwrap_or(0), (metadata.mode() & !0o7777) | permissions(metadata, options)]
            }
            None => [metadata.uid(), metadata.gid(), metadata.mode()],
        };
        for number in numbers {
            hasher.update(number.to_le_bytes());
        }

        // A copy has no extended attributes, so any that a volume's file has is a change.
        if self.copied_with.is_none() && !metadata.is_symlink() {
            let has_any = xattr::list_deref(path_of(entry))?.any(|name| name != SELINUX_LABEL);
            hasher.update(if has_any { "extended" } else { "" });
        }
        Ok(hasher)
    }
}

fn spend(left: &mut u64, amount: u64) -> io::Result<()> {
    *left = left.checked_sub(amount).ok_or(ErrorKind::FileTooLarge)?;
    Ok(())
}
