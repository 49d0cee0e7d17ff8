//! Adds a backup to a repository. Of each volume it stores what the last backup of that claim does not have.

use std::{cell::RefCell, collections::BTreeSet, io, sync::Arc};

use copepod_api::{Timestamp, backups::ClaimSelector};
use copepod_archive::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, PackId, PackRange, RecordWriter, TreeEntryKind,
};
use copepod_base::lock;

use super::{
    BACKUPS, BackupManifest, BackupRepository, IMAGE_PACKS, OWNER, PACKS, RESTARTS_MAX, StoredStream, StoredVolume,
    images::ImageSaver,
    marks::RunningMark,
    packs::{PackWriter, StreamPacker},
    sharing::EarlierData,
    uploads::{PackOwner, UploadRecord},
};
use crate::{
    BackupReport, BackupScope, BackupSource, SavedVolume, hex,
    save::{ChunkStore, KnownContent, VolumeSaver, VolumeSink},
};

/// One attempt to write a backup.
struct BackupAttempt<'a> {
    repository: BackupRepository,
    source: &'a dyn BackupSource,
    scope: &'a BackupScope,
    began: Timestamp,
    /// The upload records of earlier attempts.
    uploads: Vec<UploadRecord>,
    /// The number of the store's outages before this attempt. `None` if no other attempt may follow.
    n_outages: Option<usize>,
    /// What has failed in this attempt or an earlier one.
    failed: &'a RefCell<BTreeSet<PackOwner>>,
}

impl BackupAttempt<'_> {
    fn write(&self, schedule: &str, is_full: bool) -> io::Result<(String, BackupReport)> {
        let repository = &self.repository;
        let mut mark = RunningMark::set(repository, &repository.attempt)?;
        let mut report = BackupReport::select(self.source, self.scope)?;
        let earlier = EarlierData::find(repository, &report, self.uploads.clone(), is_full, self.began)?;

        let mut state = StreamPacker::new(repository);
        let cluster = self.source.write_state(&mut state)?;
        let taken = Timestamp::now();
        if let Some(owner) = &earlier.cluster {
            check_owner(owner, &cluster)?;
        }
        let state = state.finish()?;

        let mut images = Vec::new();
        let mut image_saver = ImageSaver::new(repository, self.source, &earlier);
        for image in &mut report.images {
            images.push(image_saver.save(image, &mut mark)?);
            self.end_if_interrupted(PackOwner::images(), image.failure.as_deref())?;
        }

        let mark = RefCell::new(mark);
        let volumes = self.save_volumes(&mut report.volumes, &earlier, &mark)?;

        let manifest = BackupManifest {
            id: repository.attempt.clone(),
            cluster,
            lineage: repository.lineage.clone(),
            taken,
            schedule: schedule.to_owned(),
            selector: self.scope.volumes.as_ref().map(ClaimSelector::as_str).unwrap_or_default().to_owned(),
            state,
            volumes,
            pending: report.pending.clone(),
            images,
            is_trimmed: false,
            verification_budget: earlier.budget.n_left(),
            damaged_packs: BTreeSet::new(),
        };
        mark.borrow_mut().confirm()?;
        repository.commit(&manifest)?;
        repository.clean_up_after(&manifest, &self.uploads);
        Ok((manifest.id, report))
    }

    fn save_volumes(
        &self,
        volumes: &mut [SavedVolume],
        earlier: &EarlierData<'_>,
        mark: &RefCell<RunningMark>,
    ) -> io::Result<Vec<StoredVolume>> {
        let mut chunks = RepositoryChunks { earlier, writer: PackWriter::new(&self.repository), mark };
        let mut saver = VolumeSaver::new(self.source, self.scope, Some(&mut chunks));
        let mut stored = Vec::new();
        for index in 0..volumes.len() {
            let mut sink = RepositorySink {
                earlier,
                owner: PackOwner::volume(&volumes[index].uid),
                tree: RecordWriter::new(StreamPacker::new(&self.repository)),
                chunks: PackWriter::new(&self.repository),
                packs: BTreeSet::new(),
                mark,
                depth: 0,
            };
            saver.save_first(&mut volumes[index..], &mut sink)?;

            let volume = &volumes[index];
            stored.push(sink.finish(volume)?);
            self.source.has_finished(volume)?;
            self.end_if_interrupted(PackOwner::volume(&volume.uid), volume.failure.as_deref())?;
        }

        chunks.writer.finish()?;
        Ok(stored)
    }

    /// Ends this attempt in favour of the next, if a volume or an image has failed after an outage. What fails a second
    /// time without progress has another cause.
    fn end_if_interrupted(&self, owner: PackOwner, failure: Option<&str>) -> io::Result<()> {
        let Some(why) = failure else { return Ok(()) };

        let has_progressed =
            lock(&self.repository.new_packs).iter().flat_map(|pack| &pack.record).any(|record| record.owner == owner);
        let is_first_failure = self.failed.borrow_mut().insert(owner);
        if (is_first_failure || has_progressed) && self.was_interrupted() {
            return Err(io::Error::other(why));
        }
        Ok(())
    }

    fn was_interrupted(&self) -> bool {
        self.n_outages.is_some_and(|n_outages| self.repository.has_recovered_since(n_outages))
    }
}

