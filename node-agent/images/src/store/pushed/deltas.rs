//! Rebuilds a layer from a delta against other layers of the same namespace.
//!
//! Nothing that the client states is trusted: the result is kept only if it has the digest of the wanted archive.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Cursor, Read, Seek, SeekFrom, Write},
    sync::atomic::{AtomicU64, Ordering},
};

use copepod_api::pushed_images::{LayerRebuild, VerifiedLayer};
use copepod_base::{Durability, lock, task};
use copepod_oci::{
    compress_layer, decompress,
    delta::{self, DeltaReader, DeltaSource},
};

use super::{BlobPurpose, PushedBlobs, loose_layers::described, remove_file};
use crate::{
    Digest, ImageError, Layer,
    layer::read_ahead::read_ahead,
    store::layers::{is_whole, unpack_once},
};

const BLOCKS: &str = "blocks";

/// How much of a source is decompressed between two checks of the free space.
const BYTES_PER_CHECK: u64 = 16 << 20;

impl PushedBlobs {
    /// Returns the layers of a sealed image, or none if it is not here.
    pub fn layers_of(&self, namespace: &str, manifest: &Digest) -> Vec<VerifiedLayer> {
        let image = self.image(namespace, manifest).ok().filter(|_| self.has_seal(namespace, manifest));
        image.iter().flat_map(|image| &image.layers).map(described).collect()
    }

    /// Returns the block list of a layer. It is computed once, and removed with the layer.
    pub fn block_list(&self, namespace: &str, blob: &Digest) -> Result<Vec<u8>, ImageError> {
        find_source(&self.verified_layers(namespace)?, blob)?;
        let path = self.path(namespace, blob)?.with_extension(BLOCKS);
        if let Ok(list) = fs::read(&path) {
            return Ok(list);
        }

        let list = decompress(self.open(namespace, blob)?).and_then(delta::block_list);
        let list = list.map_err(ImageError::io(format!("layer {blob}")))?;
        self.check_space(BlobPurpose::Keep, list.len() as u64)?;

        let _shared = self.store.lock_shared()?;
        self.store.write_file(&path, &list, Durability::PowerCuts)?;
        Ok(list)
    }

    /// Rebuilds a layer, and removes the pieces of its delta. The request may be repeated.
    pub fn rebuild(&self, namespace: &str, request: &LayerRebuild) -> Result<VerifiedLayer, ImageError> {
        let diff_id: Digest = request.archive.digest.parse()?;
        let verified = self.verified_layers(namespace)?;
        let rebuilt = match verified.iter().find(|layer| layer.diff_id == diff_id) {
            Some(known) => Ok(known.clone()),
            None => self.rebuild_missing(namespace, request, &diff_id, &verified),
        };

        self.remove_pieces(namespace, &request.delta)?;
        Ok(described(&rebuilt?))
    }

    fn rebuild_missing(
        &self,
        namespace: &str,
        request: &LayerRebuild,
        diff_id: &Digest,
        verified: &BTreeSet<Layer>,
    ) -> Result<Layer, ImageError> {
        let size = request.archive.size;
        if size > self.limits.unpacked_bytes {
            let limit = self.limits.unpacked_bytes >> 20;
            return Err(ImageError::NoRoom(format!("the layer unpacks to more than {limit} MiB")));
        }
        if request.sources.len() > delta::SOURCES_MAX {
            return Err(ImageError::Malformed(format!("a delta may have at most {} sources", delta::SOURCES_MAX)));
        }

        let mut sources = Vec::new();
        let mut has_run_here = false;
        for blob in &request.sources {
            let source = blob.as_ref().map(|blob| find_source(verified, &blob.parse()?)).transpose()?;
            if let Some(source) = source {
                has_run_here |= is_whole(&self.store.layer_dir(&source.diff_id))?;
            }
            sources.push(source.map(|source| self.decompress_source(namespace, &source.blob)).transpose()?);
        }

        // The layer is stored both compressed and unpacked, and it may not shrink.
        let (_reservation, all_reserved) = Reservation::add(&self.reserved, size.saturating_mul(2));
        self.check_space(BlobPurpose::Keep, all_reserved)?;
        let shared = self.store.lock_shared()?;
        let mut blob = self.store.ingest()?;
        let (written, found) = read_ahead(
            || {
                let pieces = PieceReader { rest: self.contents(namespace, &request.delta), current: Cursor::default() };
                DeltaReader::new(pieces, sources, size)
            },
            |archive| compress_layer(archive, &mut blob),
        );

        written.map_err(|error| ImageError::Malformed(format!("failed to rebuild layer {diff_id}: {error}")))?;
        if found != *diff_id {
            return Err(ImageError::Malformed(format!(
                "the delta has the wrong result: expected {diff_id}, got {found}"
            )));
        }

        let layer = Layer { blob: blob.digest(), size: blob.bytes(), diff_id: found };
        {
            let _alone = lock(&self.needed_at);
            self.make_room(&self.directory(namespace)?, layer.size)?;
        }
        blob.finish(None)?;
        self.link(&self.store.blob_path(&layer.blob), &self.path(namespace, &layer.blob)?)?;
        self.mark_layer(namespace, &layer)?;

        if has_run_here {
            // A pod will most likely need the layer here, once the client has made its remaining requests.
            let store = self.store.clone();
            let layer = layer.clone();
            let _ = task::isolated_thread("images-unpack", move || {
                let _shared = shared;
                if let Err(error) = unpack_once(&store, &layer) {
                    tracing::debug!(%error, "failed to unpack a rebuilt layer in advance");
                }
            });
        }
        Ok(layer)
    }

