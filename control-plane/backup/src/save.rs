//! Takes a backup: the state, and then one volume after the other. A volume that cannot be read is reported and the
//! others are still saved; a failure to write ends it all.

use std::{
    collections::HashMap,
    io::{self, Write},
};

use copepod_archive::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, NodeGreeting, PackRange, TreeChecker, TreeEntry, TreeEntryKind,
    VolumeLink, malformed,
};
use serde_json::Value;

use crate::{ClaimSelector, SavedVolume};

/// Ids in one record: 512 KiB.
const IDS_AT_ONCE: usize = 16_384;

/// The cluster that is backed up.
pub trait BackupSource {
    /// All PersistentVolumeClaims.
    fn claims(&self) -> io::Result<Vec<Value>>;
    /// Writes a backup of the state alone. Returns the id of the cluster.
    fn write_state(&self, out: &mut dyn Write) -> io::Result<String>;
    /// Has the node of a claim's volume begin `VolumeOperation::Save`.
    fn open(&self, volume: &SavedVolume, deduplicates: bool) -> io::Result<VolumeLink>;
    /// Called when a volume is done, saved or not. An error ends the backup.
    fn has_finished(&self, volume: &SavedVolume) -> io::Result<()>;
}

#[derive(Debug, Default)]
pub struct BackupReport {
    pub volumes: Vec<SavedVolume>,
    /// Selected claims that have never had a volume, and so have nothing to lose.
    pub pending: Vec<String>,
    /// The selector, if it matches no claim. That is a mistake more often than not.
    pub idle_selector: Option<String>,
}

impl BackupReport {
    pub(crate) fn select(source: &dyn BackupSource, selector: Option<&ClaimSelector>) -> io::Result<BackupReport> {
        let mut report = BackupReport::default();
        let Some(selector) = selector else { return Ok(report) };
        for claim in source.claims()? {
            let volume = SavedVolume::of(&claim);
            match claim["status"]["phase"].as_str() {
                _ if !selector.matches(&volume) => (),
                None | Some("Pending") => report.pending.push(volume.label()),
                Some(_) => report.volumes.push(volume),
            }
        }
        let is_idle = report.volumes.is_empty() && report.pending.is_empty() && !selector.is_everything();
        report.idle_selector = is_idle.then(|| selector.as_str().to_owned());
        Ok(report)
    }

    /// What was asked for and is not in the backup.
    pub fn problems(&self) -> Vec<String> {
        let idle = self.idle_selector.iter().map(|selector| format!("no claim matches {selector}"));
        idle.chain(self.volumes.iter().filter_map(SavedVolume::problem)).collect()
    }
}

/// What a repository has of one volume. A node may refer to nothing else, so it cannot have data of other volumes
/// restored to itself.
#[derive(Default)]
pub(crate) struct KnownContent {
    pub chunks: HashMap<ContentId, (u32, PackRange)>,
    /// The offsets and ids of the chunks of files, by fingerprint.
    pub files: HashMap<ContentId, Vec<(u64, ContentId)>>,
}

/// Where the records of one volume go.
pub(crate) trait VolumeSink {
    /// Called before the first record, if the node has answered.
    fn begin(&mut self, volume: &SavedVolume) -> io::Result<()>;
    /// Returns where a chunk is from now on, if it can be referred to.
    fn write(&mut self, record: ArchiveRecord) -> io::Result<Option<PackRange>>;
}

enum Fault {
    Reading(io::Error),
    Writing(io::Error),
}

/// Gives what a repository has of a volume.
pub(crate) type KnownLookup<'a> = &'a dyn Fn(&SavedVolume) -> KnownContent;

/// Saves the volumes of one backup.
pub(crate) struct VolumeSaver<'a> {
    source: &'a dyn BackupSource,
    known: Option<KnownLookup<'a>>,
}

