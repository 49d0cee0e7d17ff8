//! Adds a backup to a repository. Of each volume it stores what the last backup of that claim does not have.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    sync::Arc,
};

use copepod_api::{Timestamp, backups::ClaimSelector};
use copepod_archive::{
    ArchiveRecord, ChunkContent, FileChunk, PackId, PackRange, RecordReader, RecordWriter, TreeEntryKind,
};
use copepod_base::lock;
use rand::seq::SliceRandom;

use super::{
    BACKUPS, BackupManifest, BackupRepository, IMAGE_PACKS, OWNER, PACKS, SETTINGS, StoredPushedImage, StoredStream,
    StoredVolume,
    images::ImageSaver,
    packs::{PackWriter, StreamPacker},
    prune::RunningMark,
};
use crate::{
    BackupReport, BackupScope, BackupSource, SavedImage, SavedVolume, hex,
    save::{ChunkStore, KnownContent, VolumeSaver, VolumeSink},
};

/// How many backups are searched for the last one of a claim. A new claim is in none, and there may be thousands.
const PARENTS_MAX: usize = 50;

/// So many packs of a volume are read again before a backup shares them. They are drawn anew each time.
const PACKS_CHECKED: usize = 2;

impl BackupRepository {
    /// Returns the id of the new backup. With `is_full`, it shares nothing with those before.
    pub fn save(
        &self,
        source: &dyn BackupSource,
        scope: &BackupScope,
        schedule: &str,
        is_full: bool,
    ) -> io::Result<(String, BackupReport)> {
        let attempt = BackupRepository { new_packs: Arc::default(), ..self.clone() };
        let saved = attempt.write_backup(source, scope, schedule, is_full);

        // Only a prune would remove these packs, and none runs until a backup succeeds.
        if saved.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
            for name in lock(&attempt.new_packs).iter() {
                let _ = self.store.delete(name);
            }
        }
        saved
    }

    fn write_backup(
        &self,
        source: &dyn BackupSource,
        scope: &BackupScope,
        schedule: &str,
        is_full: bool,
    ) -> io::Result<(String, BackupReport)> {
        let taken = Timestamp::now();
        let id = self.next_id(taken)?;
        let mut mark = RunningMark::set(self, &id)?;
        let mut report = BackupReport::select(source, scope)?;
        let mut earlier = self.recent_manifests()?.peekable();
        let mut state = StreamPacker::new(self);
        let cluster = source.write_state(&mut state)?;
        earlier.peek().map_or(Ok(()), |last| check_owner(&last.cluster, &cluster))?;
        let state = state.finish()?;
        let parents = if is_full { HashMap::new() } else { parents(earlier, &report.volumes) };
        let images = self.save_images(source, &mut report.images, is_full, &mut mark)?;
        let mark = RefCell::new(mark);
        let mut chunks = RepositoryChunks {
            repository: self,
            parents: &parents,
            sizes: self.store.list(PACKS)?.into_iter().collect(),
            writer: PackWriter::new(self),
            packs: BTreeSet::new(),
            mark: &mark,
        };
        let mut volumes = Vec::new();
        let mut saver = VolumeSaver::new(source, scope, Some(&mut chunks));
        for index in 0..report.volumes.len() {
            let tree = RecordWriter::new(StreamPacker::new(self).sharing(parents.get(&report.volumes[index].uid)));
            let mut sink =
                RepositorySink { tree, chunks: PackWriter::new(self), packs: BTreeSet::new(), mark: &mark, depth: 0 };
            saver.save_first(&mut report.volumes[index..], &mut sink)?;
            let volume = &report.volumes[index];
            volumes.push(sink.finish(volume)?);
            source.has_finished(volume)?;
        }
        let selector = scope.volumes.as_ref().map(ClaimSelector::as_str).unwrap_or_default().to_owned();
        let (schedule, lineage, pending) = (schedule.to_owned(), self.lineage.clone(), report.pending.clone());
        let manifest =
            BackupManifest { id, cluster, lineage, taken, schedule, selector, state, volumes, pending, images };
        chunks.finish(&manifest)?;
        mark.borrow_mut().confirm()?;
        self.commit(&manifest)?;
        Ok((manifest.id, report))
    }

    /// The newest first. A backup that cannot be read is no reason to take no new one.
    fn recent_manifests(&self) -> io::Result<impl Iterator<Item = BackupManifest>> {
        Ok(self.ids()?.into_iter().rev().take(PARENTS_MAX).filter_map(|id| self.manifest(&id).ok()))
    }

    fn save_images(
        &self,
        source: &dyn BackupSource,
        images: &mut [SavedImage],
        is_full: bool,
        mark: &mut RunningMark,
    ) -> io::Result<Vec<StoredPushedImage>> {
        if images.is_empty() {
            return Ok(Vec::new());
        }
        let is_related = |saved: &SavedImage| images.iter().any(|image| image.namespace == saved.namespace);
        let earlier = match is_full {
            true => None,
            false => self.recent_manifests()?.find(|manifest| manifest.images().any(is_related)),
        };
        let mut saver = ImageSaver::new(self, source, earlier.as_ref())?;
        images.iter_mut().map(|image| saver.save(image, mark)).collect()
    }

    fn check_stored<'a>(&self, folder: &str, packs: impl Iterator<Item = &'a PackId>) -> io::Result<()> {
        let stored: BTreeSet<String> = self.store.list(folder)?.into_iter().map(|(name, _)| name).collect();
        match packs.map(|pack| hex(pack)).find(|pack| !stored.contains(pack)) {
            Some(pack) => Err(io::Error::other(format!("{folder}/{pack} was deleted during this backup"))),
            None => Ok(()),
        }
    }

    /// Writes the manifest, unless another writer has done something meanwhile that would leave it unreadable. Older
    /// versions can, and so can any in a store without conditional writes.
    fn commit(&self, manifest: &BackupManifest) -> io::Result<()> {
        if *self.store.get(SETTINGS, None)? != *self.settings {
            return Err(io::Error::other(format!("another writer replaced {SETTINGS} during this backup")));
        }
        self.check_stored(PACKS, manifest.packs())?;
        if !manifest.images.is_empty() {
            self.check_stored(IMAGE_PACKS, manifest.image_packs())?;
        }
        // Two clusters can begin their first backups at once, and so find no backup of the other.
        self.store.put_if_absent(OWNER, self.cipher.seal(OWNER.as_bytes(), manifest.cluster.clone().into_bytes())?)?;
        if let Ok(owner) = self.cipher.open(OWNER.as_bytes(), &self.store.get(OWNER, None)?) {
            check_owner(&String::from_utf8_lossy(&owner), &manifest.cluster)?;
        }
        let name = format!("{BACKUPS}/{}", manifest.id);
        let stored = self.store.put(&name, self.cipher.seal(name.as_bytes(), serde_json::to_vec(manifest)?)?);

        // A write can fail after the manifest has its name. That backup is listed, so its packs must stay.
        if stored.is_err() && self.store.get(&name, None).is_ok() {
            lock(&self.new_packs).clear();
        }
        stored
    }

    /// What a tree has, but for packs that are gone, damaged, or of which it needs less than half. Their chunks are
    /// stored again, so the packs go with the backups that have them, and a backup holds at most twice its size.
    fn known_content(&self, tree: &StoredStream, sizes: &BTreeMap<String, u64>) -> io::Result<KnownContent> {
        let (mut records, mut known) = (RecordReader::new(self.read_stream(tree), 0), KnownContent::default());
        let (mut used, mut file) = (HashMap::<PackId, u64>::new(), None);
        loop {
            match records.read()? {
                ArchiveRecord::End => break,
                ArchiveRecord::Entry(entry) => {
                    file = if let TreeEntryKind::File { fingerprint, .. } = entry.kind { fingerprint } else { None };
                    known.files.extend(file.map(|fingerprint| (fingerprint, Vec::new())));
                }
                ArchiveRecord::Chunk(FileChunk { offset, length, id, content: ChunkContent::Stored(range) }) => {
                    if known.chunks.insert(id, (length, range)).is_none() {
                        *used.entry(range.pack).or_default() += u64::from(range.length);
                    }
                    if let Some(chunks) = file.and_then(|fingerprint| known.files.get_mut(&fingerprint)) {
                        chunks.push((offset, id));
                    }
                }
                _ => (),
            }
        }
        used.retain(|pack, n_used| sizes.get(&hex(pack)).is_some_and(|size| (*n_used..=*n_used * 2).contains(size)));
        let mut packs: Vec<PackId> = used.keys().copied().collect();
        packs.shuffle(&mut rand::rng());
        let is_sound = |pack: &PackId| {
            let ranges = known.chunks.values().map(|(_, range)| *range).filter(|range| range.pack == *pack);
            self.check_pieces(ranges.collect()).is_ok()
        };
        // Damage seldom comes alone, and to store everything again costs no more than to read it.
        if !packs.iter().take(PACKS_CHECKED).all(is_sound) {
            used.clear();
        }
        known.chunks.retain(|_, (_, range)| used.contains_key(&range.pack));
        known.files.retain(|_, chunks| chunks.iter().all(|(_, id)| known.chunks.contains_key(id)));
        Ok(known)
    }
}