    fn decompress_source(&self, namespace: &str, blob: &Digest) -> Result<DeltaSource<ScratchFile<'_>>, ImageError> {
        let path = self.store.temporary_path("source");
        let file = File::options().read(true).write(true).create_new(true).open(&path);
        let file = file.map_err(ImageError::io(path.display().to_string()))?;
        remove_file(&path)?;

        let scratch = ScratchFile { blobs: self, file, checked_bytes: 0 };
        let source = decompress(self.open(namespace, blob)?).and_then(|archive| DeltaSource::store(archive, scratch));
        source.map_err(ImageError::io(format!("decompressing layer {blob}")))
    }
}

fn find_source<'a>(verified: &'a BTreeSet<Layer>, blob: &Digest) -> Result<&'a Layer, ImageError> {
    let layer = verified.iter().find(|layer| layer.blob == *blob);
    layer.ok_or_else(|| ImageError::Missing(format!("the namespace has no layer {blob} on this node")))
}

/// Space that other rebuilds leave free until this is dropped.
struct Reservation<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Reservation<'_> {
    /// Also returns the sum of all reservations.
    fn add(total: &AtomicU64, bytes: u64) -> (Reservation<'_>, u64) {
        let of_others = total.fetch_add(bytes, Ordering::Relaxed);
        (Reservation { total, bytes }, of_others.saturating_add(bytes))
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A file without a name, which does not grow beyond the space for pushes.
struct ScratchFile<'a> {
    blobs: &'a PushedBlobs,
    file: File,
    /// How much may be written before the next check.
    checked_bytes: u64,
}

impl Write for ScratchFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.checked_bytes == 0 {
            let needed = BYTES_PER_CHECK + self.blobs.reserved.load(Ordering::Relaxed);
            self.blobs.check_space(BlobPurpose::Keep, needed).map_err(io::Error::other)?;
            self.checked_bytes = BYTES_PER_CHECK;
        }

        let n_written = self.file.write(bytes)?;
        self.checked_bytes = self.checked_bytes.saturating_sub(n_written as u64);
        Ok(n_written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for ScratchFile<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for ScratchFile<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

/// Reads pieces as one stream.
struct PieceReader<I> {
    current: Cursor<Vec<u8>>,
    rest: I,
}

impl<I: Iterator<Item = Result<Vec<u8>, ImageError>>> Read for PieceReader<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64 {
            let Some(piece) = self.rest.next() else { break };
            self.current = Cursor::new(piece.map_err(io::Error::other)?);
        }
        self.current.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        k8s_openapi::ByteString,
        pushed_images::{PiecedBlob, PushedBlob},
    };
    use copepod_oci::compress_piece;

    use super::*;
    use crate::{ImageRetention, PushLimits, Store};

    #[test]
    fn a_rebuild_leaves_the_space_that_another_one_has_reserved() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let blobs = PushedBlobs::new(store, "n1", PushLimits::default(), ImageRetention::default());

        let described = |bytes: &[u8]| PushedBlob { digest: Digest::of(bytes).to_string(), size: bytes.len() as u64 };
        let archive = [0; 1024];
        let mut encoded = Vec::new();
        delta::encode(&archive[..], &[], &mut encoded).unwrap();
        let inline = Some(ByteString(compress_piece(&encoded).unwrap()));
        let delta = PiecedBlob { blob: described(&encoded), pieces: Vec::new(), inline };
        let request = LayerRebuild { archive: described(&archive), sources: Vec::new(), delta };

        let other = Reservation::add(&blobs.reserved, blobs.store.disk().unwrap().capacity);
        assert!(matches!(blobs.rebuild("a", &request), Err(ImageError::NoRoom(_))));
        drop(other);
        blobs.rebuild("a", &request).unwrap();
        assert_eq!(blobs.reserved.load(Ordering::Relaxed), 0);
    }
}