impl<'a> VolumeSaver<'a> {
    /// Without `known`, every chunk comes with its bytes.
    pub fn new(source: &'a dyn BackupSource, known: Option<KnownLookup<'a>>) -> VolumeSaver<'a> {
        VolumeSaver { source, known }
    }

    /// Saves the first of the volumes that are left, and fills in how it went. It may reorder the others.
    pub fn save_first(&mut self, left: &mut [SavedVolume], sink: &mut dyn VolumeSink) -> io::Result<()> {
        let volume = &mut left[0];
        let known = self.known.map(|known| known(volume));
        match transfer(self.source, volume, known, sink) {
            Ok(()) => Ok(()),
            Err(Fault::Writing(error)) => Err(error),
            Err(Fault::Reading(error)) => {
                volume.failure = Some(error.to_string());
                Ok(())
            }
        }
    }
}

fn transfer(
    source: &dyn BackupSource,
    volume: &mut SavedVolume,
    known: Option<KnownContent>,
    sink: &mut dyn VolumeSink,
) -> Result<(), Fault> {
    let mut link = source.open(volume, known.is_some()).map_err(Fault::Reading)?;
    volume.node = link.reader.read_document::<NodeGreeting>().map_err(Fault::Reading)?.node;
    let mut known = known.unwrap_or_default();
    tell(&mut link, &known).map_err(Fault::Reading)?;
    sink.begin(volume).map_err(Fault::Writing)?;
    let (mut checker, mut fingerprint) = (TreeChecker::default(), None);
    loop {
        let record = link.reader.read().map_err(Fault::Reading)?;
        let of_file = match &record {
            ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { fingerprint, .. }, .. }) => *fingerprint,
            _ => None,
        };
        let records = resolve(record, std::mem::replace(&mut fingerprint, of_file), &known).map_err(Fault::Reading)?;
        for record in records {
            let goes_on = checker.check(&record).map_err(Fault::Reading)?;
            let mut new = None;
            if let ArchiveRecord::Chunk(FileChunk { id, length, content: ChunkContent::Compressed(bytes), .. }) =
                &record
            {
                volume.n_new_bytes += bytes.len() as u64;
                new = Some((*id, *length));
            }
            if let Some(((id, length), range)) = new.zip(sink.write(record).map_err(Fault::Writing)?) {
                known.chunks.insert(id, (length, range));
            }
            if !goes_on {
                volume.totals = checker.totals;
                return Ok(());
            }
        }
    }
}

fn tell(link: &mut VolumeLink, known: &KnownContent) -> io::Result<()> {
    let mut ids = known.chunks.keys().chain(known.files.keys()).copied().peekable();
    while ids.peek().is_some() {
        link.queue(&ArchiveRecord::Known(ids.by_ref().take(IDS_AT_ONCE).collect()))?;
    }
    link.send(&ArchiveRecord::End)
}

/// What a node's record stands for. `fingerprint` is that of the file whose entry came just before.
fn resolve(
    record: ArchiveRecord,
    fingerprint: Option<ContentId>,
    known: &KnownContent,
) -> io::Result<Vec<ArchiveRecord>> {
    let unknown = || malformed("the node refers to data that it has not sent");
    let stored = |&(offset, id): &(u64, ContentId)| {
        let &(length, range) = known.chunks.get(&id).ok_or_else(unknown)?;
        Ok(ArchiveRecord::Chunk(FileChunk { offset, length, id, content: ChunkContent::Stored(range) }))
    };
    match &record {
        ArchiveRecord::Unchanged => {
            fingerprint.and_then(|it| known.files.get(&it)).ok_or_else(unknown)?.iter().map(stored).collect()
        }
        ArchiveRecord::Chunk(chunk) if chunk.content == ChunkContent::Known => {
            Ok(vec![stored(&(chunk.offset, chunk.id))?])
        }
        ArchiveRecord::Chunk(chunk) => chunk.verified().map(|_| vec![record]),
        _ => Ok(vec![record]),
    }
}
