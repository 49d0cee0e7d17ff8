//! Reads one backup of a repository.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    io::{self, Read},
    thread::JoinHandle,
};

use copepod_archive::{ArchiveRecord, ChunkContent, FileChunk, PackRange, RecordReader, malformed};
use copepod_base::task;

use super::{BackupManifest, BackupRepository, RESTARTS_MAX, StoredStream, packs::has_panicked};
use crate::{BackupReader, SavedImage, SavedVolume};

/// So much of a tree is read at once, so that chunks that lie together are fetched together. One such stretch is in use
/// while the next is on its way.
const STRETCH_BYTES: usize = 16 << 20;

/// The blocks of a database are scattered over many packs, each of which costs a request for each stretch. So a stretch
/// grows until its requests fetch this much on average.
const BYTES_PER_PACK: usize = 512 << 10;
const STRETCH_BYTES_MAX: usize = 48 << 20;

type TreeReader = RecordReader<Box<dyn Read + Send>>;

/// Some records of a tree, with the data of their chunks.
#[derive(Default)]
struct TreeStretch {
    records: VecDeque<ArchiveRecord>,
    /// Each with the number of records that still need it.
    pieces: BTreeMap<PackRange, (Vec<u8>, usize)>,
    /// What follows, unless the tree ends here.
    rest: Option<TreeReader>,
}

struct RepositoryReader {
    repository: BackupRepository,
    manifest: BackupManifest,
    n_begun: usize,
    n_images_begun: usize,
    /// The number of the store's outages before the present volume was begun.
    n_outages: usize,
    n_restarts: usize,
    /// Of the present volume.
    stretch: TreeStretch,
    next_stretch: Option<JoinHandle<io::Result<TreeStretch>>>,
}

impl BackupRepository {
    pub fn reader(&self, manifest: BackupManifest) -> Box<dyn BackupReader> {
        Box::new(RepositoryReader {
            repository: self.clone(),
            manifest,
            n_begun: 0,
            n_images_begun: 0,
            n_outages: 0,
            n_restarts: 0,
            stretch: TreeStretch::default(),
            next_stretch: None,
        })
    }
}

impl TreeStretch {
    fn read(repository: &BackupRepository, mut tree: TreeReader) -> io::Result<TreeStretch> {
        let mut records = VecDeque::new();
        let mut n_uses = BTreeMap::<PackRange, usize>::new();
        let mut n_bytes = 0;
        let mut packs = HashSet::new();
        while n_bytes < (packs.len() * BYTES_PER_PACK).clamp(STRETCH_BYTES, STRETCH_BYTES_MAX)
            && records.back() != Some(&ArchiveRecord::End)
        {
            let record = tree.read()?;
            if let ArchiveRecord::Chunk(FileChunk { content: ChunkContent::Stored(range), .. }) = &record {
                n_bytes += range.length as usize;
                packs.insert(range.pack);
                *n_uses.entry(*range).or_default() += 1;
            }
            n_bytes += record.n_bytes_in_memory();
            records.push_back(record);
        }
        let pieces = repository.read_pieces(n_uses.keys().copied().collect())?;
        let pieces = pieces.into_iter().map(|(range, piece)| (range, (piece, n_uses[&range]))).collect();
        let rest = (records.back() != Some(&ArchiveRecord::End)).then_some(tree);
        Ok(TreeStretch { records, pieces, rest })
    }

    fn next_record(&mut self) -> Option<ArchiveRecord> {
        let mut record = self.records.pop_front()?;
        if let ArchiveRecord::Chunk(FileChunk { content, .. }) = &mut record
            && let ChunkContent::Stored(range) = content
            && let Some((piece, n_uses)) = self.pieces.get_mut(range)
        {
            *n_uses -= 1;
            *content = ChunkContent::Compressed(if *n_uses == 0 { std::mem::take(piece) } else { piece.clone() });
        }
        Some(record)
    }
}

impl RepositoryReader {
    /// Has a thread read the stretch after the present one.
    fn read_ahead(&mut self) -> io::Result<()> {
        if let Some(tree) = self.stretch.rest.take() {
            let repository = self.repository.clone();
            self.next_stretch =
                Some(task::isolated_thread("pack download", move || TreeStretch::read(&repository, tree))?);
        }
        Ok(())
    }

    fn wait_for_stretch(&mut self) -> Option<io::Result<TreeStretch>> {
        self.next_stretch.take().map(|reading| reading.join().unwrap_or_else(|_| Err(has_panicked())))
    }
}

impl Drop for RepositoryReader {
    fn drop(&mut self) {
        // A request to the store must not outlive the runtime that carries it.
        self.wait_for_stretch();
    }
}

impl BackupReader for RepositoryReader {
    fn claims(&self) -> Vec<SavedVolume> {
        self.manifest.volumes().cloned().collect()
    }

    fn state(&mut self) -> Box<dyn Read + '_> {
        self.repository.read_stream(&self.manifest.state)
    }

    fn next_volume(&mut self) -> io::Result<Option<SavedVolume>> {
        let Some(volume) = self.manifest.volumes.get(self.n_begun) else { return Ok(None) };
        self.n_begun += 1;
        let claim = volume.claim.clone();
        let rest = Some(RecordReader::new(self.repository.read_stream(&volume.tree), 0));
        self.stretch = TreeStretch { rest, ..TreeStretch::default() };
        // It is of a volume that was not read to its end.
        self.wait_for_stretch();
        self.n_outages = self.repository.store.n_outages();
        Ok(Some(claim))
    }

    fn rewind_after_outage(&mut self) -> bool {
        // A download that is under way may be what has met the outage.
        self.wait_for_stretch();
        if self.n_begun == 0 || self.n_restarts == RESTARTS_MAX || !self.repository.has_recovered_since(self.n_outages)
        {
            return false;
        }

        self.n_restarts += 1;
        self.n_begun -= 1;
        self.next_volume().is_ok()
    }

    fn next_record(&mut self) -> io::Result<ArchiveRecord> {
        loop {
            self.read_ahead()?;
            if let Some(record) = self.stretch.next_record() {
                return Ok(record);
            }
            let next = self.wait_for_stretch().ok_or_else(|| malformed("unexpected end of the volume's file list"));
            self.stretch = next??;
        }
    }

    fn next_image(&mut self) -> io::Result<Option<SavedImage>> {
        let image = self.manifest.images().nth(self.n_images_begun).cloned();
        self.n_images_begun += 1;
        Ok(image)
    }

    fn image_content(&mut self) -> Box<dyn Read + '_> {
        let present = self.n_images_begun.checked_sub(1).and_then(|index| self.manifest.images.get(index));
        let pieces = present.into_iter().flat_map(|stored| &stored.streams).flat_map(|stream| &stream.0);
        self.repository.for_images().read_stream(&StoredStream(pieces.copied().collect()))
    }
}
