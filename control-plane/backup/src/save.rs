//! Takes a backup: the state, and then one volume after the other. A volume that cannot be read is reported and the
//! others are still saved; a failure to write ends it all. Volumes that share a pod come over one link, since their node
//! captures them at one moment.

mod ahead;
pub(crate) mod host_paths;

use std::{
    collections::{HashMap, VecDeque},
    io::{self, Write},
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, backups::ClaimSelector, resource::PERSISTENT_VOLUME_CLAIMS};
use copepod_archive::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, PackRange, RecordVerifier, SaveGreeting, SaveTimes, TreeChecker,
    TreeEntry, TreeEntryKind, VerifiedRecord, VolumeLink, VolumeOperation, malformed,
};

use crate::{ObjectSource, SavedImage, SavedVolume, images_in_use};

/// Ids in one record: 512 KiB.
const IDS_AT_ONCE: usize = 16_384;

/// The cluster that is backed up.
pub trait BackupSource: ObjectSource {
    /// Writes a backup of the state alone. Returns the id of the cluster.
    fn write_state(&self, out: &mut dyn Write) -> io::Result<String>;
    /// Has the node of a claim's volume begin a `VolumeOperation::Save`.
    fn open(&self, volume: &SavedVolume, operation: VolumeOperation) -> io::Result<VolumeLink>;
    /// At most `CHUNK_BYTES` of a blob of a pushed image, from any node that has it.
    fn read_blob(&self, image: &SavedImage, digest: &str, offset: u64) -> io::Result<Vec<u8>>;
    /// Called when a volume is done, saved or not. An error ends the backup.
    fn has_finished(&self, volume: &SavedVolume) -> io::Result<()>;
}

/// What a backup holds besides the state.
#[derive(Clone, Debug, Default)]
pub struct BackupScope {
    pub volumes: Option<ClaimSelector>,
    /// Whether it has the pushed images in use, of the namespaces that `volumes` covers.
    pub has_images: bool,
    /// Whether it has the host paths of Compose services that `volumes` selects.
    pub has_host_paths: bool,
    /// How long all hooks of one namespace may take.
    pub hook_timeout: Option<Duration>,
}

impl BackupScope {
    pub fn is_everything(&self) -> bool {
        self.has_images && self.has_host_paths && self.volumes.as_ref().is_some_and(ClaimSelector::is_everything)
    }

    pub fn selects(&self, volume: &SavedVolume) -> bool {
        self.volumes.as_ref().is_some_and(|selector| volume.is_selected_by(selector))
            && (self.has_host_paths || !volume.is_host_path())
    }

    pub fn has_images_of(&self, namespace: &str) -> bool {
        self.has_images && self.volumes.as_ref().is_some_and(|selector| selector.covers(namespace))
    }
}

#[derive(Debug, Default)]
pub struct BackupReport {
    pub volumes: Vec<SavedVolume>,
    pub images: Vec<SavedImage>,
    /// Selected claims that have never had a volume, and so have nothing to lose.
    pub pending: Vec<String>,
    /// Describes the host paths that are not in `volumes`.
    pub left_out_paths: Vec<String>,
    /// The selector, if it matches no claim. That is a mistake more often than not.
    pub idle_selector: Option<String>,
}

impl BackupReport {
    pub(crate) fn select(source: &dyn BackupSource, scope: &BackupScope) -> io::Result<BackupReport> {
        let mut report = BackupReport::default();
        let Some(selector) = &scope.volumes else { return Ok(report) };
        if scope.has_images {
            report.images = images_in_use(source, &|namespace| selector.covers(namespace))?;
        }
        let previews = crate::objects::previews(source)?;
        for claim in source.objects(&PERSISTENT_VOLUME_CLAIMS, None)? {
            let volume = SavedVolume::of(&claim);
            match claim["status"]["phase"].as_str() {
                _ if !volume.is_selected_by(selector) || previews.contains(&volume.namespace) => (),
                None | Some("Pending") => report.pending.push(volume.label()),
                Some(_) => report.volumes.push(volume),
            }
        }
        let (paths, left_out) = host_paths::select(source, selector, scope.has_host_paths)?;
        report.volumes.extend(paths);
        report.left_out_paths = left_out;

        let is_idle = report.volumes.is_empty() && report.pending.is_empty() && !selector.is_everything();
        report.idle_selector = is_idle.then(|| selector.as_str().to_owned());
        Ok(report)
    }

    /// What was asked for and is not in the backup.
    pub fn problems(&self) -> Vec<String> {
        let idle = self.idle_selector.iter().map(|selector| format!("no claim matches {selector}"));
        let volumes = self.volumes.iter().filter_map(SavedVolume::problem);
        idle.chain(volumes).chain(self.images.iter().filter_map(SavedImage::problem)).collect()
    }
}

