//! Gives an inode its owner, extended attributes, mode and times.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    io,
    os::{
        fd::AsFd,
        unix::{
            ffi::OsStrExt,
            fs::{PermissionsExt, chown, fchown},
        },
    },
    path::PathBuf,
};

use nix::{
    fcntl::AT_FDCWD,
    sys::{
        stat::{UtimensatFlags, futimens, utimensat},
        time::TimeSpec,
    },
};
use xattr::{FileExt, XAttrs};

use crate::{FileTime, InodeAttributes, descriptors::path_of};

/// Is told which attribute could not be set, and why.
pub(crate) type RefusalVisitor<'a> = &'a mut dyn FnMut(&str, io::Error);

/// For any inode, also one that is only pinned.
pub(crate) fn set_attributes(inode: impl AsFd, attributes: &InodeAttributes, refused: RefusalVisitor<'_>) {
    AttributeTarget::Pinned(path_of(&inode)).set(attributes, refused);
}

/// The same for an open file, which needs no look-ups in `/proc`.
pub(crate) fn set_file_attributes(file: &File, attributes: &InodeAttributes, refused: RefusalVisitor<'_>) {
    AttributeTarget::Open(file).set(attributes, refused);
}

/// An inode whose attributes are set.
pub(crate) enum AttributeTarget<'a> {
    Open(&'a File),
    /// With the `path_of` the inode.
    Pinned(PathBuf),
}

impl AttributeTarget<'_> {
    /// Also removes the extended attributes that are not among these. Unlike a restore, a move fails for an attribute that
    /// the file system refuses: the original is still there.
    pub fn replace(&self, attributes: &InodeAttributes) -> io::Result<()> {
        // Of an earlier pass, or inherited from the directory. A node with SELinux labels all files.
        for name in self.list_extended().into_iter().flatten().filter(|name| name != "security.selinux") {
            if !attributes.extended.iter().any(|(wanted, _)| wanted == name.as_bytes()) {
                self.remove_extended(&name)?;
            }
        }

        let mut outcome = Ok(());
        self.set(attributes, &mut |what, error| {
            outcome = Err(io::Error::other(format!("failed to set the {what}: {error}")));
        });
        outcome
    }

    /// A new owner takes away capabilities and the set-user-id bit, so it comes first.
    fn set(&self, attributes: &InodeAttributes, refused: RefusalVisitor<'_>) {
        let mut note = |what: &str, outcome: io::Result<()>| outcome.map_err(|error| refused(what, error)).is_ok();
        let is_owned = note("owner", self.set_owner(attributes.uid, attributes.gid));
        for (name, value) in &attributes.extended {
            let name = OsStr::from_bytes(name);
            note(&format!("attribute {name:?}"), self.set_extended(name, value));
        }
        // A program must not run as whoever restores it.
        let mode = if is_owned { attributes.mode } else { attributes.mode & !0o6000 };
        note("mode", self.set_mode(Permissions::from_mode(mode)));
        let time = |time: FileTime| TimeSpec::new(time.seconds, time.nanoseconds.into());
        note("times", self.set_times(&time(attributes.accessed), &time(attributes.modified)).map_err(io::Error::from));
    }

    fn set_owner(&self, uid: u32, gid: u32) -> io::Result<()> {
        match self {
            AttributeTarget::Open(file) => fchown(file, Some(uid), Some(gid)),
            AttributeTarget::Pinned(path) => chown(path, Some(uid), Some(gid)),
        }
    }

    fn set_extended(&self, name: &OsStr, value: &[u8]) -> io::Result<()> {
        match self {
            AttributeTarget::Open(file) => file.set_xattr(name, value),
            AttributeTarget::Pinned(path) => xattr::set_deref(path, name, value),
        }
    }

    fn list_extended(&self) -> io::Result<XAttrs> {
        match self {
            AttributeTarget::Open(file) => file.list_xattr(),
            AttributeTarget::Pinned(path) => xattr::list_deref(path),
        }
    }

    fn remove_extended(&self, name: &OsStr) -> io::Result<()> {
        match self {
            AttributeTarget::Open(file) => file.remove_xattr(name),
            AttributeTarget::Pinned(path) => xattr::remove_deref(path, name),
        }
    }

    fn set_mode(&self, mode: Permissions) -> io::Result<()> {
        match self {
            AttributeTarget::Open(file) => file.set_permissions(mode),
            AttributeTarget::Pinned(path) if fs::metadata(path)?.is_symlink() => Ok(()),
            AttributeTarget::Pinned(path) => fs::set_permissions(path, mode),
        }
    }

    fn set_times(&self, accessed: &TimeSpec, modified: &TimeSpec) -> nix::Result<()> {
        match self {
            AttributeTarget::Open(file) => futimens(file, accessed, modified),
            AttributeTarget::Pinned(path) => {
                utimensat(AT_FDCWD, path, accessed, modified, UtimensatFlags::FollowSymlink)
            }
        }
    }
}
