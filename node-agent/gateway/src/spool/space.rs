//! The memory and the disk that all spools share.
//!
//! A namespace may hold as much of the disk as is left for others, and a client half as much. So whoever comes next finds room,
//! however many are there already.

use std::{
    collections::HashMap,
    fs::{self, File},
    hash::Hash,
    io,
    net::IpAddr,
    os::unix::fs::DirBuilderExt,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use copepod_base::{
    disk::{DiskPolicy, DiskReading},
    lock,
};
use nix::{
    fcntl::{OFlag, openat},
    sys::stat::Mode,
    unistd::{UnlinkatFlags, unlinkat},
};

use crate::privileges;

/// Beyond this, short bodies go to the disk too.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// One client then has 10 GiB, and one namespace 15.
const DISK_BYTES_MAX: u64 = 30 << 30;

/// The largest body that can be buffered.
pub const BUFFERED_BYTES_MAX: u64 = DISK_BYTES_MAX / 3;

/// Files are counted in these steps, which bounds their number too.
const STEP_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub enum SpoolRefusal {
    /// This body alone is more than a client may hold.
    TooLarge,
    /// There may be room when others have ended.
    Busy,
    /// The file system cannot spare the room, even for this body alone.
    DiskShort,
    Disk(io::Error),
}

impl From<io::Error> for SpoolRefusal {
    fn from(error: io::Error) -> SpoolRefusal {
        SpoolRefusal::Disk(error)
    }
}

#[derive(Debug, Default)]
pub struct SpoolSpace {
    /// Without it there is only memory.
    directory: Option<File>,
    n_memory_bytes: AtomicUsize,
    disk: Mutex<DiskShares>,
    policy: Mutex<DiskPolicy>,
}

#[derive(Debug, Default)]
struct DiskShares {
    n_bytes: u64,
    by_namespace: HashMap<String, u64>,
    by_client: HashMap<IpAddr, u64>,
}

#[derive(Debug)]
struct Holder {
    namespace: String,
    client: IpAddr,
}

/// What one spool holds, until this is dropped.
#[derive(Debug)]
pub struct SpoolLease {
    space: Arc<SpoolSpace>,
    holder: Holder,
    n_memory_bytes: AtomicUsize,
    n_disk_bytes: AtomicU64,
}

impl SpoolSpace {
    /// Must be called while the gateway still has its rights. Afterwards it reaches the directory only through this.
    pub fn open(path: &Path) -> io::Result<SpoolSpace> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        let directory = File::open(path)?;
        privileges::hand_over(&directory)?;
        Ok(SpoolSpace { directory: Some(directory), ..SpoolSpace::default() })
    }

    pub fn lease(self: &Arc<SpoolSpace>, namespace: &str, client: IpAddr) -> SpoolLease {
        SpoolLease {
            space: self.clone(),
            holder: Holder { namespace: namespace.to_owned(), client: copepod_primitives::cidr::client_key(client) },
            n_memory_bytes: AtomicUsize::new(0),
            n_disk_bytes: AtomicU64::new(0),
        }
    }

    fn directory(&self) -> io::Result<&File> {
        self.directory.as_ref().ok_or_else(|| io::Error::other("the gateway has no directory for bodies"))
    }

    /// Sets the node's policy for the disk, which the agent sends whenever it connects.
    pub fn set_policy(&self, policy: DiskPolicy) {
        *lock(&self.policy) = policy;
    }
}

impl DiskShares {
    /// Lets a spool that has `n_own` bytes grow by `n_more`.
    fn take(&mut self, holder: &Holder, n_own: u64, n_more: u64, n_spare: u64) -> Result<(), SpoolRefusal> {
        let n_usable = DISK_BYTES_MAX.min(self.n_bytes.saturating_add(n_spare));
        let n_left = n_usable.saturating_sub(self.n_bytes + n_more);
        let of_namespace = self.by_namespace.get(&holder.namespace).unwrap_or(&0) + n_more;
        let of_client = self.by_client.get(&holder.client).unwrap_or(&0) + n_more;
        if of_namespace > n_left || 2 * of_client > n_left {
            return Err(match 3 * (n_own + n_more) {
                n_needed if n_needed > DISK_BYTES_MAX => SpoolRefusal::TooLarge,
                n_needed if n_needed > n_usable => SpoolRefusal::DiskShort,
                _ => SpoolRefusal::Busy,
            });
        }
        self.n_bytes += n_more;
        self.by_namespace.insert(holder.namespace.clone(), of_namespace);
        self.by_client.insert(holder.client, of_client);
        Ok(())
    }

    fn release(&mut self, holder: &Holder, n_bytes: u64) {
        self.n_bytes -= n_bytes;
        subtract(&mut self.by_namespace, &holder.namespace, n_bytes);
        subtract(&mut self.by_client, &holder.client, n_bytes);
    }
}

fn subtract<K: Eq + Hash>(shares: &mut HashMap<K, u64>, key: &K, n_bytes: u64) {
    match shares.get_mut(key) {
        Some(share) if *share > n_bytes => *share -= n_bytes,
        _ => drop(shares.remove(key)),
    }
}

impl SpoolLease {
    pub(super) fn take_memory(&self, n_bytes: usize) -> bool {
        let all = &self.space.n_memory_bytes;
        let has_room = all.fetch_add(n_bytes, Ordering::Relaxed) + n_bytes <= MEMORY_BYTES_MAX;
        match has_room {
            true => self.n_memory_bytes.fetch_add(n_bytes, Ordering::Relaxed),
            false => all.fetch_sub(n_bytes, Ordering::Relaxed),
        };
        has_room
    }