/// What a repository has of one volume. A node may refer to nothing else, so it cannot have data of other volumes
/// restored to itself.
#[derive(Default)]
pub(crate) struct KnownContent {
    pub chunks: HashMap<ContentId, (u32, PackRange)>,
    /// The offsets and ids of the chunks of files, by fingerprint.
    pub files: HashMap<ContentId, Vec<(u64, ContentId)>>,
    /// The `placement_id` of chunks, by which the node recognises a file that is rewritten in place.
    pub placements: Vec<ContentId>,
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
    /// The node could not read this volume, and goes on with the next one.
    Refused(String),
    Writing(io::Error),
}

/// The chunks of a repository, apart from any tree.
pub(crate) trait ChunkStore {
    fn known_content(&self, volume: &SavedVolume) -> KnownContent;
    /// Called for each record that comes ahead of the trees.
    fn keep_alive(&mut self) -> io::Result<()>;
    /// Stores a chunk that a tree may refer to later.
    fn add(&mut self, volume: &SavedVolume, id: ContentId, length: u32, compressed: Vec<u8>) -> io::Result<PackRange>;
    /// The next chunks are of another volume.
    fn end_volume(&mut self) -> io::Result<()>;
}

/// The volumes that one link has yet to bring.
struct VolumeGroup {
    link: VolumeLink,
    node: String,
    known: VecDeque<KnownContent>,
    /// Data of all these volumes has yet to come ahead of their trees.
    awaits_ahead: bool,
    /// When the node's greeting was answered.
    answered: Timestamp,
    /// When the node captured the volumes.
    taken: Option<Timestamp>,
    pause_millis: Option<u64>,
}

/// Saves the volumes of one backup.
pub(crate) struct VolumeSaver<'a> {
    source: &'a dyn BackupSource,
    chunks: Option<&'a mut dyn ChunkStore>,
    group: Option<VolumeGroup>,
    hook_timeout: Option<Duration>,
    /// How long the hooks of each namespace have taken so far.
    hook_times: HashMap<String, Duration>,
}

