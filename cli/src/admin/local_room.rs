//! Keeps the commands that write to this machine from filling its disk.

use std::{
    io::{self, Read, Write},
    path::Path,
};

use copepod_archive::{DiskSpace, RoomClaim, machine_disk, size_for_people};

/// Checks that `size` may be added at `path`.
pub fn check(path: &Path, size: DiskSpace) -> io::Result<()> {
    machine_disk(path).check(size, DiskSpace::default()).map_err(|error| refusal(path, &error))
}

fn refusal(path: &Path, error: &io::Error) -> io::Error {
    let place = path.display();
    io::Error::new(error.kind(), format!("not enough disk space for {place}: {error}; free some, or use another disk"))
}

/// Writes a file of unknown size, and fails before it takes the space that applications need.
pub struct BoundedWriter<W> {
    pub file: W,
    pub room: RoomClaim,
}

impl<W: Write> Write for BoundedWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.room.spend_bytes(bytes.len() as u64)?;
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Reads data that is written to `path` once it is complete, and fails as soon as there is more than fits there.
pub struct BoundedReader<'a, R> {
    source: R,
    path: &'a Path,
    room: u64,
    n_read: u64,
}

impl<'a, R> BoundedReader<'a, R> {
    pub fn new(source: R, path: &'a Path) -> io::Result<BoundedReader<'a, R>> {
        Ok(BoundedReader { source, path, room: machine_disk(path).room()?.n_bytes, n_read: 0 })
    }

    /// Fails if what has been read does not fit.
    pub fn check(&self) -> io::Result<()> {
        if self.n_read <= self.room {
            return Ok(());
        }

        let why = format!("it needs more than the {} that running applications can spare", size_for_people(self.room));
        Err(refusal(self.path, &io::Error::new(io::ErrorKind::StorageFull, why)))
    }
}

impl<R: Read> Read for BoundedReader<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(into)?;
        self.n_read += length as u64;
        self.check().map(|()| length)
    }
}
