//! Writes the files that `apply` sends to a volume (`copepod_api::compose::file_transfer`).
//!
//! The agent writes as root while containers may change the volume. So no link is followed and no mount is crossed, and
//! an entry is reached only through its open directory. Content is received under a temporary name and verified. Only
//! then is the target compared with what the client expects, and replaced.

#[cfg(test)]
mod tests;
pub mod tracked;

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File, Metadata, Permissions},
    io::{self, BufRead, Read, Seek, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, fchown, lchown, symlink},
    },
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use copepod_api::compose::file_transfer::{
    FileReply, FileRequest, FileWrite, SentDigest, SentKind, TRANSFER_DEPTH_MAX, TRANSFER_ENTRIES_MAX,
};
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    sys::statvfs::fstatvfs,
};
use tempfile::TempPath;
use xattr::FileExt;

use crate::populate::path_of;

/// The name, in the volume's own directory, of the file that is being received.
const INCOMING: &str = ".copepod-incoming";

const REQUEST_BYTES_MAX: u64 = 32 << 10;
const LINK_BYTES_MAX: u64 = 4096;

/// Answers requests until the input ends. Only one transfer may use a volume at a time.
pub fn receive_files(
    volume: &Path,
    input: &mut dyn BufRead,
    output: &mut dyn Write,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let incoming = INCOMING.to_owned();
    let mut receiver = Receiver { root: File::open(volume)?, incoming, kept: BTreeSet::new(), is_cancelled };
    // An agent that was killed may have left it behind.
    let _ = fs::remove_file(path_of(&receiver.root).join(INCOMING));

    let served = receiver.serve(input, output);
    if let Err(error) = &served {
        send(output, &FileReply::Failed(error.to_string()))?;
    }
    served
}

struct Receiver<'a> {
    root: File,
    /// The temporary name of each file, which begins with `INCOMING`.
    incoming: String,
    /// The digests of the kinds and paths that pruning keeps.
    kept: BTreeSet<SentDigest>,
    is_cancelled: &'a dyn Fn() -> bool,
}

/// A name in an open directory.
struct Place<'a> {
    directory: File,
    name: &'a OsStr,
}

impl Place<'_> {
    fn path(&self) -> PathBuf {
        path_of(&self.directory).join(self.name)
    }

    /// Opens the entry itself, without access to its content. That is harmless for links, pipes and devices.
    fn pin(&self) -> io::Result<Option<File>> {
        match open_below(&self.directory, self.name, OFlag::O_PATH | OFlag::O_NOFOLLOW) {
            Err(Errno::ENOENT) => Ok(None),
            opened => Ok(Some(opened?)),
        }
    }
}