fn check_owner(owner: &str, cluster: &str) -> io::Result<()> {
    let why = format!("the repository belongs to cluster {owner}, and this is {cluster}: use another destination");
    if owner == cluster { Ok(()) } else { Err(io::Error::new(io::ErrorKind::InvalidInput, why)) }
}

/// The last tree of each claim by its uid, from backups that come newest first.
fn parents(
    mut earlier: impl Iterator<Item = BackupManifest>,
    volumes: &[SavedVolume],
) -> HashMap<String, StoredStream> {
    let mut wanted: BTreeSet<&str> = volumes.iter().map(|volume| volume.uid.as_str()).collect();
    let mut parents = HashMap::new();
    while !wanted.is_empty()
        && let Some(manifest) = earlier.next()
    {
        for StoredVolume { claim, tree, .. } in manifest.volumes {
            if claim.failure.is_none() && wanted.remove(claim.uid.as_str()) {
                parents.insert(claim.uid, tree);
            }
        }
    }
    parents
}

/// What the repository has of the volumes, and what their nodes send ahead of the trees.
struct RepositoryChunks<'a> {
    repository: &'a BackupRepository,
    parents: &'a HashMap<String, StoredStream>,
    /// Of the packs that were there before, by name.
    sizes: BTreeMap<String, u64>,
    writer: PackWriter,
    /// Those that `writer` has begun.
    packs: BTreeSet<PackId>,
    mark: &'a RefCell<RunningMark>,
}

