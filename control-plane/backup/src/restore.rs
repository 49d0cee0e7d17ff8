//! Reads the volumes of a backup: to check them, to write them to this machine, or to send them to their nodes.

use std::{
    io::{self, Read},
    path::Path,
    time::{Duration, Instant},
};

use copepod_archive::{
    ArchiveRecord, DiskSpace, RecordSource, RecordVerifier, TreeChecker, TreeExtractor, TreeTotals, VolumeLink,
    machine_disk, malformed, space_of_record, space_sum,
};

use crate::{SavedImage, SavedVolume};

/// A checkpoint finds out that the node has failed, but the transfer stands still until it is answered. So the next one
/// follows after both this much data and this much time.
const CHECKPOINT_BYTES: usize = 32 << 20;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// One backup, read from its beginning to its end. Any part may be skipped.
pub trait BackupReader: Send {
    /// The claims that it was to save.
    fn claims(&self) -> Vec<SavedVolume>;
    /// The backup of the state alone. It comes first.
    fn state(&mut self) -> Box<dyn Read + '_>;
    fn next_volume(&mut self) -> io::Result<Option<SavedVolume>>;
    /// The next record of that volume's tree. Chunks come with their bytes.
    fn next_record(&mut self) -> io::Result<ArchiveRecord>;
    /// Goes back to the beginning of a volume whose restore has failed, if the store was unreachable meanwhile and is back.
    /// The same outage has probably broken the link to the cluster. Returns whether the restore should be repeated.
    fn rewind_after_outage(&mut self) -> bool {
        false
    }
    /// A stream has its images last, so there this skips the volumes that are left.
    fn next_image(&mut self) -> io::Result<Option<SavedImage>>;
    /// The blobs of that image, one after the other. Read no more than their sizes.
    fn image_content(&mut self) -> Box<dyn Read + '_>;
}

/// Reads the present volume and verifies every chunk.
pub fn check_volume(backup: &mut dyn BackupReader) -> io::Result<TreeTotals> {
    check_and_measure_volume(backup).map(|(totals, _)| totals)
}

/// Does the same, and also returns what the volume takes of a disk.
pub fn check_and_measure_volume(backup: &mut dyn BackupReader) -> io::Result<(TreeTotals, DiskSpace)> {
    check_and_measure_records(&mut || backup.next_record())
}

/// Does what `check_and_measure_volume` does, for the records of one tree.
pub fn check_and_measure_records(records: RecordSource<'_>) -> io::Result<(TreeTotals, DiskSpace)> {
    let mut checker = TreeChecker::default();
    let mut verifier = RecordVerifier::checking()?;
    let mut size = DiskSpace::default();
    loop {
        let (record, soundness) = verifier.read(records)?;
        if !checker.check(&record)? {
            return Ok((checker.totals, size));
        }
        soundness.map_err(|error| copepod_archive::about(checker.path())(error))?;
        size = space_sum(size, space_of_record(&record));
    }
}

/// Reads the present volume without verifying its chunks, and returns what it takes of a disk.
pub fn measure_volume(backup: &mut dyn BackupReader) -> io::Result<DiskSpace> {
    let mut checker = TreeChecker::default();
    let mut size = DiskSpace::default();
    loop {
        let record = backup.next_record()?;
        if !checker.check(&record)? {
            return Ok(size);
        }
        size = space_sum(size, space_of_record(&record));
    }
}

/// Writes the present volume into a directory, in place of what is there.
pub fn extract_volume(backup: &mut dyn BackupReader, directory: &Path) -> io::Result<TreeTotals> {
    let room = machine_disk(directory).claim();
    let mut extractor = TreeExtractor::begin(directory)?;
    extractor.write_all(&mut || {
        let record = backup.next_record()?;
        room.spend(space_of_record(&record)).map(|()| record)
    })?;
    extractor.commit()
}

/// Sends the present volume to a node that has agreed to restore it, all but its end. The node replaces nothing before
/// that has come, and then answers with the totals. Returns the totals of what was sent.
pub fn send_volume(backup: &mut dyn BackupReader, link: &mut VolumeLink) -> io::Result<TreeTotals> {
    send_records(&mut || backup.next_record(), link)
}

/// Does what `send_volume` does, for the records of one tree.
pub fn send_records(records: RecordSource<'_>, link: &mut VolumeLink) -> io::Result<TreeTotals> {
    let (mut checker, mut n_unconfirmed) = (TreeChecker::default(), 0);
    let mut confirmed = Instant::now();
    loop {
        let record = records()?;
        let goes_on = checker.check(&record)?;
        if goes_on {
            n_unconfirmed += link.queue(&record)?;
        }
        if (n_unconfirmed > CHECKPOINT_BYTES && confirmed.elapsed() > CHECKPOINT_INTERVAL) || !goes_on {
            n_unconfirmed = 0;
            confirmed = Instant::now();
            link.send(&ArchiveRecord::Checkpoint)?;
            match link.reader.read()? {
                ArchiveRecord::Checkpoint if goes_on => (),
                ArchiveRecord::Checkpoint => return Ok(checker.totals),
                ArchiveRecord::Failed(why) => return Err(io::Error::other(why)),
                _ => return Err(malformed("unexpected response from the node")),
            }
        }
    }
}

/// Reads pieces one after the other, until there is none.
pub(crate) struct Concatenation<F> {
    next: F,
    piece: io::Cursor<Vec<u8>>,
}

impl<F: FnMut() -> io::Result<Option<Vec<u8>>>> Concatenation<F> {
    pub fn of(next: F) -> Concatenation<F> {
        Concatenation { next, piece: io::Cursor::default() }
    }
}

impl<F: FnMut() -> io::Result<Option<Vec<u8>>>> Read for Concatenation<F> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.position() == self.piece.get_ref().len() as u64 {
            let Some(piece) = (self.next)()? else { return Ok(0) };
            self.piece = io::Cursor::new(piece);
        }
        self.piece.read(into)
    }
}
