//! Sends blobs to a node in compressed pieces, several at a time.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use copepod_api::pushed_images::{PIECE_BYTES, PiecedBlob, PushedBlob};
use copepod_base::lock;
use copepod_oci::{Digest, compress_piece};
use futures::{Stream, StreamExt, TryStreamExt, stream};

use super::{detached, progress::PushProgress, upload::ImageUpload};
use crate::{
    error::{CliResult, ErrorContext},
    os,
};

/// Enough to fill a link of 300 Mbit/s with a round trip of 100 ms.
const PIECES_AT_ONCE: usize = 6;

/// The `PIECE_BYTES` of a file that begin at an offset, or the rest of the file.
pub struct BlobPiece {
    pub file: Arc<File>,
    pub offset: u64,
}

#[derive(Default)]
pub struct PieceSender {
    pub progress: PushProgress,
    /// The pieces that the node has, or that are on their way.
    on_node: Mutex<BTreeSet<String>>,
    n_bytes_sent: AtomicU64,
}

impl PieceSender {
    /// Replaces what is known of the node.
    pub fn set_pieces_on_node(&self, digests: &[String]) {
        *lock(&self.on_node) = digests.iter().cloned().collect();
    }

    /// Returns the number of compressed bytes that were sent since the last call.
    pub fn take_bytes_sent(&self) -> u64 {
        self.n_bytes_sent.swap(0, Ordering::Relaxed)
    }

    /// Sends those pieces of the blobs that the node is missing, and returns what the node must join.
    pub async fn send_blobs(
        &self,
        upload: &ImageUpload<'_>,
        blobs: &[(PushedBlob, &Path)],
    ) -> CliResult<Vec<PiecedBlob>> {
        let mut pieced = Vec::new();
        let mut missing = Vec::new();

        for (blob, path) in blobs {
            let file = Arc::new(File::open(path).context(path.display())?);
            let size = blob.size;
            let cut = detached(move || cut(&file, size)).await?.context(path.display())?;

            pieced.push(PiecedBlob { blob: blob.clone(), pieces: cut.iter().map(|(_, it)| it.clone()).collect() });
            for (piece, digest) in cut {
                if !lock(&self.on_node).contains(&digest) {
                    self.progress.add_waiting((size - piece.offset).min(PIECE_BYTES as u64));
                    missing.push(piece);
                }
            }
        }

        self.send_pieces(upload, stream::iter(missing)).await?;
        Ok(pieced)
    }

    /// The caller has added the pieces to the progress.
    pub async fn send_pieces(&self, upload: &ImageUpload<'_>, pieces: impl Stream<Item = BlobPiece>) -> CliResult {
        pieces.map(Ok).try_for_each_concurrent(PIECES_AT_ONCE, |piece| self.send_piece(upload, piece)).await
    }

    async fn send_piece(&self, upload: &ImageUpload<'_>, piece: BlobPiece) -> CliResult {
        let prepare = move || {
            let content = read(&piece.file, piece.offset, PIECE_BYTES)?;
            io::Result::Ok((Digest::of(&content).to_string(), content.len() as u64, compress_piece(&content)?))
        };
        let (digest, size, compressed) = detached(prepare).await?.context("failed to read a layer")?;

        let is_new = lock(&self.on_node).insert(digest);
        if is_new {
            self.n_bytes_sent.fetch_add(compressed.len() as u64, Ordering::Relaxed);
            upload.send_piece(compressed.into()).await?;
        }
        self.progress.finish(size, is_new);
        Ok(())
    }
}

fn read(file: &File, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
    let mut content = vec![0; limit];
    let mut length = 0;
    while let n_read @ 1.. = os::read_at(file, &mut content[length..], offset + length as u64)? {
        length += n_read;
    }
    content.truncate(length);
    Ok(content)
}

/// Returns the pieces of a file with their digests. An empty file has one piece.
fn cut(file: &Arc<File>, size: u64) -> io::Result<Vec<(BlobPiece, String)>> {
    let mut pieces = Vec::new();
    for offset in (0..size.max(1)).step_by(PIECE_BYTES) {
        let piece = BlobPiece { file: file.clone(), offset };
        let digest = Digest::of(&read(&piece.file, piece.offset, PIECE_BYTES)?).to_string();
        pieces.push((piece, digest));
    }
    Ok(pieces)
}
