//! Tells a pass which entries can have changed since the pass before, so that a pause need not visit the others.
//!
//! Watching each directory with inotify is not enough. It misses a write through a hard link that has come and gone, and
//! the number of watches is limited. So one fanotify mark covers the file system. Its events identify inodes, and a pass
//! registers each inode here before it reads anything of it. An event then selects all paths of its inode. A name that was
//! added or removed selects everything below that name, which covers new and renamed directories.
//!
//! No event reports a write through a mapping or by asynchronous I/O. But those need a file that is open for writing.
//! If it was opened after it was registered, that is an event. If it was open already, the kernel refuses a read lease on
//! it. Either way the next pass visits the file, and asks for a lease again.
//!
//! Whenever an event may be missing, the watch fails for good, and the snapshot walks the complete tree.

use std::{
    collections::HashSet,
    fs::{File, Metadata},
    io, mem,
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::{lock, task};
use nix::{
    libc,
    sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs},
};

use super::{
    fanotify::{FanotifyQueue, InodeEvent, handle_of},
    inode_paths::{InodeKey, InodePaths},
};
use crate::{
    about,
    descriptors::open_root,
    selection::TreeSelection,
    walk::{LinkNumbers, open_pinned},
};

/// The kernel queues 16,384 events by default, and merges those of one file and process while they wait.
const READ_INTERVAL: Duration = Duration::from_millis(10);

/// A pass causes events itself, and may leave the reading thread no CPU time. So it reads them after so many inodes.
const INODES_BETWEEN_READS: usize = 1024;

/// Bounds the memory for the changes between two passes, counted in the names on their paths.
const NAMES_MAX: usize = 200_000;

/// A selected file takes about so many times the system calls of one in a complete walk. So if readers open a larger
/// share of the files, and more than a few, that walk makes for the shorter pause.
const SELECTED_COST: usize = 4;
const FEW_INODES: usize = 1000;

/// The libc crate does not have it for every target.
const F_SETSIG: libc::c_int = 10;

pub(super) struct TreeWatch {
    events: Arc<Mutex<WatchedEvents>>,
    /// The inode that was registered last.
    current: InodeKey,
    n_registered: usize,
    /// What the next pass visits even without an event.
    busy_inodes: HashSet<InodeKey>,
    busy_trees: TreeSelection,
    /// The numbers of hard links must be the same in all passes.
    pub links: LinkNumbers,
}

/// What the passes share with the thread that reads events.
struct WatchedEvents {
    queue: FanotifyQueue,
    paths: InodePaths,
    /// The inodes, and the names in directories, with an event since the start of the last pass.
    inodes: HashSet<InodeKey>,
    names: HashSet<(InodeKey, Vec<u8>)>,
    /// Whether any of those events was more than the opening of a file.
    has_changes: bool,
    failure: Option<String>,
}

impl TreeWatch {
    /// Starts a watch that knows no inode yet. The next pass must visit the complete tree.
    pub fn start(root: &Path, n_files_expected: usize) -> io::Result<TreeWatch> {
        let root = File::from(open_root(root)?);
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&fstatfs(&root)?.filesystem_type()) {
            return Err(io::Error::other("the volume is not on ext4 or XFS"));
        }

        let events = Arc::new(Mutex::new(WatchedEvents {
            queue: FanotifyQueue::open(&root).map_err(about("fanotify is not available"))?,
            paths: InodePaths::with_capacity(n_files_expected),
            inodes: HashSet::new(),
            names: HashSet::new(),
            has_changes: false,
            failure: None,
        }));

        // The thread is the last owner, because closing the queue takes milliseconds that must not add to a pause.
        let shared = events.clone();
        task::isolated_thread("volume watch", move || {
            while Arc::strong_count(&shared) > 1 {
                lock(&shared).read();
                std::thread::sleep(READ_INTERVAL);
            }
        })?;