impl RepositoryChunks<'_> {
    /// Returns when the packs are durable. Those that no tree refers to go at once: while a volume keeps failing, as by
    /// a hook, no prune may run, and each backup would add all of its data.
    fn finish(mut self, manifest: &BackupManifest) -> io::Result<()> {
        self.writer.finish()?;
        manifest.packs().for_each(|pack| _ = self.packs.remove(pack));
        for pack in &self.packs {
            // What a store protects is left to a prune.
            let _ = self.repository.store.delete(&format!("{PACKS}/{}", hex(pack)));
        }
        Ok(())
    }
}

impl ChunkStore for RepositoryChunks<'_> {
    fn known_content(&self, volume: &SavedVolume) -> KnownContent {
        let tree = self.parents.get(&volume.uid);
        tree.and_then(|tree| self.repository.known_content(tree, &self.sizes).ok()).unwrap_or_default()
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.mark.borrow_mut().keep_alive()
    }

    fn add(&mut self, compressed: Vec<u8>) -> io::Result<PackRange> {
        self.writer.add(compressed).inspect(|range| _ = self.packs.insert(range.pack))
    }

    fn end_volume(&mut self) -> io::Result<()> {
        self.writer.end_pack()
    }
}

struct RepositorySink<'a> {
    tree: RecordWriter<StreamPacker>,
    chunks: PackWriter,
    packs: BTreeSet<PackId>,
    mark: &'a RefCell<RunningMark>,
    /// How many directories are open.
    depth: usize,
}

impl RepositorySink<'_> {
    fn finish(mut self, volume: &SavedVolume) -> io::Result<StoredVolume> {
        let claim = volume.clone();
        if claim.failure.is_some() {
            return Ok(StoredVolume { claim, tree: StoredStream::default(), packs: BTreeSet::new() });
        }
        self.chunks.finish()?;
        Ok(StoredVolume { claim, tree: self.tree.get_mut().finish()?, packs: self.packs })
    }
}

impl VolumeSink for RepositorySink<'_> {
    fn begin(&mut self, _: &SavedVolume) -> io::Result<()> {
        self.mark.borrow_mut().keep_alive()
    }

    fn write(&mut self, mut record: ArchiveRecord) -> io::Result<Option<PackRange>> {
        self.mark.borrow_mut().keep_alive()?;
        let mut stored = None;
        if let ArchiveRecord::Chunk(FileChunk { content, .. }) = &mut record {
            let range = match content {
                ChunkContent::Compressed(bytes) => self.chunks.add(std::mem::take(bytes))?,
                ChunkContent::Stored(range) => *range,
                ChunkContent::Known => return Err(copepod_archive::malformed("a chunk is nowhere")),
            };
            *content = ChunkContent::Stored(range);
            self.packs.insert(range.pack);
            stored = Some(range);
        }
        self.tree.write(&record)?;
        match record {
            ArchiveRecord::Entry(entry) if entry.kind == TreeEntryKind::Directory => self.depth += 1,
            ArchiveRecord::Up if self.depth > 1 => self.depth -= 1,
            // The verdict that follows differs each time. Before it, the tree of an idle volume stays the same.
            ArchiveRecord::Up => io::Write::flush(self.tree.get_mut())?,
            _ => (),
        }
        Ok(stored)
    }
}
