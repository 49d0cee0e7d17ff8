//! Has the disk write small files and inodes while more of a tree arrives.
//!
//! Left alone, they would all wait for the final sync. Writing each file separately would cost a request per file, which
//! rented disks limit. A sync of the file system joins them, so one runs in the background now and then. It promises
//! nothing: only the final sync makes the tree durable.

use std::{os::fd::OwnedFd, thread::JoinHandle};

use copepod_base::task;
use nix::unistd::syncfs;

use crate::descriptors::reopen_directory;

/// Enough for the kernel to join their writes, and few enough for a short final sync.
const ENTRIES_PER_SYNC: usize = 1000;

#[derive(Default)]
pub(crate) struct EarlySync {
    /// The entries since the last sync began.
    n_entries: usize,
    last: Option<JoinHandle<()>>,
}

impl EarlySync {
    /// Counts a new entry on the file system of `directory`. Starts a sync if one is due and the last one has ended.
    pub fn count_entry(&mut self, directory: &OwnedFd) {
        self.n_entries += 1;
        if self.n_entries < ENTRIES_PER_SYNC || self.last.as_ref().is_some_and(|last| !last.is_finished()) {
            return;
        }
        self.n_entries = 0;

        // The kernel reports a failed write once for each open file. A duplicate of `directory` would take that report
        // away from the final sync.
        let started =
            reopen_directory(directory).and_then(|own| task::isolated_thread("early sync", move || _ = syncfs(own)));

        // Without it, the final sync only takes longer.
        self.last = started.ok();
    }
}

impl Drop for EarlySync {
    fn drop(&mut self) {
        // Its descriptor would keep the file system from being unmounted.
        if let Some(last) = self.last.take() {
            let _ = last.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::descriptors::open_root;

    #[test]
    fn a_sync_begins_after_enough_entries_and_never_beside_another() {
        let directory = tempfile::tempdir().unwrap();
        let root = open_root(directory.path()).unwrap();
        let mut sync = EarlySync::default();

        (1..ENTRIES_PER_SYNC).for_each(|_| sync.count_entry(&root));
        assert!(sync.last.is_none());

        let (end, ended) = std::sync::mpsc::channel::<()>();
        sync.last = Some(std::thread::spawn(move || _ = ended.recv()));
        sync.count_entry(&root);
        assert_eq!(sync.n_entries, ENTRIES_PER_SYNC);

        drop(end);
        sync.last.take().unwrap().join().unwrap();
        sync.count_entry(&root);
        assert!(sync.last.is_some() && sync.n_entries == 0);
    }
}
