//! The one directory that has all request logs.
//!
//! The gateway owns it, and reaches it only through a descriptor. The agent runs as root, so it must not trust what it
//! finds there: there are no subdirectories, and links are never followed.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use copepod_api::Timestamp;
use nix::{
    dir::Dir,
    errno::Errno,
    fcntl::{AtFlags, OFlag, openat},
    sys::stat::{Mode, fstatat},
    unistd::{UnlinkatFlags, unlinkat},
};

use crate::names::{LogFileName, SiteName};

#[derive(Debug)]
pub struct RequestLogDirectory(File);

#[derive(Clone, Debug)]
pub struct ListedLogFile {
    pub name: LogFileName,
    pub n_bytes: u64,
    pub modified: Timestamp,
}

impl RequestLogDirectory {
    pub fn create(path: &Path) -> io::Result<RequestLogDirectory> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        File::open(path).map(RequestLogDirectory)
    }

    /// Returns `None` on a node that has never had a gateway.
    pub fn open(path: &Path) -> io::Result<Option<RequestLogDirectory>> {
        Ok(if_found(File::open(path))?.map(RequestLogDirectory))
    }

    pub fn as_file(&self) -> &File {
        &self.0
    }

    /// Lists the files of one site, or of all.
    pub(crate) fn list(&self, site: Option<&SiteName>) -> io::Result<Vec<ListedLogFile>> {
        let prefix = site.map(ToString::to_string).unwrap_or_default();
        let mut files = Vec::new();
        for entry in Dir::openat(&self.0, ".", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())? {
            let entry = entry?;
            let text = entry.file_name().to_str().ok().filter(|text| text.starts_with(&prefix));
            let Some(name) = text.and_then(LogFileName::parse) else { continue };
            let stat = match fstatat(&self.0, entry.file_name(), AtFlags::AT_SYMLINK_NOFOLLOW) {
                Err(Errno::ENOENT) => continue,
                stat => stat?,
            };

            if stat.st_mode & nix::libc::S_IFMT == nix::libc::S_IFREG {
                let modified = Timestamp::new(stat.st_mtime, stat.st_mtime_nsec as i32).unwrap_or_default();
                files.push(ListedLogFile { name, n_bytes: stat.st_size as u64, modified });
            }
        }
        Ok(files)
    }

    pub(crate) fn create_file(&self, name: &LogFileName) -> io::Result<File> {
        self.open_file(name, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)
    }

    /// Returns `None` if the file has been removed.
    pub(crate) fn open_existing(&self, name: &LogFileName, access: OFlag) -> io::Result<Option<File>> {
        if_found(self.open_file(name, access))
    }

    pub(crate) fn remove(&self, name: &LogFileName) -> io::Result<()> {
        let removed = unlinkat(&self.0, name.to_string().as_str(), UnlinkatFlags::NoRemoveDir);
        if_found(removed.map_err(io::Error::from)).map(drop)
    }

    fn open_file(&self, name: &LogFileName, flags: OFlag) -> io::Result<File> {
        let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        Ok(openat(&self.0, name.to_string().as_str(), flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
