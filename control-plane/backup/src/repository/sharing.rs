//! Determines what a new backup can share with earlier backups, and with attempts that did not finish.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    io,
};

use copepod_api::{Timestamp, time::SignedDuration};
use copepod_archive::{
    ArchiveRecord, ChunkContent, ContentId, FileChunk, PackId, PackRange, RecordReader, TreeEntryKind, is_block,
    placement_id,
};

use super::{
    BackupManifest, BackupRepository, StoredVolume,
    compaction::{PackUsage, bytes_to_move},
    packs::{KnownPieces, StreamPacker, end_of},
    sha256, time_of,
    uploads::{PackOwner, UploadRecord},
    verification::{INITIAL_BYTES, VerificationBudget, accrued},
};
use crate::{BackupReport, SavedVolume, restore::Concatenation, save::KnownContent};

/// How many backups are searched for the last one of a claim. A new claim is in none, and there may be thousands.
const PARENTS_MAX: usize = 50;

/// A full backup renews the locks of a bucket, so it reuses only recent uploads.
const FULL_UPLOAD_AGE_MAX: SignedDuration = SignedDuration::from_hours(24);

/// A node is told the offsets of at most so many chunks, which is enough for about 400 GB.
const PLACEMENTS_MAX: usize = 1 << 20;

/// What the repository had when a backup began.
pub(super) struct EarlierData<'a> {
    repository: &'a BackupRepository,
    /// The cluster of the newest backup.
    pub cluster: Option<String>,
    /// The last backup that has images of the same namespaces.
    pub image_parent: Option<BackupManifest>,
    /// The sizes of the intact packs of both folders.
    pub sizes: BTreeMap<PackId, u64>,
    pub budget: VerificationBudget,
    /// The last copy of each claim, by its uid.
    parents: HashMap<String, StoredVolume>,
    uploads: Vec<UploadRecord>,
    /// The pieces of the trees that have been read, by the claim's uid.
    trees: RefCell<HashMap<String, KnownPieces>>,
}

impl<'a> EarlierData<'a> {
    /// With `is_full`, it has nothing of finished backups.
    pub fn find(
        repository: &'a BackupRepository,
        report: &BackupReport,
        mut uploads: Vec<UploadRecord>,
        is_full: bool,
        now: Timestamp,
    ) -> io::Result<EarlierData<'a>> {
        // A backup that cannot be read is no reason to take no new one.
        let ids = repository.ids()?;
        let mut recent = ids.iter().rev().take(PARENTS_MAX).filter_map(|id| repository.manifest(id).ok()).peekable();
        let cluster = recent.peek().map(|newest| newest.cluster.clone());
        let n_budget = recent.peek().map_or(INITIAL_BYTES, |it| accrued(it.verification_budget, it.taken, now));

        let mut wanted: BTreeSet<&str> = report.volumes.iter().map(|volume| volume.uid.as_str()).collect();
        let mut namespaces: BTreeSet<&str> = report.images.iter().map(|image| image.namespace.as_str()).collect();
        let mut parents = HashMap::new();
        let mut image_parent = None;
        while !(wanted.is_empty() && namespaces.is_empty())
            && let Some(manifest) = recent.next()
        {
            let saved = PackOwner::saved_by(&manifest);
            if manifest.images().any(|image| namespaces.contains(image.namespace.as_str())) {
                namespaces.clear();
                image_parent = Some(manifest.clone());
            }
            for stored in manifest.volumes {
                if stored.claim.failure.is_none() && wanted.remove(stored.claim.uid.as_str()) {
                    parents.insert(stored.claim.uid.clone(), stored);
                }
            }

            // A store that forbids deleting still has the records of finished backups.
            uploads.retain(|record| record.attempt > manifest.id || !saved.contains(&record.owner));
        }

        if is_full {
            parents.clear();
            image_parent = None;
            uploads.retain(|it| time_of(&it.attempt).is_some_and(|at| now.duration_since(at) < FULL_UPLOAD_AGE_MAX));
        }

        let mut sizes = repository.intact_packs()?;
        if !report.images.is_empty() {
            sizes.extend(repository.for_images().intact_packs()?);
        }