    pub(super) fn release_memory(&self) {
        self.space.n_memory_bytes.fetch_sub(self.n_memory_bytes.swap(0, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Checks that the disk has room for a body of this length. It reserves nothing, because a client may never send what it
    /// declares. Blocks.
    pub(super) fn check_disk(&self, length: u64) -> Result<(), SpoolRefusal> {
        if length > BUFFERED_BYTES_MAX {
            return Err(SpoolRefusal::TooLarge);
        }

        let disk = DiskReading::of_file(self.space.directory()?)?;
        let policy = *lock(&self.space.policy);
        let n_held = lock(&self.space.disk).n_bytes;
        let n_usable = n_held.saturating_add(policy.upload_room(disk, n_held));
        DiskShares::default().take(&self.holder, 0, length, n_usable)
    }

    /// Makes room for a file of this length. Blocks.
    pub(super) fn take_disk(&self, length: u64) -> Result<(), SpoolRefusal> {
        let n_own = self.n_disk_bytes.load(Ordering::Relaxed);
        let n_more = length.next_multiple_of(STEP_BYTES).saturating_sub(n_own);
        if n_more > 0 {
            let disk = DiskReading::of_file(self.space.directory()?)?;
            let policy = *lock(&self.space.policy);
            let mut shares = lock(&self.space.disk);
            let n_spare = policy.upload_room(disk, shares.n_bytes);
            shares.take(&self.holder, n_own, n_more, n_spare)?;
            self.n_disk_bytes.fetch_add(n_more, Ordering::Relaxed);
        }
        Ok(())
    }

    pub(super) fn release_disk(&self) {
        let n_bytes = self.n_disk_bytes.swap(0, Ordering::Relaxed);
        if n_bytes > 0 {
            lock(&self.space.disk).release(&self.holder, n_bytes);
        }
    }

    /// The file loses its name at once, so its content goes with the process. Blocks.
    pub(super) fn create_file(&self) -> io::Result<File> {
        let directory = self.space.directory()?;
        let name = format!("{:032x}", rand::random::<u128>());
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
        let file = openat(directory, name.as_str(), flags, Mode::S_IRUSR | Mode::S_IWUSR)?;
        unlinkat(directory, name.as_str(), UnlinkatFlags::NoRemoveDir)?;
        Ok(file.into())
    }
}

impl Drop for SpoolLease {
    fn drop(&mut self) {
        self.release_memory();
        self.release_disk();
    }
}

#[cfg(test)]
mod tests {
    use copepod_base::disk::DiskFloor;

    use super::*;

    fn holder(namespace: &str, client: u8) -> Holder {
        Holder { namespace: namespace.to_owned(), client: IpAddr::from([192, 0, 2, client]) }
    }

    /// How many bytes a new spool gets of a disk that can spare 900, and why no more.
    fn fill(shares: &mut DiskShares, holder: &Holder) -> (u64, SpoolRefusal) {
        let mut n_own = 0;
        loop {
            match shares.take(holder, n_own, 1, 900 - shares.n_bytes) {
                Ok(()) => n_own += 1,
                Err(error) => return (n_own, error),
            }
        }
    }

    #[test]
    fn no_client_and_no_namespace_takes_the_room_of_others() {
        let mut shares = DiskShares::default();
        assert!(matches!(fill(&mut shares, &holder("a", 0)), (300, SpoolRefusal::DiskShort)));
        assert!(matches!(fill(&mut shares, &holder("b", 0)), (0, SpoolRefusal::Busy)));
        let n_of_others: u64 = (1..100).map(|client| fill(&mut shares, &holder("a", client)).0).sum();
        assert_eq!(n_of_others, 150);
        assert!(matches!(fill(&mut shares, &holder("b", 100)), (150, SpoolRefusal::Busy)));
        for (holder, n_bytes) in [(holder("a", 0), 300), (holder("a", 1), 150), (holder("b", 100), 150)] {
            shares.release(&holder, n_bytes);
        }
        assert!(shares.n_bytes == 0 && shares.by_namespace.is_empty() && shares.by_client.is_empty());
    }

    #[test]
    fn a_body_is_too_large_only_if_no_disk_would_take_it() {
        let take = |n_bytes, n_spare| DiskShares::default().take(&holder("a", 0), 0, n_bytes, n_spare);
        assert!(matches!(take(STEP_BYTES, 0), Err(SpoolRefusal::DiskShort)));
        assert!(matches!(take(DISK_BYTES_MAX / 3 + 1, u64::MAX), Err(SpoolRefusal::TooLarge)));
    }

    #[test]
    fn the_policy_of_the_node_limits_a_spool() {
        let directory = tempfile::tempdir().unwrap();
        let space = Arc::new(SpoolSpace { directory: File::open(directory.path()).ok(), ..SpoolSpace::default() });
        let lease = space.lease("a", IpAddr::from([192, 0, 2, 1]));
        let available = DiskReading::of(directory.path()).unwrap().available;
        let length = (available / 50).min(DISK_BYTES_MAX / 4);

        let everything = DiskFloor { amount: u64::MAX, ..DiskFloor::default() };
        space.set_policy(DiskPolicy { bytes: everything, ..DiskPolicy::default() });
        assert!(matches!(lease.take_disk(length), Err(SpoolRefusal::DiskShort)));

        space.set_policy(DiskPolicy::default());
        assert!(lease.take_disk(length).is_ok());
    }

    #[test]
    fn memory_is_bounded_and_returns_with_its_lease() {
        let space = Arc::new(SpoolSpace::default());
        let lease = || space.lease("a", IpAddr::from([192, 0, 2, 1]));
        let first = lease();
        assert!(first.take_memory(MEMORY_BYTES_MAX) && !lease().take_memory(1));
        drop(first);
        assert!(lease().take_memory(MEMORY_BYTES_MAX));
    }
}
