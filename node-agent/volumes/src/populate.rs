//! Fills an empty volume with what an image has where the volume is mounted, as Docker does.
//!
//! Containers may write to the volume meanwhile, and the image is a stranger's. So no link is followed, and everything
//! is reached through the open directory that it is in. The copy is made aside and then moved into place: if the agent
//! ends while it copies, the volume still counts as empty.

use std::{
    fs::{self, File, Metadata, Permissions},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
};
use xattr::FileExt;

const ASIDE: &str = ".copepod-populating";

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

/// `rootfs` is that of a container which does not run yet.
pub fn populate(volume: &Path, rootfs: &Path, mount_path: &str, options: PopulateOptions) -> io::Result<()> {
    let how = OpenHow::new().flags(OFlag::O_DIRECTORY | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let source = match openat2(&File::open(rootfs)?, mount_path, how) {
        Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(()),
        opened => File::from(opened?),
    };
    let root = directory(volume)?;
    let lock = root.try_lock();
    if fs::read_dir(path_of(&root))?.flatten().any(|entry| entry.file_name() != ASIDE) {
        return Ok(());
    }
    lock.map_err(|_| io::Error::other("another container is populating it"))?;
    let aside = path_of(&root).join(ASIDE);
    if aside.symlink_metadata().is_ok() {
        copepod_base::removal::remove_tree(&aside)?;
    }
    fs::create_dir(&aside)?;
    let copy = directory(&aside)?;
    copy_entries(&source, &copy, options, 0)?;
    if !options.keeps_root {
        copy_attributes(&source.metadata()?, &root, options)?;
    }
    for entry in fs::read_dir(path_of(&copy))?.collect::<io::Result<Vec<_>>>()? {
        fs::rename(entry.path(), path_of(&root).join(entry.file_name()))?;
    }
    fs::remove_dir(aside)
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
    // A pod that cannot become root must not leave others a program that can.
    let kept = match options.is_private {
        true => 0o7777,
        false if of.is_dir() => 0o3777,
        false => 0o777,
    };
    to.set_permissions(Permissions::from_mode(of.mode() & kept))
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