        let volumes = parents.iter().map(|(uid, it)| (PackOwner::volume(uid), total_size(it.packs.iter(), &sizes)));
        let images = image_parent.iter().map(|it| (PackOwner::images(), total_size(it.image_packs(), &sizes)));
        let budget = VerificationBudget::divide(n_budget, volumes.chain(images).collect());
        Ok(EarlierData {
            repository,
            cluster,
            image_parent,
            sizes,
            budget,
            parents,
            uploads,
            trees: RefCell::default(),
        })
    }

    /// Returns what the node of a volume need not send. What cannot be read is stored again.
    pub fn known_content(&self, volume: &SavedVolume) -> KnownContent {
        let parent = self.parents.get(&volume.uid);
        let mut known = parent.and_then(|parent| self.shareable_content(parent).ok()).unwrap_or_default();
        for (id, chunk) in self.uploaded_chunks(&PackOwner::volume(&volume.uid)) {
            known.chunks.entry(id).or_insert(chunk);
        }
        known
    }

    pub fn uploaded_chunks(&self, owner: &PackOwner) -> HashMap<ContentId, (u32, PackRange)> {
        self.repository.uploaded_chunks(self.uploads.iter().filter(|record| record.owner == *owner), &self.sizes)
    }

    /// Lets a new tree share the pieces of the one that `known_content` has read for this volume.
    pub fn share_tree(&self, volume: &SavedVolume, tree: &mut StreamPacker) {
        let known = self.trees.borrow_mut().remove(&volume.uid).unwrap_or_default();
        let cache = self.repository.tree_cache(volume);
        if let Some(cache) = &cache {
            cache.keep_only(&Vec::from_iter(known.values().copied()));
        }
        tree.continue_tree(known, cache);
    }

    /// Whether the pack of a piece is listed with a size that includes the piece. Records a truncated pack as damaged.
    pub fn is_stored(&self, piece: &PackRange) -> bool {
        let Some(size) = self.sizes.get(&piece.pack) else { return false };
        if end_of(piece) > *size {
            self.repository.record_damage(*piece);
            return false;
        }
        true
    }

    /// Returns what a copy has, except what is in damaged packs, and what `compaction.rs` chooses to store again.
    fn shareable_content(&self, parent: &StoredVolume) -> io::Result<KnownContent> {
        let (ParentTree { mut known, blocks }, pieces) = self.read_tree(parent)?;
        self.trees.borrow_mut().insert(parent.claim.uid.clone(), pieces);

        let mut in_use: Vec<(PackRange, ContentId)> =
            known.chunks.iter().map(|(id, (_, range))| (*range, *id)).collect();
        in_use.sort_unstable();
        let by_pack = || in_use.chunk_by(|one, next| one.0.pack == next.0.pack);

        let mut usage = BTreeMap::new();
        for chunks in by_pack().filter(|chunks| self.is_stored(&chunks[chunks.len() - 1].0)) {
            let pack = chunks[0].0.pack;
            let size_of = |(range, _): &(PackRange, ContentId)| u64::from(range.length);
            let n_in_blocks = chunks.iter().filter(|(_, id)| blocks.contains(id)).map(size_of).sum();
            usage.insert(
                pack,
                PackUsage { size: self.sizes[&pack], n_used: chunks.iter().map(size_of).sum(), n_in_blocks },
            );
        }

        let moved = bytes_to_move(&usage, parent.claim.n_new_bytes);
        for chunks in by_pack() {
            let pack = &chunks[0].0.pack;
            let mut n_left = if usage.contains_key(pack) { moved.get(pack).copied().unwrap_or(0) } else { u64::MAX };
            for (range, id) in chunks {
                if n_left == 0 {
                    break;
                }
                n_left = n_left.saturating_sub(range.length.into());
                known.chunks.remove(id);
            }
        }

        // Corruption is seldom limited to one pack, and storing everything again costs no more than reading it.
        let ranges = known.chunks.values().map(|(_, range)| *range).collect();
        if !self.budget.verify(self.repository, &PackOwner::volume(&parent.claim.uid), ranges) {
            known.chunks.clear();
        }

        known.files.retain(|_, chunks| chunks.iter().all(|(_, id)| known.chunks.contains_key(id)));
        Ok(known)
    }

    fn read_tree(&self, parent: &StoredVolume) -> io::Result<(ParentTree, KnownPieces)> {
        let mut pieces = KnownPieces::new();
        let cache = self.repository.tree_cache(&parent.claim);
        let mut ranges = parent.tree.ranges().into_iter();
        let tree = content_of(Concatenation::of(|| {
            let Some(range) = ranges.next() else { return Ok(None) };
            let piece = self.repository.read_tree_piece(range, cache.as_ref())?;
            if self.is_stored(&range) {
                pieces.insert(sha256(&piece), range);
            }
            Ok(Some(piece))
        }))?;
        Ok((tree, pieces))
    }
}

fn total_size<'a>(packs: impl Iterator<Item = &'a PackId>, sizes: &BTreeMap<PackId, u64>) -> u64 {
    packs.collect::<BTreeSet<_>>().into_iter().filter_map(|pack| sizes.get(pack)).sum()
}

/// The content of a volume's previous backup.
struct ParentTree {
    known: KnownContent,
    /// The chunks that are blocks of a fixed size.
    blocks: HashSet<ContentId>,
}

fn content_of(tree: impl io::Read) -> io::Result<ParentTree> {
    let mut records = RecordReader::new(tree, 0);
    let mut known = KnownContent::default();
    let mut blocks = HashSet::new();
    let mut file = None;
    loop {
        match records.read()? {
            ArchiveRecord::End => return Ok(ParentTree { known, blocks }),
            ArchiveRecord::Entry(entry) => {
                file = if let TreeEntryKind::File { fingerprint, .. } = entry.kind { fingerprint } else { None };
                known.files.extend(file.map(|fingerprint| (fingerprint, Vec::new())));
            }
            ArchiveRecord::Chunk(FileChunk { offset, length, id, content: ChunkContent::Stored(range) }) => {
                known.chunks.insert(id, (length, range));
                if is_block(offset, length) {
                    blocks.insert(id);
                } else if offset > 0 && known.placements.len() < PLACEMENTS_MAX {
                    known.placements.push(placement_id(id, offset));
                }
                if let Some(chunks) = file.and_then(|fingerprint| known.files.get_mut(&fingerprint)) {
                    chunks.push((offset, id));
                }
            }
            _ => (),
        }
    }
}
