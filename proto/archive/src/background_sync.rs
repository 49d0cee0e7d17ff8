//! Has the disk write the small files of a tree while more of them arrive, so that the sync at the end is short. A sync
//! of the file system joins the writes of many files, which a request for each file would not.

use std::{
    io,
    os::fd::OwnedFd,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use copepod_base::task;
use nix::unistd::syncfs;

use crate::descriptors::reopen_directory;

/// Fewer files delay the last sync by some hundredths of a second.
const FILES_MIN: u32 = 1000;

/// A sync also writes the data of all others who use the file system.
const INTERVAL: Duration = Duration::from_secs(1);

/// It makes nothing durable that a caller may count on. Dropping it waits for a sync that has begun.
pub(crate) struct BackgroundSync {
    /// When the last sync began, or else the tree.
    began: Instant,
    /// Since then.
    n_files: u32,
    running: Option<JoinHandle<io::Result<()>>>,
}

impl BackgroundSync {
    pub fn new(now: Instant) -> BackgroundSync {
        BackgroundSync { began: now, n_files: 0, running: None }
    }

    /// Counts a file that was written to the file system of `directory`. Fails if an earlier sync has failed.
    pub fn add_file(&mut self, directory: &OwnedFd, now: Instant) -> io::Result<()> {
        self.n_files += 1;
        let is_due = self.n_files >= FILES_MIN && now.duration_since(self.began) >= INTERVAL;
        if !is_due || self.running.as_ref().is_some_and(|sync| !sync.is_finished()) {
            return Ok(());
        }
        self.wait()?;
        self.began = now;
        self.n_files = 0;
        // Without a descriptor or a thread, the last sync only takes longer.
        self.running = begin_sync(directory).ok();
        Ok(())
    }

    /// The kernel reports some failures only to the first sync that meets them, so none may be dropped.
    pub fn wait(&mut self) -> io::Result<()> {
        let Some(sync) = self.running.take() else { return Ok(()) };
        sync.join().unwrap_or_else(|_| Err(io::Error::other("internal error in a thread that syncs files")))
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        // The thread's descriptor would keep the volume from being unmounted. The tree is given up anyway.
        let _ = self.wait();
    }
}

fn begin_sync(directory: &OwnedFd) -> io::Result<JoinHandle<io::Result<()>>> {
    let directory = reopen_directory(directory)?;
    task::isolated_thread("volume sync", move || syncfs(&directory).map_err(io::Error::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors::open_root;

    #[test]
    fn a_sync_needs_both_files_and_time_and_the_failure_of_the_one_before_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let directory = open_root(directory.path()).unwrap();
        let start = Instant::now();
        for (n_files, later) in [(FILES_MIN - 1, INTERVAL), (FILES_MIN, INTERVAL / 2)] {
            let mut sync = BackgroundSync::new(start);
            for _ in 0..n_files {
                sync.add_file(&directory, start + later).unwrap();
            }
            assert!(sync.running.is_none());

            let failed = std::thread::spawn(|| Err(io::Error::from(io::ErrorKind::StorageFull)));
            while !failed.is_finished() {
                std::thread::yield_now();
            }
            sync.running = Some(failed);
            assert_eq!(sync.add_file(&directory, start + INTERVAL).unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }
}
