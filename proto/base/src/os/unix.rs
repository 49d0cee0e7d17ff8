//! Files on Linux and macOS.

use std::{
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::Path,
};

use nix::libc;

/// Opens a file for writing, or fails with `AlreadyExists`.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(mode).open(path)
}

/// `mode` applies to all new directories.
pub fn create_dir_all(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

pub fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // SMB shares and some FUSE file systems cannot sync a directory.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOTSUP)) => Ok(()),
        synced => synced,
    }
}

/// NFS has hard links and no `RENAME_NOREPLACE`; exFAT and many SMB shares have the reverse.
pub fn rename_without_replacing(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use nix::{errno::Errno, libc::AT_FDCWD};

        let [source, target] = [from, to].map(|path| std::ffi::CString::new(path.as_os_str().as_encoded_bytes()));
        let (source, target) = (source?, target?);
        let flags = libc::RENAME_NOREPLACE;
        // SAFETY: both strings end with a zero byte and outlive the call. musl has no wrapper for this system call.
        let result =
            unsafe { libc::syscall(libc::SYS_renameat2, AT_FDCWD, source.as_ptr(), AT_FDCWD, target.as_ptr(), flags) };
        match Errno::result(result) {
            Err(Errno::EINVAL | Errno::ENOSYS | Errno::ENOTSUP) => (),
            result => return result.map(drop).map_err(io::Error::from),
        }
    }
    fs::hard_link(from, to).and_then(|()| fs::remove_file(from))
}