impl BackupRepository {
    /// Returns the id of the new backup. With `is_full`, it shares nothing with those before.
    ///
    /// One uplink often carries both the store and the cluster, and only requests to the store can be repeated. So if
    /// anything fails after an outage of the store, the backup begins again, and reuses what it has uploaded.
    pub fn save(
        &self,
        source: &dyn BackupSource,
        scope: &BackupScope,
        schedule: &str,
        is_full: bool,
    ) -> io::Result<(String, BackupReport)> {
        let failed = RefCell::default();
        let mut n_restarts = 0;
        loop {
            let uploads = self.upload_records()?;
            let began = Timestamp::now();
            let id = self.next_id(began, &uploads)?;
            let repository = BackupRepository { attempt: id, new_packs: Arc::default(), ..self.clone() };
            let n_outages = if n_restarts < RESTARTS_MAX { Some(self.store.n_outages()) } else { None };
            let attempt = BackupAttempt { repository, source, scope, began, uploads, n_outages, failed: &failed };

            match attempt.write(schedule, is_full) {
                // Only a prune would remove these packs, and none runs until a backup succeeds.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                    attempt.repository.discard(&lock(&attempt.repository.new_packs));
                    return Err(error);
                }
                Err(_) if attempt.was_interrupted() => n_restarts += 1,
                saved => return saved,
            }
        }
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
        self.keys.store_copy(&*self.store, &manifest.id)?;
        self.check_stored(PACKS, manifest.packs())?;
        if !manifest.images.is_empty() {
            self.check_stored(IMAGE_PACKS, manifest.image_packs())?;
        }
        // Two clusters can begin their first backups at once, and so find no backup of the other.
        self.store.put_if_absent(OWNER, self.keys.seal(OWNER.as_bytes(), manifest.cluster.clone().into_bytes())?)?;
        if let Ok(owner) = self.keys.open(OWNER.as_bytes(), &self.store.get(OWNER, None)?) {
            check_owner(&String::from_utf8_lossy(&owner), &manifest.cluster)?;
        }
        let name = format!("{BACKUPS}/{}", manifest.id);
        let stored = self.write_sealed(&name, serde_json::to_vec(manifest)?);

        // A write can fail after the manifest has its name. That backup is listed, so its packs must stay.
        if stored.is_err() && self.store.get(&name, None).is_ok() {
            lock(&self.new_packs).clear();
        }
        stored
    }
}

fn check_owner(owner: &str, cluster: &str) -> io::Result<()> {
    let why = format!("the repository belongs to cluster {owner}, and this is {cluster}: use another destination");
    if owner == cluster { Ok(()) } else { Err(io::Error::new(io::ErrorKind::InvalidInput, why)) }
}

/// What the repository has of the volumes, and what their nodes send ahead of the trees.
struct RepositoryChunks<'a> {
    earlier: &'a EarlierData<'a>,
    writer: PackWriter,
    mark: &'a RefCell<RunningMark>,
}

impl ChunkStore for RepositoryChunks<'_> {
    fn known_content(&self, volume: &SavedVolume) -> KnownContent {
        self.earlier.known_content(volume)
    }

    fn keep_alive(&mut self) -> io::Result<()> {
        self.mark.borrow_mut().keep_alive()
    }

    fn add(&mut self, volume: &SavedVolume, id: ContentId, length: u32, compressed: Vec<u8>) -> io::Result<PackRange> {
        self.writer.add_reusable(&PackOwner::volume(&volume.uid), &id, length, compressed)
    }

    fn end_volume(&mut self) -> io::Result<()> {
        self.writer.end_pack()
    }
}

struct RepositorySink<'a> {
    earlier: &'a EarlierData<'a>,
    owner: PackOwner,
    tree: RecordWriter<StreamPacker>,
    chunks: PackWriter,
    packs: BTreeSet<PackId>,
    mark: &'a RefCell<RunningMark>,
    /// How many directories are open.
    depth: usize,
}

impl RepositorySink<'_> {
    fn finish(mut self, volume: &SavedVolume) -> io::Result<StoredVolume> {
        // The next attempt can reuse the chunks of a volume that has failed.
        self.chunks.finish()?;

        let claim = volume.clone();
        if claim.failure.is_some() {
            return Ok(StoredVolume { claim, tree: StoredStream::default(), packs: BTreeSet::new() });
        }
        Ok(StoredVolume { claim, tree: self.tree.get_mut().finish()?, packs: self.packs })
    }
}

impl VolumeSink for RepositorySink<'_> {
    fn begin(&mut self, volume: &SavedVolume) -> io::Result<()> {
        self.earlier.share_tree(volume, self.tree.get_mut());
        self.mark.borrow_mut().keep_alive()
    }

    fn write(&mut self, mut record: ArchiveRecord) -> io::Result<Option<PackRange>> {
        self.mark.borrow_mut().keep_alive()?;
        let mut stored = None;
        if let ArchiveRecord::Chunk(FileChunk { id, length, content, .. }) = &mut record {
            let range = match content {
                ChunkContent::Compressed(bytes) => {
                    self.chunks.add_reusable(&self.owner, id, *length, std::mem::take(bytes))?
                }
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