impl Receiver<'_> {
    fn serve(&mut self, input: &mut dyn BufRead, output: &mut dyn Write) -> io::Result<()> {
        let mut needs_sync = false;
        let mut has_written = false;
        loop {
            self.check_cancelled()?;
            let mut line = Vec::new();
            if Read::take(&mut *input, REQUEST_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
                break;
            }

            let reply = match serde_json::from_slice(&line)? {
                FileRequest::Inspect(path) => self.inspect(&path).map_err(|error| about(&path, &error))?,
                FileRequest::Write(write) => {
                    needs_sync |= !write.is_live;
                    if !std::mem::replace(&mut has_written, true) {
                        // The upload may replace a tracked file, so the next container has to compare them again.
                        if self.root.get_xattr(tracked::UPDATED_TO).is_ok_and(|digest| digest.is_some()) {
                            self.root.set_xattr(tracked::UPDATED_TO, b"uploaded")?;
                        }
                    }
                    let mut content = Read::take(&mut *input, write.size);
                    let reply = self.write(&write, &mut content).map_err(|error| about(&write.path, &error))?;
                    io::copy(&mut content, &mut io::sink())?;
                    reply
                }
                FileRequest::Keep(..) if self.kept.len() >= TRANSFER_ENTRIES_MAX => {
                    return Err(io::Error::other(format!("a transfer may have at most {TRANSFER_ENTRIES_MAX} files")));
                }
                FileRequest::Keep(path, kind) => {
                    self.kept.insert(SentDigest::of(kind, &path));
                    FileReply::Done
                }
                FileRequest::Prune => {
                    self.prune(&self.root, Path::new(""))?;
                    FileReply::Done
                }
                FileRequest::List(n_max) => {
                    let mut paths = Vec::new();
                    self.list(&self.root, Path::new(""), n_max.min(TRANSFER_ENTRIES_MAX), &mut paths)?;
                    FileReply::Listed(paths)
                }
            };
            send(output, &reply)?;
        }

        if needs_sync {
            nix::unistd::syncfs(&self.root)?;
        }
        Ok(())
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if (self.is_cancelled)() { Err(io::Error::other("the transfer was cancelled")) } else { Ok(()) }
    }

    /// Returns `None` if the directory of the path is missing, or if something else has taken its place.
    fn locate<'p>(&self, path: &'p [u8]) -> io::Result<Option<Place<'p>>> {
        if path.is_empty() {
            return Ok(Some(Place { directory: self.root.try_clone()?, name: OsStr::new(".") }));
        }
        if path.starts_with(INCOMING.as_bytes())
            || path.split(|it| *it == b'/').any(|it| matches!(it, b"" | b"." | b".."))
        {
            return Err(io::Error::other("the path is not allowed in a volume"));
        }

        let (parent, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&path[..slash], &path[slash + 1..]),
            None => (&b"."[..], path),
        };
        match open_below(&self.root, OsStr::from_bytes(parent), OFlag::O_DIRECTORY) {
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => Ok(None),
            opened => Ok(Some(Place { directory: opened?, name: OsStr::from_bytes(name) })),
        }
    }

    fn inspect(&self, path: &[u8]) -> io::Result<FileReply> {
        let Some(place) = self.locate(path)? else { return Ok(FileReply::Absent) };
        let Some(pinned) = place.pin()? else { return Ok(FileReply::Absent) };

        let mode = pinned.metadata()?.mode() & 0o7777;
        Ok(self.digest(&place, &pinned)?.map_or(FileReply::Conflict, |digest| FileReply::Found { digest, mode }))
    }

    /// Returns `None` for a special file, and for a file that changed while it was read.
    fn digest(&self, place: &Place, pinned: &File) -> io::Result<Option<SentDigest>> {
        let before = pinned.metadata()?;
        match kind_of(&before) {
            None => Ok(None),
            Some(SentKind::Directory) => Ok(Some(SentDigest::of(SentKind::Directory, b""))),
            Some(SentKind::Link) => {
                Ok(Some(SentDigest::of(SentKind::Link, fs::read_link(place.path())?.as_os_str().as_bytes())))
            }
            Some(SentKind::File) => {
                let mut content = File::open(path_of(pinned))?.take(before.len());
                let digest = SentDigest::of_file(&mut content, &mut |_| self.check_cancelled())?;
                let is_stable = place.path().symlink_metadata().is_ok_and(|after| version(&after) == version(&before));
                Ok(is_stable.then_some(digest))
            }
        }
    }

    fn write(&self, write: &FileWrite, content: &mut dyn Read) -> io::Result<FileReply> {
        let Some(place) = self.locate(&write.path)? else { return Ok(FileReply::Conflict) };
        let owner = owner_for(write, &place)?;
        let staged = self.stage(write, content, owner)?;

        let current = place.pin()?;
        let is_expected = match (&current, write.replaces) {
            (None, None) => true,
            (Some(pinned), Some(expected)) => {
                pinned.metadata()?.is_dir() == (write.kind == SentKind::Directory)
                    && self.digest(&place, pinned)? == Some(expected)
            }
            _ => false,
        };
        if !is_expected {
            return Ok(FileReply::Conflict);
        }

        let placed = match (staged, current) {
            (None, current) => write_directory(&place, current.is_none(), write, owner),
            (Some((_name, Some(file))), Some(pinned)) if write.in_place && pinned.metadata()?.is_file() => {
                self.check_room(write.size.saturating_sub(pinned.metadata()?.len()))?;
                overwrite(file, &pinned, write, owner)
            }
            (Some((name, _)), Some(_)) => name.persist(place.path()).map_err(io::Error::from),
            (Some((name, _)), None) => name.persist_noclobber(place.path()).map_err(io::Error::from),
        };
        match placed {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(FileReply::Conflict),
            other => other?,
        }

        if write.is_live {
            place.directory.sync_all()?;
        }
        Ok(FileReply::Done)
    }

    /// Receives a link or a file under the temporary name. A file is also returned open.
    fn stage(
        &self,
        write: &FileWrite,
        content: &mut dyn Read,
        owner: (u32, u32),
    ) -> io::Result<Option<(TempPath, Option<File>)>> {
        self.check_room(write.size.max(1))?;
        let mut builder = tempfile::Builder::new();
        builder.prefix(&self.incoming).rand_bytes(0);

        match write.kind {
            SentKind::Directory => Ok(None),
            SentKind::Link => {
                let mut target = Vec::new();
                Read::take(content, LINK_BYTES_MAX).read_to_end(&mut target)?;
                verify(write, SentDigest::of(SentKind::Link, &target))?;

                let link = builder.make_in(path_of(&self.root), |path| symlink(OsStr::from_bytes(&target), path))?;
                unless_unsupported(lchown(link.path(), Some(owner.0), Some(owner.1)))?;
                Ok(Some((link.into_temp_path(), None)))
            }
            SentKind::File => {
                let (mut file, name) = builder.tempfile_in(path_of(&self.root))?.into_parts();
                verify(write, SentDigest::of_file(content, &mut |part| file.write_all(part))?)?;

                finish(&file, write, owner)?;
                Ok(Some((name, Some(file))))
            }
        }
    }

    /// Checks the free space, because root may exceed a volume's quota and use the disk's reserve.
    fn check_room(&self, n_bytes: u64) -> io::Result<()> {
        let disk = fstatvfs(&self.root)?;
        if u128::from(n_bytes) > u128::from(disk.blocks_available()) * u128::from(disk.fragment_size()) {
            return Err(io::Error::other("the volume is full; raise its `size`, or free space on the node"));
        }
        Ok(())
    }

    /// Adds the paths below a directory. A directory that is nested too deeply is listed like a file.
    fn list(&self, directory: &File, path: &Path, n_max: usize, paths: &mut Vec<Vec<u8>>) -> io::Result<()> {
        for entry in fs::read_dir(path_of(directory))? {
            self.check_cancelled()?;
            if paths.len() >= n_max {
                break;
            }

            let name = entry?.file_name();
            let below = path.join(&name);
            match open_below(directory, &name, OFlag::O_DIRECTORY) {
                Ok(inner) if below.components().count() <= TRANSFER_DEPTH_MAX => {
                    self.list(&inner, &below, n_max, paths)?;
                }
                _ => paths.push(below.as_os_str().as_bytes().to_vec()),
            }
        }
        Ok(())
    }

    fn prune(&self, directory: &File, path: &Path) -> io::Result<()> {
        if path.components().count() > TRANSFER_DEPTH_MAX {
            return Err(io::Error::other(format!("directories are nested more than {TRANSFER_DEPTH_MAX} levels deep")));
        }

        for entry in fs::read_dir(path_of(directory))? {
            self.check_cancelled()?;
            let entry = entry?;
            let below = path.join(entry.file_name());
            let kind = kind_of(&entry.metadata()?);
            let is_kept =
                kind.is_some_and(|kind| self.kept.contains(&SentDigest::of(kind, below.as_os_str().as_bytes())));

            if kind == Some(SentKind::Directory) {
                self.prune(&open_below(directory, &entry.file_name(), OFlag::O_DIRECTORY)?, &below)?;
                if !is_kept {
                    fs::remove_dir(entry.path())?;
                }
            } else if !is_kept {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

fn open_below(directory: &File, path: &OsStr, flags: OFlag) -> nix::Result<File> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_XDEV;
    openat2(directory, path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(resolve)).map(File::from)
}

fn kind_of(metadata: &Metadata) -> Option<SentKind> {
    if metadata.is_dir() {
        Some(SentKind::Directory)
    } else if metadata.is_symlink() {
        Some(SentKind::Link)
    } else {
        metadata.is_file().then_some(SentKind::File)
    }
}

fn version(metadata: &Metadata) -> (u64, u64, i64, i64) {
    (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

/// Chooses the owner of an entry. Many entrypoints give their volume to a user that only they know.
fn owner_for(write: &FileWrite, place: &Place) -> io::Result<(u32, u32)> {
    if !write.is_live {
        return Ok(write.owner);
    }
    if let Ok(current) = place.path().symlink_metadata() {
        return Ok((current.uid(), current.gid()));
    }

    let directory = place.directory.metadata()?;
    Ok(if directory.uid() == 0 { write.owner } else { (directory.uid(), directory.gid()) })
}

fn verify(write: &FileWrite, received: SentDigest) -> io::Result<()> {
    if received == write.digest {
        return Ok(());
    }
    Err(io::Error::other("the file changed while it was sent; stop the program that writes to it"))
}

fn write_directory(place: &Place, is_new: bool, write: &FileWrite, owner: (u32, u32)) -> io::Result<()> {
    if is_new {
        fs::create_dir(place.path())?;
    }
    finish(&open_below(&place.directory, place.name, OFlag::O_DIRECTORY)?, write, owner)
}

fn overwrite(mut staged: File, pinned: &File, write: &FileWrite, owner: (u32, u32)) -> io::Result<()> {
    let mut target = File::options().write(true).open(path_of(pinned))?;
    // A write by root would not clear the set-user-ID bit.
    unless_unsupported(target.set_permissions(Permissions::from_mode(write.mode & 0o777)))?;

    staged.rewind()?;
    io::copy(&mut staged.take(write.size), &mut target)?;
    target.set_len(write.size)?;
    finish(&target, write, owner)
}

/// Sets the attributes of a file or directory.
fn finish(file: &File, write: &FileWrite, (user, group): (u32, u32)) -> io::Result<()> {
    // A user who cannot run pods as root must not create a program that runs as root.
    let allowed = if write.kind == SentKind::Directory { 0o3777 } else { 0o777 };
    unless_unsupported(fchown(file, Some(user), Some(group)))?;
    unless_unsupported(file.set_permissions(Permissions::from_mode(write.mode & allowed)))?;

    if let Some(modified) = UNIX_EPOCH.checked_add(write.modified).filter(|_| write.kind == SentKind::File) {
        file.set_modified(modified)?;
    }
    if write.is_live { file.sync_all() } else { Ok(()) }
}

/// Ignores the refusal of a network file system that assigns owners and modes itself.
fn unless_unsupported(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.raw_os_error() == Some(Errno::EPERM as i32) => Ok(()),
        other => other,
    }
}

fn about(path: &[u8], error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", String::from_utf8_lossy(path)))
}

fn send(output: &mut dyn Write, reply: &FileReply) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    output.write_all(&line)
}
