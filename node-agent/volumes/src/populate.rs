//! Fills an empty volume with what an image has where the volume is mounted, as Docker does. `follow` also keeps a
//! persistent volume up to date with later images.
//!
//! Containers may write to the volume meanwhile, and the image is a stranger's. So no link is followed, and everything
//! is reached through the open directory that it is in. The copy is made aside and then moved into place: if the agent
//! ends while it copies, the volume still counts as empty.

mod digest;
pub mod follow;
mod record;

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, File, Metadata, Permissions},
    io::{self, ErrorKind},
    os::{
        fd::{AsFd, AsRawFd},
        unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
};

use copepod_base::removal::remove_entry;
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
};
use xattr::FileExt;

/// The directory in the volume in which files are prepared.
const ASIDE: &str = ".copepod-populating";

/// The copy of the image's files, in `ASIDE`.
const NEW: &str = ".copepod-new";

const CAPABILITIES: &str = "security.capability";

/// Each level holds directories open.
const DEPTH_MAX: usize = 128;

#[derive(Clone, Copy, Default)]
pub struct PopulateOptions {
    /// The volume's own directory keeps its owner and mode.
    pub keeps_root: bool,
    /// Only this container ever sees the volume, so programs keep their privileges.
    pub is_private: bool,
    /// The machine's id for root in the container's user namespace. Volumes are stored with the ids inside it.
    pub first_id: u32,
}

/// Fills a volume that ends with its pod. `rootfs` is that of a container which does not run yet.
pub fn populate(volume: &Path, rootfs: &Path, mount_path: &str, options: PopulateOptions) -> io::Result<()> {
    let Some(source) = image_directory(rootfs, mount_path)? else { return Ok(()) };
    let root = directory(volume)?;
    let lock = root.try_lock();
    if !is_empty(&root)? {
        return Ok(());
    }
    lock.map_err(|_| io::Error::other("another container is populating it"))?;

    let aside = copy_aside(&source, &root, options)?;
    if !options.keeps_root {
        copy_attributes(&source.metadata()?, &root, options)?;
    }
    move_entries(&directory(&path_of(&aside).join(NEW))?, &root)?;
    remove_aside(&root)
}

fn image_directory(rootfs: &Path, mount_path: &str) -> io::Result<Option<File>> {
    let how = OpenHow::new().flags(OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    match openat2(&File::open(rootfs)?, mount_path, how) {
        Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
        opened => Ok(Some(File::from(opened?))),
    }
}

/// Lists a directory, without `ASIDE`.
fn names(parent: &File) -> io::Result<impl Iterator<Item = io::Result<OsString>>> {
    let all = fs::read_dir(path_of(parent))?.map(|entry| entry.map(|entry| entry.file_name()));
    Ok(all.filter(|name| !name.as_ref().is_ok_and(|name| name == ASIDE)))
}

fn is_empty(root: &File) -> io::Result<bool> {
    Ok(names(root)?.next().transpose()?.is_none())
}

/// Copies a directory to `NEW` in `ASIDE`, and returns `ASIDE`.
fn copy_aside(source: &File, root: &File, options: PopulateOptions) -> io::Result<File> {
    remove_aside(root)?;
    let aside = create_directory(root, ASIDE)?;
    copy_entries(source, &create_directory(&aside, NEW)?, options, 0)?;
    Ok(aside)
}

fn remove_aside(root: &File) -> io::Result<()> {
    remove_entry(root.as_fd(), ASIDE.as_bytes())
}

/// Moves the entries of a directory, and skips those that would replace anything but an empty directory.
///
/// Not every file system has `RENAME_NOREPLACE`, but a new link never replaces a file.
fn move_entries(from: &File, to: &File) -> io::Result<()> {
    for name in names(from)?.collect::<io::Result<Vec<_>>>()? {
        let source = path_of(from).join(&name);
        let target = path_of(to).join(&name);
        let moved = if source.symlink_metadata()?.is_dir() {
            fs::rename(&source, target)
        } else {
            fs::hard_link(&source, target).and_then(|()| fs::remove_file(&source))
        };

        let is_taken = [ErrorKind::AlreadyExists, ErrorKind::DirectoryNotEmpty, ErrorKind::NotADirectory];
        match moved {
            Err(error) if is_taken.contains(&error.kind()) => (),
            moved => moved?,
        }
    }
    Ok(())
}

fn copy_entries(from: &File, to: &File, options: PopulateOptions, depth: usize) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    for entry in fs::read_dir(path_of(from))? {
        let entry = entry?;
        let (source, target, metadata) = (entry.path(), path_of(to).join(entry.file_name()), entry.metadata()?);
        if metadata.is_symlink() {
            symlink(fs::read_link(source)?, &target)?;
            let (user, group) = owner(&metadata, options);
            lchown(target, user, group)?;
        } else if metadata.is_dir() {
            fs::create_dir(&target)?;
            let made = directory(&target)?;
            copy_entries(&directory(&source)?, &made, options, depth + 1)?;
            copy_attributes(&metadata, &made, options)?;
        } else if metadata.is_file() {
            let mut made = File::create_new(target)?;
            let mut original = File::open(source)?;
            io::copy(&mut original, &mut made)?;
            copy_attributes(&metadata, &made, options)?;
            if options.is_private
                && let Ok(Some(capabilities)) = original.get_xattr(CAPABILITIES)
            {
                made.set_xattr(CAPABILITIES, &capabilities)?;
            }
        }
    }
    Ok(())
}