        Ok(TreeWatch {
            events,
            current: 0,
            n_registered: 0,
            busy_inodes: HashSet::new(),
            busy_trees: TreeSelection::entry_only(),
            links: LinkNumbers::new(),
        })
    }

    /// Notices the changes of an inode from now on.
    pub fn register(&mut self, inode: &File, path: &[Vec<u8>]) {
        let handle = handle_of(inode);
        let mut events = lock(&self.events);
        match handle {
            Ok(handle) => {
                self.current = events.paths.key(&handle);
                events.paths.add(self.current, path);
            }
            Err(error) => events.failure = Some(format!("a file has no handle: {error}")),
        }

        self.n_registered += 1;
        if self.n_registered.is_multiple_of(INODES_BETWEEN_READS) {
            events.read();
        }
    }

    /// Checks whether the inode that was registered last can change without an event.
    pub fn inspect(&mut self, inode: &File, found: &Metadata, path: &[Vec<u8>], is_old: bool) {
        if found.is_file() && (!is_old || may_have_writer(inode)) {
            self.revisit_inode();
        }

        // This is how overlayfs creates its work directory. Some kernels report no writes to its upper layer.
        if found.is_dir() && found.mode() & 0o777 == 0 && path.last().is_some_and(|name| name == b"work") {
            lock(&self.events).failure = Some("the volume has layers of an overlay file system".to_owned());
        }
    }

    /// Makes the next pass visit the inode that was registered last.
    pub fn revisit_inode(&mut self) {
        self.busy_inodes.insert(self.current);
    }

    /// Makes the next pass visit an entry and everything below it.
    pub fn revisit_tree(&mut self, path: &[Vec<u8>]) {
        self.busy_trees.add_tree(path);
    }

    /// Returns what the pass that begins now has to visit.
    pub fn next_selection(&mut self, is_last: bool) -> io::Result<TreeSelection> {
        let mut events = lock(&self.events);
        events.read();

        let mut selection = mem::replace(&mut self.busy_trees, TreeSelection::entry_only());
        events.inodes.extend(mem::take(&mut self.busy_inodes));
        if is_last {
            check_size(events.inodes.len(), FEW_INODES.max(events.paths.n_inodes() / SELECTED_COST))?;
        }
        events.select(&mut selection)?;

        events.inodes = HashSet::new();
        events.names = HashSet::new();
        events.has_changes = false;
        Ok(selection)
    }

    /// Returns the files that were opened since the last pass began, or `None` if more than that may have happened.
    pub fn opened_files(&self) -> Option<TreeSelection> {
        let mut events = lock(&self.events);
        events.read();

        let mut selection = TreeSelection::entry_only();
        (!events.has_changes && events.select(&mut selection).is_ok()).then_some(selection)
    }

    /// Reads no events during `work`, like a thread that gets no CPU time.
    #[cfg(test)]
    pub fn stall_during(&self, work: impl FnOnce()) {
        let _events = lock(&self.events);
        work();
    }
}

impl WatchedEvents {
    fn read(&mut self) {
        if self.failure.is_some() {
            return;
        }

        let drained = self.queue.drain(&mut |handle, event| {
            let inode = self.paths.key(handle);
            if !self.paths.contains(inode) {
                return;
            }

            self.has_changes |= !matches!(event, InodeEvent::Opened);
            match event {
                InodeEvent::Name(name) => self.names.insert((inode, name.to_vec())),
                InodeEvent::Opened | InodeEvent::Changed => self.inodes.insert(inode),
            };
        });
        self.failure = drained.and(check_size(self.names.len(), NAMES_MAX)).err().map(|error| error.to_string());
    }

    /// Adds the paths of all events to a selection.
    fn select(&self, selection: &mut TreeSelection) -> io::Result<()> {
        if let Some(failure) = &self.failure {
            return Err(io::Error::other(failure.clone()));
        }

        let mut n_names = 0;
        for path in self.inodes.iter().flat_map(|inode| self.paths.of(*inode)) {
            selection.add_entry(&path);
            n_names += path.len();
            check_size(n_names, NAMES_MAX)?;
        }

        for (directory, name) in &self.names {
            for mut path in self.paths.of(*directory) {
                path.push(name.clone());
                selection.add_tree(&path);
                n_names += path.len();
                check_size(n_names, NAMES_MAX)?;
            }
        }
        Ok(())
    }
}

fn check_size(count: usize, limit: usize) -> io::Result<()> {
    if count > limit {
        return Err(io::Error::other("too many files are in use"));
    }
    Ok(())
}

/// Returns `false` only if no process has the file open or mapped for writing.
///
/// The lease lasts from one system call to the next. A process that opens the file for writing just then waits for that
/// long, or gets `EWOULDBLOCK` if it asked not to wait. So files that have changed recently are not tested.
fn may_have_writer(inode: &File) -> bool {
    let Ok(file) = open_pinned(inode) else { return true };
    let descriptor = file.as_raw_fd();

    // Such a process also causes a signal. SIGIO, the default, would end this process, whereas SIGURG is ignored.
    // SAFETY: the descriptor is open, and the calls take no pointer.
    unsafe {
        libc::fcntl(descriptor, F_SETSIG, libc::SIGURG) != 0
            || libc::fcntl(descriptor, libc::F_SETLEASE, libc::F_RDLCK) != 0
            || libc::fcntl(descriptor, libc::F_SETLEASE, libc::F_UNLCK) != 0
    }
}
