//! The files of a volume as a stream of records, and back: how backups and moves read and write volumes.
//!
//! Tenants write what is in a volume, and may change it while root reads it. So no path is ever resolved: a record has
//! one name, and each step goes from an open directory to an entry of it, without following a link or crossing a mount.

mod attributes;
mod block_tags;
mod checker;
mod chunks;
mod consistency;
mod copy;
mod descriptors;
mod extract;
mod file_status;
mod framing;
mod link;
mod machine_disk;
mod mirror;
mod ordered_work;
mod record;
mod room;
mod selection;
mod sender;
mod sizes;
mod snapshot;
mod staging;
#[cfg(test)]
mod tests;
mod transfer;
mod verifier;
mod version;
mod walk;

use std::io;

pub use checker::{CHUNKS_MAX, ENTRIES_MAX, TreeChecker, TreeTotals};
pub use consistency::{ConsistencyLevel, VolumeConsistency};
pub use copepod_api::volume_moves::{DiskSpace, MoveRequest, PlannedMove, size_for_people};
pub use copepod_base::removal::remove_tree;
pub use copy::ProgressCheck;
pub use extract::{TreeExtractor, empty_directory, is_vacant, unfinished_tree};
pub use framing::{RecordReader, RecordWriter};
pub use link::VolumeLink;
pub use machine_disk::{machine_disk, record_disk_policy};
pub use mirror::{
    MirrorKey, MirrorProgress, SpoolError, TreeMirror, apply_spool, receive_pass, space_of_tree, spool_pass,
};
pub use record::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, FileTime, InodeAttributes, PackId, PackRange, TreeEntry,
    TreeEntryKind,
};
pub use room::{CopyDisk, FREE_SPACE_ADVICE, RoomClaim, space_difference, space_sum};
pub use sender::KnownIds;
pub use sizes::{has_reflinks, space_freed_by, space_of_record};
pub use snapshot::{LastPassReads, TreeSnapshot, is_block, placement_id};
pub use staging::{ScratchDirectory, StagingDirectory, StagingLimit};
pub use transfer::{
    CompanionVolume, DirectoryCopy, HostPathFiles, HostPathState, NodeGreeting, NodeRoom, RestoreGreeting,
    RestoreOptions, RoundRequest, SaveGreeting, SaveTimes, VolumeOperation, VolumePlace, VolumeTransfer,
    check_overwrite, read_known, receive_tree, send_tree,
};
pub use verifier::{RecordSource, RecordVerifier, VerifiedRecord};
pub use version::{has_files, tree_version};

/// The error for data that breaks the format.
pub fn malformed(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

/// Adds to an error what it is about.
pub fn about(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{what}: {error}"))
}