fn owner(of: &Metadata, options: PopulateOptions) -> (Option<u32>, Option<u32>) {
    (of.uid().checked_sub(options.first_id), of.gid().checked_sub(options.first_id))
}

fn copy_attributes(of: &Metadata, to: &File, options: PopulateOptions) -> io::Result<()> {
    let (user, group) = owner(of, options);
    fchown(to, user, group)?;
    to.set_modified(of.modified()?)?;
    to.set_permissions(Permissions::from_mode(permissions(of, options)))
}

fn permissions(of: &Metadata, options: PopulateOptions) -> u32 {
    // A pod that cannot become root must not leave others a program that can.
    let kept = match options.is_private {
        true => 0o7777,
        false if of.is_dir() => 0o3777,
        false => 0o777,
    };
    of.mode() & kept
}

fn create_directory(parent: &File, name: &str) -> io::Result<File> {
    let path = path_of(parent).join(name);
    DirBuilder::new().mode(0o700).create(&path)?;
    directory(&path)
}

fn directory(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags((OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).bits()).open(path)
}

pub(crate) fn path_of(opened: &File) -> PathBuf {
    format!("/proc/self/fd/{}", opened.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_volume_is_filled_and_only_from_the_image() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        for directory in ["image/data/sub", "outside/private", &format!("volume/{ASIDE}/half")] {
            fs::create_dir_all(at(directory)).unwrap();
        }
        fs::write(at("image/data/sub/tool"), "first").unwrap();
        fs::set_permissions(at("image/data/sub/tool"), Permissions::from_mode(0o4750)).unwrap();
        symlink(at("outside"), at("image/data/link")).unwrap();
        let fill = |path| populate(&at("volume"), &at("image"), path, PopulateOptions::default()).unwrap();

        fill("/data/link");
        assert!(!at("volume/private").exists());
        fill("/data");
        assert!(at("volume/link").is_symlink());
        assert_eq!(fs::read_dir(at("volume")).unwrap().count(), 2);
        assert_eq!(at("volume/sub/tool").metadata().unwrap().mode() & 0o7777, 0o750);
        fs::write(at("image/data/sub/tool"), "second").unwrap();
        fill("/data");
        assert_eq!(fs::read_to_string(at("volume/sub/tool")).unwrap(), "first");
    }
}
