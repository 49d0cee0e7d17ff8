//! Receives blobs in pieces.
//!
//! An engine that compresses a layer while it is being sent knows the layer's digest only at the end. Each piece is
//! therefore stored under its own digest, and the last request of a push says which pieces make up which blob. Pieces can
//! arrive in any order, and a repeated push finds those of an interrupted one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use copepod_api::pushed_images::{PIECE_BYTES, PiecedBlob, PushInventory};
use copepod_base::{Durability, lock};
use copepod_oci::decompress_piece;

use super::{BlobPurpose, PushedBlobs, children, hex_of, loose_layers::described, name, remove_file};
use crate::{Digest, ImageError};

/// The start of the name of every piece. `sweep` therefore keeps or removes all pieces of a namespace together.
pub(super) const PIECE: &str = "piece";

/// A piece of this age is removed even if the namespace never stops pushing.
const PIECE_AGE_MAX: Duration = Duration::from_secs(12 * 3600);

/// How many layers and pieces an inventory lists, so that it fits into one response. A client sends the others again.
const LISTED_LAYERS_MAX: usize = 5_000;
const LISTED_PIECES_MAX: usize = 10_000;

impl PushedBlobs {
    /// Lists what a push to this namespace does not have to send.
    pub fn inventory(&self, namespace: &str) -> Result<PushInventory, ImageError> {
        // A client uses the first blob with a layer's content. The oldest keeps an unchanged image at the same digest.
        let dir = self.directory(namespace)?;
        let mut layers = Vec::from_iter(self.verified_layers(namespace)?);
        layers.sort_by_cached_key(|layer| written_at(&dir.join(layer.blob.hex())));

        let layers = layers.iter().take(LISTED_LAYERS_MAX).map(described).collect();
        let mut inventory = PushInventory { layers, pieces: Vec::new() };
        for path in self.pieces(namespace)?.iter().take(LISTED_PIECES_MAX) {
            inventory.pieces.push(name(path).replacen(&format!("{PIECE}."), "sha256:", 1));
        }
        Ok(inventory)
    }

    /// Stores a compressed piece, and returns the digest of its content.
    pub fn write_piece(&self, namespace: &str, compressed: &[u8]) -> Result<Digest, ImageError> {
        let piece = decompressed(compressed)?;

        if self.pieces(namespace)?.len() as u64 >= self.limits.bytes.div_ceil(PIECE_BYTES as u64) {
            return Err(ImageError::NoRoom(format!(
                "a namespace may have at most {} MiB of unfinished pushes on a node; they are removed after an hour",
                self.limits.bytes >> 20
            )));
        }
        self.check_space(BlobPurpose::Keep, piece.len() as u64)?;

        self.create_directory(namespace)?;
        lock(&self.needed_at).insert((namespace.to_owned(), PIECE.to_owned()), Instant::now());
        *lock(&self.written_at) = Some(Instant::now());

        // A piece is not synced, because `join` detects one that a power cut has damaged.
        let digest = Digest::of(&piece);
        let _shared = self.store.lock_shared()?;
        self.store.write_file(&self.piece_path(namespace, &digest)?, &piece, Durability::Processes)?;
        Ok(digest)
    }

    /// Joins pieces into blobs, verifies the blobs, and removes the pieces. The request may be repeated.
    pub fn join(&self, namespace: &str, blobs: &[PiecedBlob]) -> Result<(), ImageError> {
        for blob in blobs {
            self.join_blob(namespace, blob)?;
        }

        // Two blobs can have a piece in common, so none is removed earlier.
        blobs.iter().try_for_each(|blob| self.remove_pieces(namespace, blob))
    }

    pub(super) fn remove_pieces(&self, namespace: &str, pieced: &PiecedBlob) -> Result<(), ImageError> {
        for piece in &pieced.pieces {
            remove_file(&self.piece_path(namespace, &piece.parse()?)?)?;
        }
        Ok(())
    }

    fn join_blob(&self, namespace: &str, pieced: &PiecedBlob) -> Result<(), ImageError> {
        let blob = (pieced.blob.digest.parse()?, pieced.blob.size);
        let mut start = 0;

        for content in self.contents(namespace, pieced) {
            // The blob may have begun to arrive in chunks, or in a join that was interrupted.
            let Some(offset) = self.offset(namespace, &blob)? else { return Ok(()) };
            let content = content?;

            let missing = content.get(offset.saturating_sub(start) as usize..).unwrap_or_default();
            self.write(namespace, &blob, offset, missing)?;
            start += content.len() as u64;
        }
        Ok(())
    }

    /// Reads the pieces of a blob, one at a time.
    pub(super) fn contents(
        &self,
        namespace: &str,
        pieced: &PiecedBlob,
    ) -> impl Iterator<Item = Result<Vec<u8>, ImageError>> {
        let stored = pieced.pieces.iter().map(move |piece| self.read_piece(namespace, &piece.parse()?));
        pieced.inline.iter().map(|inline| decompressed(&inline.0)).chain(stored)
    }

    fn read_piece(&self, namespace: &str, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.piece_path(namespace, digest)?;
        match fs::read(&path) {
            Ok(content) if Digest::of(&content) == *digest => return Ok(content),
            Ok(_) => remove_file(&path)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            Err(error) => return Err(ImageError::io(path.display().to_string())(error)),
        }
        Err(ImageError::Missing("a part of the upload is no longer there".into()))
    }

    fn piece_path(&self, namespace: &str, digest: &Digest) -> Result<PathBuf, ImageError> {
        Ok(self.directory(namespace)?.join(format!("{PIECE}.{}", digest.hex())))
    }

    pub(super) fn pieces(&self, namespace: &str) -> Result<Vec<PathBuf>, ImageError> {
        let mut files = children(&self.directory(namespace)?);
        files.retain(|path| hex_of(path) == PIECE);
        Ok(files)
    }
}

pub(super) fn is_abandoned(path: &Path) -> bool {
    hex_of(path) == PIECE && written_at(path).and_then(|at| at.elapsed().ok()).is_some_and(|age| age > PIECE_AGE_MAX)
}

fn decompressed(piece: &[u8]) -> Result<Vec<u8>, ImageError> {
    decompress_piece(piece, PIECE_BYTES)
        .map_err(|error| ImageError::Malformed(format!("failed to decompress a piece: {error}")))
}

fn written_at(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|metadata| metadata.modified()).ok()
}
