//! Keeps downloads and unpacked layers from filling the disk.

use std::{
    io::{self, BufRead, Read},
    path::Path,
};

use copepod_base::disk::{self, DiskReading, NotEnoughSpace};

use crate::{ImageError, Store};

/// How much of a layer is downloaded or unpacked between two readings of the free space.
pub(crate) const BYTES_PER_READING: u64 = 1 << 20;

impl Store {
    pub(crate) fn disk(&self) -> Result<DiskReading, ImageError> {
        DiskReading::of(self.dir()).map_err(ImageError::io(self.dir().display().to_string()))
    }

    /// Checks that `needed` more bytes of an image that a pod waits for fit on the disk.
    pub(crate) fn check_space_for_pod(&self, needed: u64) -> Result<(), ImageError> {
        let disk = self.disk()?;
        let kept_free = disk::image_floor(disk);

        if needed > disk.available - kept_free {
            let shortage = NotEnoughSpace { needed, available: disk.available, kept_free };
            return Err(ImageError::NoRoom(format!("not enough disk space for this image: {shortage}")));
        }
        Ok(())
    }
}

/// An archive that fails once unpacking it has used up the space for images.
///
/// A manifest does not state the unpacked size of a layer, so this cannot be checked in advance.
pub(super) struct GuardedArchive<'a> {
    archive: &'a mut dyn BufRead,
    directory: &'a Path,
    available_at_start: u64,
    kept_free: u64,
    consumed: u64,
    next_reading_at: u64,
    is_stopped: bool,
}

impl<'a> GuardedArchive<'a> {
    pub fn new(store: &'a Store, archive: &'a mut dyn BufRead) -> Result<GuardedArchive<'a>, ImageError> {
        let disk = store.disk()?;

        Ok(GuardedArchive {
            archive,
            directory: store.dir(),
            available_at_start: disk.available,
            kept_free: disk::image_floor(disk),
            consumed: 0,
            next_reading_at: BYTES_PER_READING,
            is_stopped: false,
        })
    }

    /// Returns the reason if the archive was stopped. The error of its reader would blame the archive instead.
    pub fn finish(self) -> Result<(), ImageError> {
        if !self.is_stopped {
            return Ok(());
        }
        Err(ImageError::NoRoom(format!(
            "not enough disk space to unpack this image: the disk has {} free, and {} must stay free for running \
             applications",
            disk::DiskBytes(self.available_at_start),
            disk::DiskBytes(self.kept_free)
        )))
    }
}

impl BufRead for GuardedArchive<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.consumed >= self.next_reading_at {
            self.next_reading_at = self.consumed + BYTES_PER_READING;
            self.is_stopped |= DiskReading::of(self.directory)?.available < self.kept_free;
        }
        if self.is_stopped {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.archive.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.consumed += amount as u64;
        self.archive.consume(amount);
    }
}

impl Read for GuardedArchive<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(buffer)?;
        self.consume(length);
        Ok(length)
    }
}
