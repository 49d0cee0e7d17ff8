//! Keeps a copy of a tree on another node up to date, pass by pass: how a volume is moved while its pods run, and
//! how its standby follows it (`spool`).
//!
//! The stream goes one way. The sender keeps a *manifest* of what it has sent, in a file and in the order of its walk:
//! each entry, and a digest for each block of a file. A pass merges the walk with the last manifest, so its memory
//! grows only with the largest directory and with the number of hard links. A file that was settled (see `snapshot`)
//! and has kept its times is not opened again. Of other files, the blocks with a new digest are sent.
//!
//! A pass names every entry, and the receiver removes all others. After writing, it reads back all data of each file
//! that the sender has read, and compares checksums.

mod outbox;
mod receiver;
mod sender;
mod spool;
#[cfg(test)]
mod tests;

use std::{fs::File, io, ops::Range, path::Path};

pub use receiver::receive_pass;
pub use sender::{MirrorKey, TreeMirror};
use serde::{Deserialize, Serialize};
pub use spool::{SpoolError, apply_spool, spool_pass};

use crate::{
    ArchiveRecord, ContentId, DiskSpace, ProgressCheck,
    consistency::VolumeConsistency,
    file_status::FileStatus,
    malformed,
    walk::{ExtendedAttributes, WalkObserver, walk_with},
};

/// Measures a tree without opening its files. Fails if it has an entry that a mirror cannot copy.
pub fn space_of_tree(root: &Path, check: ProgressCheck<'_>) -> io::Result<DiskSpace> {
    let mut walk = MeasuringWalk { size: DiskSpace::default(), check };
    walk_with(root, i64::MIN, &mut walk)?;

    // Without the root, as in backups.
    Ok(DiskSpace { n_files: walk.size.n_files.saturating_sub(1), ..walk.size })
}

/// The bytes of data that a pass has gone through so far, and how many of them it had to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MirrorProgress {
    pub n_seen: u64,
    pub n_sent: u64,
}

struct MeasuringWalk<'a> {
    size: DiskSpace,
    check: ProgressCheck<'a>,
}

impl WalkObserver for MeasuringWalk<'_> {
    fn recall(&mut self, found: &FileStatus, _: &ContentId) -> Option<ExtendedAttributes> {
        self.size.n_bytes += found.space();
        Some(Vec::new())
    }

    fn visit(&mut self, record: ArchiveRecord, _: Option<&File>) -> io::Result<()> {
        (self.check)()?;
        self.size.n_files += u64::from(matches!(record, ArchiveRecord::Entry(_)));
        refuse_note(&record, false)
    }
}

/// A walk notes what it leaves out, and files that change under it. The next pass makes up only for the latter.
fn refuse_note(record: &ArchiveRecord, is_last: bool) -> io::Result<()> {
    match record {
        ArchiveRecord::Note { text, .. } if is_last || VolumeConsistency::from_change(text).is_none() => {
            Err(io::Error::other(format!("the copy would not be complete: {text}")))
        }
        _ => Ok(()),
    }
}

/// What a `Piece` in a pass means. An entry replaces whatever has its name, unless `Unchanged` or `Patch` precedes it.
#[derive(Clone, Copy)]
enum FileStep {
    /// The next entry is a file that the receiver has, and that it changes in place.
    Patch,
    /// With the compressed bytes of the range.
    Data,
    Hole,
    /// With the CRC-32C of the range.
    Verify,
}

impl FileStep {
    fn record(self, range: Range<u64>, payload: &[u8]) -> ArchiveRecord {
        let mut piece = self.head(range, payload.len());
        piece.extend_from_slice(payload);
        ArchiveRecord::Piece(piece)
    }

    /// Begins a piece, with room for a payload of this size.
    fn head(self, range: Range<u64>, n_payload_bytes: usize) -> Vec<u8> {
        let mut piece = Vec::with_capacity(1 + size_of_val(&range) + n_payload_bytes);
        piece.push(self as u8);
        piece.extend(range.start.to_le_bytes());
        piece.extend(range.end.to_le_bytes());
        piece
    }

    fn parse(piece: &[u8]) -> io::Result<(FileStep, Range<u64>, &[u8])> {
        let parsed = || {
            let (tag, rest) = piece.split_first()?;
            let step = *[FileStep::Patch, FileStep::Data, FileStep::Hole, FileStep::Verify].get(usize::from(*tag))?;
            let (start, rest) = rest.split_first_chunk::<8>()?;
            let (end, payload) = rest.split_first_chunk::<8>()?;
            let range = u64::from_le_bytes(*start)..u64::from_le_bytes(*end);
            (range.start <= range.end).then_some((step, range, payload))
        };
        parsed().ok_or_else(|| malformed("a piece of a file is invalid"))
    }
}
