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

use copepod_base::lock;
use nix::{
    fcntl::{OFlag, openat},
    sys::{stat::Mode, statvfs::fstatvfs},
    unistd::{UnlinkatFlags, unlinkat},
};

use crate::privileges;

/// Beyond this, short bodies go to the disk too.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// One client then has 10 GiB, and one namespace 15.
const DISK_BYTES_MAX: u64 = 30 << 30;

/// Files are counted in these steps, which bounds their number too.
const STEP_BYTES: u64 = 1 << 20;

/// By default nodes evict pods below this, so large uploads stop here.
const FREE_PERCENT_MIN: u64 = 15;

/// So much of the free space is for spools however full the disk is, which lets small uploads go on.
const ASSURED_PERCENT_OF_FREE: u64 = 1;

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

    fn disk_room(&self) -> io::Result<DiskRoom> {
        let found = fstatvfs(self.directory()?)?;
        Ok(DiskRoom {
            n_total_bytes: found.blocks().saturating_mul(found.fragment_size()),
            n_free_bytes: found.blocks_available().saturating_mul(found.fragment_size()),
        })
    }
}

struct DiskRoom {
    n_total_bytes: u64,
    n_free_bytes: u64,
}

impl DiskRoom {
    /// How much more the file system can spare for spools that hold `n_held` bytes of it.
    fn n_spare_bytes(&self, n_held: u64) -> u64 {
        let n_above_threshold = self.n_free_bytes.saturating_sub(self.n_total_bytes / 100 * FREE_PERCENT_MIN);
        let n_assured = self.n_free_bytes / 100 * ASSURED_PERCENT_OF_FREE;
        n_above_threshold.max(n_assured.saturating_sub(n_held))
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

    /// Makes room for a file of this length. Blocks.
    pub(super) fn take_disk(&self, length: u64) -> Result<(), SpoolRefusal> {
        let n_own = self.n_disk_bytes.load(Ordering::Relaxed);
        let n_more = length.next_multiple_of(STEP_BYTES).saturating_sub(n_own);
        if n_more > 0 {
            let room = self.space.disk_room()?;
            let mut shares = lock(&self.space.disk);
            let n_spare = room.n_spare_bytes(shares.n_bytes);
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
    fn a_disk_below_the_threshold_spares_a_hundredth_of_its_free_space() {
        let spare = |n_free_bytes, n_held| DiskRoom { n_total_bytes: 100_000, n_free_bytes }.n_spare_bytes(n_held);
        assert_eq!(spare(20_000, 1_000), 5_000);
        assert_eq!(spare(14_000, 0), 140);
        assert_eq!(spare(14_000, 100), 40);
        assert_eq!(spare(14_000, 1_000), 0);
        assert_eq!(spare(0, 0), 0);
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
