//! Disk space that the log holds in advance, so that a full disk can still be fixed through the API.
//!
//! A ballast file does not work. Whatever has filled the disk is still writing, and takes the blocks of a deleted file
//! within milliseconds. So the reserve is allocated to the last segment itself, beyond the end of the file. Appending
//! then needs no free block. The length and the content of the file do not change, so every version can read it.
//!
//! The reserve moves ahead as the log grows. When it cannot, the disk is full, and writes use up the reserve.

use std::io;

use crate::disk::ReplicaDisk;

/// The reserve grows in steps of this part of its size, so that few appends need an allocation.
const N_STEPS: u64 = 32;

/// File systems allocate no less than this.
const BLOCK_BYTES: u64 = 4096;

/// How much of the log's reserve remains on a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogReserveLeft {
    pub bytes: u64,
    /// The size of the complete reserve.
    pub size: u64,
}

/// The allocated space of the last segment.
pub(super) struct LogReserve {
    /// This is zero on a disk that cannot allocate in advance.
    size: u64,
    /// The offset up to which the segment is known to be allocated.
    allocated: u64,
    /// The offset up to which `probe` has asked for space.
    probed: u64,
    is_disk_full: bool,
}

impl LogReserve {
    pub fn new(size: u64) -> LogReserve {
        LogReserve { size, allocated: 0, probed: 0, is_disk_full: false }
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Returns what remains behind a segment of this length, if the disk is full.
    pub fn left(&self, length: u64) -> Option<LogReserveLeft> {
        let bytes = self.allocated.saturating_sub(length).min(self.size);
        self.is_disk_full.then_some(LogReserveLeft { bytes, size: self.size })
    }

    /// Notes that the last segment is another file, or was truncated.
    pub fn forget(&mut self) {
        self.allocated = 0;
        self.probed = 0;
    }

    /// Refills the reserve if a frame that ends at `end` would reach into it.
    pub fn prepare_append(&mut self, disk: &mut impl ReplicaDisk, name: &str, length: u64, end: u64) {
        if self.allocated < end + self.size {
            self.allocate(disk, name, length, end + self.size + self.step());
        }
    }

    /// Refills the reserve behind a segment of this length.
    pub fn refill(&mut self, disk: &mut impl ReplicaDisk, name: &str, length: u64) {
        self.allocate(disk, name, length, length + self.size + self.step());
    }

    /// Allocates one more block, so that a log that does not grow finds out whether the disk is full. Repeated calls at
    /// most double the reserve.
    pub fn probe(&mut self, disk: &mut impl ReplicaDisk, name: &str, length: u64) {
        self.probed = (self.allocated + BLOCK_BYTES).min(length + 2 * self.size);
        self.refill(disk, name, length);
    }

    fn step(&self) -> u64 {
        (self.size / N_STEPS).next_multiple_of(BLOCK_BYTES)
    }

    /// Allocates step by step. A step that is allocated already succeeds on a full disk, which is how a restarted
    /// server finds out how much is left.
    fn allocate(&mut self, disk: &mut impl ReplicaDisk, name: &str, length: u64, target: u64) {
        if self.size == 0 {
            return;
        }

        let target = target.max(self.probed).next_multiple_of(BLOCK_BYTES);
        self.allocated = self.allocated.max(length);
        while self.allocated < target {
            let n_bytes = self.step().min(target - self.allocated);
            match disk.allocate(name, self.allocated, n_bytes) {
                Ok(()) => self.allocated += n_bytes,
                Err(error) => return self.note_failure(&error),
            }
        }

        if std::mem::take(&mut self.is_disk_full) {
            tracing::info!("the disk has free space again, and the reserve of the Raft log is complete");
        }
    }

    fn note_failure(&mut self, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                if !std::mem::replace(&mut self.is_disk_full, true) {
                    tracing::error!("the disk is full; the Raft log continues in its reserve");
                }
            }
            io::ErrorKind::Unsupported => {
                tracing::warn!("this file system cannot allocate space in advance; a full disk will stop all writes");
                *self = LogReserve::new(0);
            }
            // The next append reports a broken disk.
            _ => tracing::debug!(%error, "failed to allocate the reserve of the Raft log"),
        }
    }
}
