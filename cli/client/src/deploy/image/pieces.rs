//! Sends blobs to a node in compressed pieces, several at a time.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_api::pushed_images::{PIECE_BYTES, PiecedBlob, PushedBlob};
use copepod_base::lock;
use copepod_oci::{Digest, compress_piece};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use k8s_openapi::ByteString;

use super::{detached, progress::PushProgress, upload::ImageUpload};
use crate::{
    error::{CliResult, ErrorContext},
    os,
};

/// Enough to fill a link of 300 Mbit/s with a round trip of 100 ms.
const PIECES_AT_ONCE: usize = 6;

/// How much travels inside the request that uses it. Beyond that, Base64 costs more than the round trip that it saves.
pub const INLINE_BYTES_MAX: u64 = 256 << 10;

/// A single request that is this fast means a link of several hundred Mbit/s. That is about the speed at which a delta
/// is computed and applied, counted in compressed bytes.
const FAST_BYTES_PER_SECOND: f64 = 20e6;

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
    /// The highest speed at which the node has received pieces.
    bytes_per_second: Mutex<Option<f64>>,
    was_probed: AtomicBool,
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

    /// Sends those pieces of the blobs that the node is missing, and returns what the node must join. With `inlines`,
    /// the result contains the small blobs instead.
    pub async fn send_blobs(
        &self,
        upload: &ImageUpload<'_>,
        blobs: &[(PushedBlob, &Path)],
        inlines: bool,
    ) -> CliResult<Vec<PiecedBlob>> {
        let mut pieced = Vec::new();
        let mut missing = Vec::new();
        let mut inline_bytes = 0;

        for (blob, path) in blobs {
            let file = Arc::new(File::open(path).context(path.display())?);
            let size = blob.size;
            if inlines && inline_bytes + size <= INLINE_BYTES_MAX {
                inline_bytes += size;
                let content = read(&file, 0, size as usize).and_then(|content| compress_piece(&content));
                let content = content.context(path.display())?;
                self.n_bytes_sent.fetch_add(content.len() as u64, Ordering::Relaxed);
                pieced.push(PiecedBlob { blob: blob.clone(), pieces: Vec::new(), inline: Some(ByteString(content)) });
                continue;
            }

            let cut = detached(move || cut(&file, size)).await?.context(path.display())?;
            let pieces = cut.iter().map(|(_, digest)| digest.clone()).collect();
            pieced.push(PiecedBlob { blob: blob.clone(), pieces, inline: None });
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

    /// Returns whether a large layer arrives sooner than its delta could be computed and applied. On a slow link, the
    /// probe is abandoned after its first packets. A distant server cannot pass it, so none is sent there.
    pub async fn is_link_fast(&self, upload: &ImageUpload<'_>) -> bool {
        let observed = *lock(&self.bytes_per_second);
        let limit = Duration::from_secs_f64(PIECE_BYTES as f64 / FAST_BYTES_PER_SECOND);
        let can_pass = upload.round_trip().is_none_or(|round_trip| round_trip < limit);
        if observed.is_none() && can_pass && !self.was_probed.swap(true, Ordering::Relaxed) {
            let probe = probe_piece();
            let _ = tokio::time::timeout(limit, self.send_probe(upload, probe)).await;
        }
        lock(&self.bytes_per_second).is_some_and(|speed| speed >= FAST_BYTES_PER_SECOND)
    }

    /// Returns the highest speed so far, in bytes per second. It is measured now if too little was sent.
    pub async fn link_speed(&self, upload: &ImageUpload<'_>) -> f64 {
        let observed = *lock(&self.bytes_per_second);
        if observed.is_none() {
            self.send_probe(upload, probe_piece()).await;
        }
        *lock(&self.bytes_per_second).get_or_insert(0.0)
    }

    async fn send_probe(&self, upload: &ImageUpload<'_>, probe: Vec<u8>) {
        let began = Instant::now();
        let size = probe.len() as u64;
        if upload.send_piece(probe.into()).await.is_ok() {
            self.n_bytes_sent.fetch_add(size, Ordering::Relaxed);
            self.note_speed(size, began);
        }
    }

    fn note_speed(&self, n_bytes: u64, began: Instant) {
        // The time of less than a piece is mostly that of a round trip.
        if n_bytes >= PIECE_BYTES as u64 {
            let mut highest = lock(&self.bytes_per_second);
            *highest = Some(highest.unwrap_or(0.0).max(n_bytes as f64 / began.elapsed().as_secs_f64()));
        }
    }

    /// The caller has added the pieces to the progress.
    pub async fn send_pieces(&self, upload: &ImageUpload<'_>, pieces: impl Stream<Item = BlobPiece>) -> CliResult {
        let began = Instant::now();
        let before = self.n_bytes_sent.load(Ordering::Relaxed);
        pieces.map(Ok).try_for_each_concurrent(PIECES_AT_ONCE, |piece| self.send_piece(upload, piece)).await?;

        self.note_speed(self.n_bytes_sent.load(Ordering::Relaxed).saturating_sub(before), began);
        Ok(())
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

/// Returns a piece that does not shrink. It is always the same, so a node stores at most one for a namespace.
fn probe_piece() -> Vec<u8> {
    let mut state: u64 = 1;
    let mut content = Vec::with_capacity(PIECE_BYTES);
    while content.len() < PIECE_BYTES {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        content.extend_from_slice(&state.to_le_bytes());
    }
    compress_piece(&content).unwrap_or_default()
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