impl<'a> VolumeSaver<'a> {
    /// Without `chunks`, every chunk comes with its bytes, in its tree.
    pub fn new(
        source: &'a dyn BackupSource,
        scope: &BackupScope,
        chunks: Option<&'a mut dyn ChunkStore>,
    ) -> VolumeSaver<'a> {
        VolumeSaver { source, chunks, group: None, hook_timeout: scope.hook_timeout, hook_times: HashMap::new() }
    }

    /// Saves the first of the volumes that are left, and fills in how it went. It may reorder the others.
    pub fn save_first(&mut self, left: &mut [SavedVolume], sink: &mut dyn VolumeSink) -> io::Result<()> {
        if left[0].failure.is_some() {
            return Ok(());
        }

        let mut group = match self.group.take().map_or_else(|| self.open(left), Ok) {
            Ok(group) => group,
            Err(error) => {
                left[0].failure = Some(error.to_string());
                return Ok(());
            }
        };
        let ahead = self.receive_ahead(&mut group, left);
        let volume = &mut left[0];
        volume.node.clone_from(&group.node);
        match ahead.and_then(|()| self.transfer(&mut group, volume, sink)) {
            Ok(()) => (),
            Err(Fault::Refused(why)) => volume.failure = Some(why),
            Err(Fault::Reading(error)) => {
                volume.failure = Some(error.to_string());
                group.known.clear();
            }
            Err(Fault::Writing(error)) => return Err(error),
        }
        self.group = Some(group).filter(|group| !group.known.is_empty());
        Ok(())
    }

    /// Asks for the first volume, and for those of its companions that are left. It moves them behind the first.
    fn open(&mut self, left: &mut [SavedVolume]) -> io::Result<VolumeGroup> {
        let spent = self.hook_times.entry(left[0].namespace.clone()).or_default();
        let hook_millis = self.hook_timeout.map(|timeout| timeout.saturating_sub(*spent).as_millis() as u64);
        let deduplicates = self.chunks.is_some();
        let mut link = self.source.open(&left[0], VolumeOperation::save(deduplicates, hook_millis))?;
        // The greeting waits for the hooks of pods on other nodes.
        let asked = Instant::now();
        let greeting = link.reader.read_document();
        *spent = spent.saturating_add(asked.elapsed());
        let SaveGreeting { node, companions, .. } = greeting?;
        let mut n_volumes = 1;
        for index in 1..left.len() {
            let other = &left[index];
            if other.namespace == left[0].namespace && other.failure.is_none() && companions.contains(&other.uid) {
                left[n_volumes..=index].rotate_right(1);
                n_volumes += 1;
            }
        }
        link.send_document(&left[1..n_volumes].iter().map(|volume| &volume.uid).collect::<Vec<_>>())?;
        let answered = Timestamp::now();
        let known_of = |volume| self.chunks.as_ref().map(|chunks| chunks.known_content(volume)).unwrap_or_default();
        let known: VecDeque<KnownContent> = left[..n_volumes].iter().map(known_of).collect();
        for known in &known {
            tell(&mut link, known.chunks.keys().chain(known.files.keys()).chain(&known.placements))?;
        }
        Ok(VolumeGroup { link, node, known, awaits_ahead: deduplicates, answered, taken: None, pause_millis: None })
    }

    fn receive_ahead(&mut self, group: &mut VolumeGroup, volumes: &mut [SavedVolume]) -> Result<(), Fault> {
        let is_awaited = std::mem::take(&mut group.awaits_ahead);
        let Some(chunks) = self.chunks.as_deref_mut().filter(|_| is_awaited) else { return Ok(()) };
        for (known, volume) in group.known.iter_mut().zip(volumes) {
            let received = ahead::receive(&mut group.link, volume, known, chunks);
            volume.n_new_bytes = chunks.end_volume().map_err(Fault::Writing).and(received)?;
        }
        Ok(())
    }

    fn transfer(
        &mut self,
        group: &mut VolumeGroup,
        volume: &mut SavedVolume,
        sink: &mut dyn VolumeSink,
    ) -> Result<(), Fault> {
        let mut known = group.known.pop_front().unwrap_or_default();
        let (mut checker, mut fingerprint, mut has_begun) = (TreeChecker::default(), None, false);
        let mut verifier = RecordVerifier::checking().map_err(Fault::Reading)?;
        loop {
            let (record, soundness) = verifier.read(&mut || group.link.reader.read()).map_err(Fault::Reading)?;
            let record = match record {
                ArchiveRecord::Checkpoint => continue,
                ArchiveRecord::Document(json) => {
                    self.note_times(group, &volume.namespace, &json).map_err(Fault::Reading)?;
                    continue;
                }
                ArchiveRecord::Failed(why) => return Err(Fault::Refused(why)),
                record => record,
            };
            if !std::mem::replace(&mut has_begun, true) {
                // If the node has reported no plausible time, its first tree shows that the capture has happened.
                volume.taken = Some(*group.taken.get_or_insert_with(Timestamp::now));
                volume.pause_millis = group.pause_millis;
                sink.begin(volume).map_err(Fault::Writing)?;
            }
            let of_file = match &record {
                ArchiveRecord::Entry(TreeEntry { kind: TreeEntryKind::File { fingerprint, .. }, .. }) => *fingerprint,
                _ => None,
            };
            let before = std::mem::replace(&mut fingerprint, of_file);
            for record in resolve((record, soundness), before, &known).map_err(Fault::Reading)? {
                if !checker.check(&record).map_err(Fault::Reading)? {
                    volume.totals = checker.totals;
                    return sink.write(record).map(drop).map_err(Fault::Writing);
                }
                let mut new = None;
                if let ArchiveRecord::Chunk(FileChunk {
                    id, length, content: ChunkContent::Compressed(bytes), ..
                }) = &record
                {
                    volume.n_new_bytes += bytes.len() as u64;
                    new = Some((*id, *length));
                }
                if let Some(((id, length), range)) = new.zip(sink.write(record).map_err(Fault::Writing)?) {
                    known.chunks.insert(id, (length, range));
                }
            }
        }
    }

    fn note_times(&mut self, group: &mut VolumeGroup, namespace: &str, document: &[u8]) -> io::Result<()> {
        let SaveTimes { hook_millis, captured_after_millis, pause_millis } = serde_json::from_slice(document)?;
        let spent = self.hook_times.entry(namespace.to_owned()).or_default();
        *spent = spent.saturating_add(Duration::from_millis(hook_millis));

        group.pause_millis = pause_millis.or(group.pause_millis);
        if let Some(millis) = captured_after_millis {
            // A copy with a date in the future would be preferred to all later ones.
            let taken = group.answered.checked_add(Duration::from_millis(millis)).ok();
            group.taken = taken.filter(|taken| *taken <= Timestamp::now());
        }
        Ok(())
    }
}

fn tell<'a>(link: &mut VolumeLink, ids: impl Iterator<Item = &'a ContentId>) -> io::Result<()> {
    let mut ids = ids.copied().peekable();
    while ids.peek().is_some() {
        link.queue(&ArchiveRecord::Known(ids.by_ref().take(IDS_AT_ONCE).collect()))?;
    }
    link.send(&ArchiveRecord::End)
}

fn unknown_data() -> io::Error {
    malformed("the node refers to data that it has not sent")
}

/// What a node's record stands for. `fingerprint` is that of the file whose entry came just before.
fn resolve(
    (record, soundness): VerifiedRecord<()>,
    fingerprint: Option<ContentId>,
    known: &KnownContent,
) -> io::Result<Vec<ArchiveRecord>> {
    let stored = |&(offset, id): &(u64, ContentId)| {
        let &(length, range) = known.chunks.get(&id).ok_or_else(unknown_data)?;
        Ok(ArchiveRecord::Chunk(FileChunk { offset, length, id, content: ChunkContent::Stored(range) }))
    };
    match &record {
        ArchiveRecord::Unchanged => {
            fingerprint.and_then(|it| known.files.get(&it)).ok_or_else(unknown_data)?.iter().map(stored).collect()
        }
        ArchiveRecord::Chunk(chunk) if chunk.content == ChunkContent::Known => {
            Ok(vec![stored(&(chunk.offset, chunk.id))?])
        }
        _ => soundness.map(|()| vec![record]),
    }
}
