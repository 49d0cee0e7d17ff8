//! Judges a volume whose agent is too old to take a snapshot. Such an agent reads the files one by one while pods write,
//! and misses what changes between two files. If a second read finds the same tree, it was that tree in between.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
};

use copepod_archive::{
    ArchiveRecord, ChunkContent, ConsistencyLevel, ContentId, FileChunk, InodeAttributes, SaveGreeting, TreeEntry,
    TreeEntryKind, VolumeConsistency, VolumeOperation,
};

use super::{BackupSource, tell};
use crate::SavedVolume;

#[derive(Default)]
pub(super) struct FirstRead {
    /// Its chunks and fingerprints, so that the second read transfers no data.
    ids: Vec<ContentId>,
    entries: DefaultHasher,
}

impl FirstRead {
    pub fn add(&mut self, record: &ArchiveRecord) {
        match record {
            ArchiveRecord::Entry(entry) => {
                hash(entry, &mut self.entries);
                if let TreeEntryKind::File { fingerprint, .. } = entry.kind {
                    self.ids.extend(fingerprint);
                }
            }
            ArchiveRecord::Chunk(chunk) => self.ids.push(chunk.id),
            _ => (),
        }
    }

    pub fn judge(self, source: &dyn BackupSource, volume: &SavedVolume) -> VolumeConsistency {
        let (level, what) = match self.check_repeats(source, volume) {
            Ok(true) => (ConsistencyLevel::Crash, "no file changed between two reads".to_owned()),
            Ok(false) => (ConsistencyLevel::Inconsistent, "files changed between two reads".to_owned()),
            Err(error) => (ConsistencyLevel::Inconsistent, format!("a second read to compare with failed ({error})")),
        };
        let node = &volume.node;
        VolumeConsistency::new(level, format!("{what}; upgrade the agent of node {node} to pause pods and run hooks"))
    }

    fn check_repeats(self, source: &dyn BackupSource, volume: &SavedVolume) -> io::Result<bool> {
        let operation = VolumeOperation::Save {
            deduplicates: true,
            together: true,
            hook_millis: None,
            takes_ahead: false,
            takes_time: false,
        };
        let mut link = source.open(volume, operation)?;
        if link.reader.read_document::<SaveGreeting>()?.companions.is_some() {
            return Err(io::Error::other("the agent was replaced meanwhile"));
        }
        tell(&mut link, self.ids.iter())?;
        let mut entries = DefaultHasher::new();
        loop {
            match link.reader.read()? {
                ArchiveRecord::Entry(entry) => hash(&entry, &mut entries),
                ArchiveRecord::Chunk(FileChunk { content: ChunkContent::Compressed(_), .. }) => return Ok(false),
                ArchiveRecord::Failed(why) => return Err(io::Error::other(why)),
                ArchiveRecord::End => return Ok(entries.finish() == self.entries.finish()),
                _ => (),
            }
        }
    }
}

/// Without the time of the last access, which reading sets, and the fingerprint, which a file gets with age.
fn hash(entry: &TreeEntry, hasher: &mut DefaultHasher) {
    let InodeAttributes { mode, uid, gid, modified, extended, .. } = &entry.attributes;
    (&entry.name, entry.inode, mode, uid, gid, modified.seconds, modified.nanoseconds, extended).hash(hasher);
    match &entry.kind {
        TreeEntryKind::File { size, .. } => size.hash(hasher),
        TreeEntryKind::Symlink(target) => target.hash(hasher),
        kind => std::mem::discriminant(kind).hash(hasher),
    }
}
