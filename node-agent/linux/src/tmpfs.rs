//! Directories in memory, for data that must not survive a reboot.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use nix::{
    mount::{MsFlags, mount},
    sys::statfs::{TMPFS_MAGIC, statfs},
};

/// For sockets and specs: some kilobytes per pod.
const OPTIONS: &str = "mode=0755,size=10%";

/// For secrets: each is at most a megabyte, and most pods have a few kilobytes.
const SECRET_OPTIONS: &str = "mode=0700,size=25%";

/// Mounts a tmpfs at `directory`, where everything is faster and a reboot leaves nothing. On most machines, `/run` is
/// one already. A directory in use is left alone, because containers may run from it. So is one in a mount namespace of
/// its own: the next agent would not find its content.
pub fn mount_run_dir(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let is_there = statfs(directory)?.filesystem_type() == TMPFS_MAGIC;
    if is_there || is_used(directory)? || has_own_mounts()? {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("copepod"), directory, Some("tmpfs"), flags, Some(OPTIONS)).map_err(io::Error::from)
}

/// Mounts a tmpfs for what must not be on a disk, readable by root only. Where the kernel can do that (6.4), it is
/// never swapped out. It is separate from the run directory's because programs may be in it, and most machines mount
/// `/run` with `noexec`. In a mount namespace of its own nothing is mounted, as above, and the directory is on the file
/// system of its parent.
pub fn mount_secrets_dir(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, fs::Permissions::from_mode(0o700))?;
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev());
    let is_mounted = device(directory)? != device(directory.parent().unwrap_or(directory))?;
    if is_mounted || is_used(directory)? || has_own_mounts()? {
        return Ok(());
    }
    let mount = |options: &str| mount(Some("copepod"), directory, Some("tmpfs"), MsFlags::empty(), Some(options));
    mount(&format!("{SECRET_OPTIONS},noswap")).or_else(|_| mount(SECRET_OPTIONS)).map_err(io::Error::from)
}

/// Some machines hide the namespaces of their first process. Those count as ordinary.
fn has_own_mounts() -> io::Result<bool> {
    let own = fs::read_link("/proc/self/ns/mnt")?;
    Ok(fs::read_link("/proc/1/ns/mnt").is_ok_and(|first| first != own))
}

/// Whether it contains anything but empty directories.
fn is_used(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() || is_used(&entry.path())? {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use nix::mount::{MntFlags, umount2};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_directory_in_use_stays_where_it_is() {
        // The tests' own directory may be on anything, but this one is no tmpfs.
        let place = tempfile::tempdir().unwrap();
        mount(Some("test"), place.path(), Some("ramfs"), MsFlags::empty(), None::<&str>).unwrap();
        let run = place.path().join("run");
        let kind = || statfs(&run).unwrap().filesystem_type();
        fs::create_dir_all(run.join("sandboxes/s")).unwrap();
        fs::write(run.join("sandboxes/s/shim.pid"), "1").unwrap();
        mount_run_dir(&run).unwrap();
        assert_ne!(kind(), TMPFS_MAGIC);

        fs::remove_dir_all(run.join("sandboxes/s")).unwrap();
        mount_run_dir(&run).unwrap();
        mount_run_dir(&run).unwrap();
        assert_eq!(kind(), TMPFS_MAGIC);
        umount2(&run, MntFlags::empty()).unwrap();
        assert_ne!(kind(), TMPFS_MAGIC, "mounted once");
        umount2(place.path(), MntFlags::MNT_DETACH).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn secrets_have_a_closed_memory_of_their_own() {
        let place = tempfile::tempdir().unwrap();
        let secrets = place.path().join("secrets");
        mount_secrets_dir(&secrets).unwrap();
        fs::write(secrets.join("s"), "1").unwrap();
        mount_secrets_dir(&secrets).unwrap();
        assert_eq!(fs::read_to_string(secrets.join("s")).unwrap(), "1", "the next agent finds what is in it");
        assert_eq!(statfs(&secrets).unwrap().filesystem_type(), TMPFS_MAGIC);
        assert_eq!(fs::metadata(&secrets).unwrap().mode() & 0o777, 0o700);
        umount2(&secrets, MntFlags::empty()).unwrap();
        assert_eq!(fs::read_dir(&secrets).unwrap().count(), 0, "mounted once");
    }
}
