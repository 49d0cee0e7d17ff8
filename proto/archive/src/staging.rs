//! Directories that are removed after use, and the copies of files that a snapshot keeps in them.
//!
//! Staged files wait for a transfer that may take hours or stall. A thread therefore watches the disk for as long as they
//! exist, and empties them when applications need the space. The snapshot then fails.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_base::task;

use crate::{
    CopyDisk, ProgressCheck, about,
    copy::{reflink, reflink_start, update_copy},
    file_status::FileStatus,
    remove_tree,
};

/// Others write to the disk too, so a copy that grows looks at the free space after so many steps.
const STEPS_PER_LOOK: u64 = 8;

/// How often the free space is read while files are staged.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// A private directory that is removed when this is dropped.
pub struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    pub fn create(path: PathBuf) -> io::Result<ScratchDirectory> {
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(about(path.display()))?;
        Ok(ScratchDirectory(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        // Its owner removes what stays when it starts again.
        let _ = remove_tree(&self.0);
    }
}

/// How much of its disk a staging directory may take.
#[derive(Clone, Copy)]
pub enum StagingLimit {
    /// The copies are removed after their transfer, and take at most so many bytes.
    Temporary(u64),
    /// The copies become the files of a clone.
    Lasting,
}

/// It is removed when this is dropped. The copies in it are named by numbers.
pub struct StagingDirectory {
    directory: ScratchDirectory,
    disk: CopyDisk,
    limit: StagingLimit,
    /// Exists from the first copy on.
    watch: OnceLock<Arc<StagingWatch>>,
}

impl StagingDirectory {
    /// `path` must be on `disk`.
    pub fn create(path: PathBuf, disk: &CopyDisk, limit: StagingLimit) -> io::Result<StagingDirectory> {
        let directory = ScratchDirectory::create(path)?;
        Ok(StagingDirectory { directory, disk: disk.clone(), limit, watch: OnceLock::new() })
    }

    /// How many more bytes copies may take.
    pub(crate) fn room(&self) -> u64 {
        let held = self.watch.get().map_or(0, |watch| watch.held());
        match self.limit {
            StagingLimit::Temporary(limit) => {
                self.disk.temporary_room(held).unwrap_or(0).min(limit.saturating_sub(held))
            }
            StagingLimit::Lasting => self.disk.room().map_or(0, |room| room.n_bytes),
        }
    }

    /// Fails if the copies have been given up. What was read of them before a call that succeeds is intact.
    pub(crate) fn check_kept(&self) -> io::Result<()> {
        match self.watch.get().and_then(|watch| watch.why_emptied.get()) {
            Some(why) => Err(io::Error::new(io::ErrorKind::StorageFull, why.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn path_of(&self, number: u64) -> PathBuf {
        self.directory.path().join(number.to_string())
    }

    /// Opens a copy, which is created if it is missing.
    pub(crate) fn open(&self, number: u64) -> io::Result<File> {
        if self.watch.get().is_none() {
            let _ = self.watch.set(StagingWatch::start(self.directory.path(), &self.disk)?);
        }
        self.open_unwatched(number)
    }

    fn open_unwatched(&self, number: u64) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(self.path_of(number))
    }

    /// Creates a file that disappears when it is closed.
    pub(crate) fn unnamed_file(&self) -> io::Result<File> {
        let flags = nix::libc::O_TMPFILE;
        OpenOptions::new().read(true).write(true).mode(0o600).custom_flags(flags).open(self.directory.path())
    }

    pub(crate) fn remove(&self, number: u64) {
        // What stays goes with the directory.
        let _ = fs::remove_file(self.path_of(number));
    }

    /// Returns whether the new copy `number` could be made as a reflink.
    pub(crate) fn reflink(&self, number: u64, source: &File) -> bool {
        let is_made = self.open(number).is_ok_and(|target| reflink(source, &target));
        if !is_made {
            self.remove(number);
        }
        is_made
    }

    /// Tries that with the copy number 0, which it removes again.
    pub(crate) fn can_reflink(&self, source: &File) -> bool {
        let is_made = self.open_unwatched(0).is_ok_and(|target| reflink_start(source, &target));
        self.remove(0);
        is_made
    }

    /// Makes a copy or brings it up to date. If it does not fit, it is removed and the answer is `None`.
    pub(crate) fn copy(
        &self,
        number: u64,
        (source, found): (&File, &Metadata),
        check: ProgressCheck<'_>,
    ) -> io::Result<Option<File>> {
        let full = || Err(io::Error::from(io::ErrorKind::StorageFull));
        let copy = || {
            let target = self.open(number)?;
            let growth = space_of(found).saturating_sub(space_of(&target.metadata()?));
            if growth > 0 && growth > self.room() {
                full()?;
            }
            let n_steps = AtomicU64::new(1);
            let check = || {
                let looks = growth > 0 && n_steps.fetch_add(1, Ordering::Relaxed).is_multiple_of(STEPS_PER_LOOK);
                if looks && self.room() == 0 { full() } else { check() }
            };
            update_copy(source, &target, found.len(), &check).map(|()| target)
        };
        self.unless_full(number, copy())
    }

    /// Takes the outcome of writing a copy. If the copy did not fit, it is removed and the answer is `None`.
    pub(crate) fn unless_full<T>(&self, number: u64, written: io::Result<T>) -> io::Result<Option<T>> {
        self.check_kept()?;
        match written {
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                self.remove(number);
                Ok(None)
            }
            written => written.map(Some),
        }
    }
}

/// What a staging directory shares with the thread that watches its disk.
struct StagingWatch {
    path: PathBuf,
    disk: CopyDisk,
    /// The free bytes before the first copy.
    available_before: u64,
    /// Is set before the first copy is emptied.
    why_emptied: OnceLock<String>,
}

impl StagingWatch {
    fn start(path: &Path, disk: &CopyDisk) -> io::Result<Arc<StagingWatch>> {
        let watch = Arc::new(StagingWatch {
            path: path.to_owned(),
            disk: disk.clone(),
            available_before: disk.available()?,
            why_emptied: OnceLock::new(),
        });

        let weak = Arc::downgrade(&watch);
        task::isolated_thread("staging watch", move || StagingWatch::run(&weak))?;
        Ok(watch)
    }

    /// Returns what the disk has lost since the first copy. The size of the copies would not do: a reflink takes space
    /// only when the application overwrites its file.
    fn held(&self) -> u64 {
        self.available_before.saturating_sub(self.disk.available().unwrap_or(0))
    }

    fn run(weak: &Weak<StagingWatch>) {
        loop {
            std::thread::sleep(WATCH_INTERVAL);
            let Some(watch) = weak.upgrade() else { return };

            if let Err(error) = watch.disk.check_held(watch.held())
                && error.kind() == io::ErrorKind::StorageFull
            {
                let _ = watch.why_emptied.set(error.to_string());
                return watch.empty_copies();
            }
        }
    }

    /// Truncates the copies, because removing a file that is open would free nothing.
    fn empty_copies(&self) {
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            let _ = OpenOptions::new().write(true).truncate(true).open(entry.path());
        }
    }
}

pub(crate) fn space_of(found: &Metadata) -> u64 {
    FileStatus::from(found).space()
}
