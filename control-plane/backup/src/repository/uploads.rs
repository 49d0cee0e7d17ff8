//! Lets a backup reuse the packs of an attempt that did not finish.
//!
//! Only a tree says what is in a pack, and a tree is written last. So each large pack is followed by an upload record, which
//! lists its chunks. The next attempt reads the records of a volume, and deletes them once it has saved that volume.
//!
//! An attempt reuses only the uploads of smaller ids, and sets its mark before it reads a record. Whoever has deleted a
//! record, and then finds no mark or manifest with a greater id, therefore knows that nobody else needs its pack.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
};

use copepod_archive::{ContentId, PackId, PackRange};
use copepod_base::lock;

use super::{BackupManifest, BackupRepository, ID_BYTES, UPLOADS, is_id, parse_pack, sha256};
use crate::hex;

/// A smaller pack is uploaded again sooner than a record is written, read and deleted.
pub(super) const RECORDED_BYTES_MIN: usize = 256 << 10;

/// An entry is a chunk's id and length, and the offset and length of its piece.
const ENTRY_BYTES: usize = size_of::<ContentId>() + 3 * size_of::<u32>();

/// Whose data a pack has: that of one volume, or of images. A node may refer only to the data of its own volume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PackOwner(String);

impl PackOwner {
    pub fn volume(uid: &str) -> PackOwner {
        PackOwner(hex(&sha256(uid.as_bytes())[..16]))
    }

    pub fn images() -> PackOwner {
        PackOwner("images".to_owned())
    }

    /// Lists the owners whose data a backup has, and whose earlier uploads are therefore obsolete.
    pub fn saved_by(manifest: &BackupManifest) -> BTreeSet<PackOwner> {
        let volumes = manifest.volumes().filter(|volume| volume.failure.is_none());
        let mut saved: BTreeSet<PackOwner> = volumes.map(|volume| PackOwner::volume(&volume.uid)).collect();
        if manifest.has_all_images() {
            saved.insert(PackOwner::images());
        }
        saved
    }
}

/// The name of an upload record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UploadRecord {
    /// The id that the backup has, or would have had.
    pub attempt: String,
    pub owner: PackOwner,
    pub pack: PackId,
}

impl UploadRecord {
    pub fn name(&self) -> String {
        format!("{UPLOADS}/{}-{}-{}", self.attempt, self.owner.0, hex(&self.pack))
    }

    /// Adds a chunk to the content of a record.
    pub fn append(content: &mut Vec<u8>, id: &ContentId, length: u32, range: PackRange) {
        content.extend(id);
        content.extend([length, range.offset, range.length].map(u32::to_le_bytes).as_flattened());
    }

    fn parse(name: &str) -> Option<UploadRecord> {
        let (attempt, rest) = name.split_at_checked(ID_BYTES).filter(|(id, _)| is_id(id))?;
        let (owner, pack) = rest.strip_prefix('-')?.split_once('-')?;
        Some(UploadRecord { attempt: attempt.to_owned(), owner: PackOwner(owner.to_owned()), pack: parse_pack(pack)? })
    }

    fn decode(&self, entry: &[u8]) -> Option<(ContentId, (u32, PackRange))> {
        let (id, numbers) = entry.split_first_chunk()?;
        let numbers: [[u8; 4]; 3] = numbers.as_chunks::<4>().0.try_into().ok()?;
        let [chunk_length, offset, length] = numbers.map(u32::from_le_bytes);
        Some((*id, (chunk_length, PackRange { pack: self.pack, offset, length })))
    }
}

/// A pack that the present attempt has begun to store.
pub(super) struct NewPack {
    pub id: PackId,
    pub name: String,
    pub record: Option<UploadRecord>,
}

impl BackupRepository {
    /// Lists the upload records, the oldest first.
    pub(super) fn upload_records(&self) -> io::Result<Vec<UploadRecord>> {
        let listed = self.store.list(UPLOADS)?;
        let mut records: Vec<_> = listed.iter().filter_map(|(name, _)| UploadRecord::parse(name)).collect();
        records.sort();
        Ok(records)
    }

    /// Returns the chunks of these records, each with its length. It skips packs that are missing or truncated.
    pub(super) fn uploaded_chunks<'a>(
        &self,
        records: impl Iterator<Item = &'a UploadRecord>,
        sizes: &BTreeMap<PackId, u64>,
    ) -> HashMap<ContentId, (u32, PackRange)> {
        let mut chunks = HashMap::new();
        for record in records {
            let Some(size) = sizes.get(&record.pack) else { continue };
            let Ok(content) = self.read_sealed(&record.name()) else { continue };

            let entries: Vec<_> = content.chunks(ENTRY_BYTES).filter_map(|entry| record.decode(entry)).collect();
            if entries.iter().map(|(_, (_, range))| u64::from(range.length)).sum::<u64>() == *size {
                chunks.extend(entries);
            }
        }
        chunks
    }

    /// Deletes what a committed backup has made unnecessary. The uploads of what it could not save stay for the next one.
    pub(super) fn clean_up_after(&self, manifest: &BackupManifest, earlier: &[UploadRecord]) {
        let saved = PackOwner::saved_by(manifest);
        let needed: BTreeSet<&PackId> = manifest.packs().chain(manifest.image_packs()).collect();
        let mut packs = std::mem::take(&mut *lock(&self.new_packs));
        packs.retain(|pack| pack.record.as_ref().is_none_or(|record| saved.contains(&record.owner)));
        let (used, unused): (Vec<_>, Vec<_>) = packs.into_iter().partition(|pack| needed.contains(&pack.id));

        let records = earlier.iter().chain(used.iter().filter_map(|pack| pack.record.as_ref()));
        self.try_to_delete(records.filter(|record| saved.contains(&record.owner)).map(UploadRecord::name));
        self.discard(&unused);
    }

    /// Deletes packs of the present attempt, unless a later one may have reused them. A prune deletes what remains.
    pub(super) fn discard(&self, packs: &[NewPack]) {
        let records: Vec<String> = packs.iter().filter_map(|it| it.record.as_ref()).map(UploadRecord::name).collect();
        let is_unshared = records.is_empty() || self.try_to_delete(&records) && self.is_last_attempt().unwrap_or(false);
        self.try_to_delete(packs.iter().filter(|pack| is_unshared || pack.record.is_none()).map(|pack| &pack.name));
    }

    fn is_last_attempt(&self) -> io::Result<bool> {
        // The order matters, because a backup writes its manifest before it deletes its mark.
        let running = self.marks()?;
        let finished = self.ids()?;
        Ok(running.keys().chain(&finished).all(|id| *id <= self.attempt))
    }
}
