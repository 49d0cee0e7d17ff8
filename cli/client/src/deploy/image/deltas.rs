//! Sends changed layers as deltas against the layers that they replace.
//!
//! The node lists the blocks of the previous image's layers, mostly while the build runs. A delta needs nothing from
//! earlier pushes, so a new CI runner sends as little as a laptop. A layer whose delta fails is sent as it is.
//!
//! A delta without sources is the layer compressed with zstd, which is smaller than an engine's gzip. On a slow link,
//! large new layers travel in that form, while they are being compressed.

use std::{
    fs::File,
    io::{self, Write},
    rc::Rc,
    sync::Arc,
};

use copepod_api::pushed_images::{LayerRebuild, PIECE_BYTES, PushedBlob, VerifiedLayer};
use copepod_oci::{
    BlobStore, Layer, StoredImage,
    blob_store::Ingest,
    decompress,
    delta::{self, DeltaSummary, SOURCES_MAX},
};
use futures::{FutureExt, StreamExt, TryStreamExt, channel::mpsc, future, stream};
use tracing::debug;

use super::{
    SharedWork, detached,
    pieces::{BlobPiece, PieceSender},
    progress::PushProgress,
    staging::size_in,
    upload::ImageUpload,
};
use crate::error::{CliResult, ErrorContext};

/// A smaller layer takes no longer than the round trip of its delta.
const LAYER_BYTES_MIN: u64 = 128 << 10;

/// From this size, a layer is sent as it is if the link is fast. For a smaller one, either way takes a fraction of a
/// second there, and the probe would be larger than the delta.
pub const LARGE_LAYER_BYTES: u64 = 32 << 20;

/// A source that is this many times larger or smaller than the layer costs more time than it can save.
const SOURCE_RATIO_MAX: u64 = 16;

/// Each one occupies a processor here, and then one or two on the node.
const DELTAS_AT_ONCE: usize = 3;

/// The layers of the image that a push replaces. They are requested when they are first needed.
#[derive(Clone)]
pub struct PreviousImage<'a>(SharedWork<'a, Rc<[PreviousLayer<'a>]>>);

struct PreviousLayer<'a> {
    layer: VerifiedLayer,
    /// Empty if the node cannot list them.
    blocks: SharedWork<'a, Arc<[u8]>>,
}

impl<'a> PreviousImage<'a> {
    pub fn of(upload: ImageUpload<'a>, name: String) -> PreviousImage<'a> {
        let list = async move {
            let layers = upload.previous_layers(&name).await;
            let layers = layers.inspect_err(|error| debug!(error.message, "failed to find the previous image"));
            layers.unwrap_or_default().into_iter().map(|layer| PreviousLayer::of(upload.clone(), layer)).collect()
        };
        PreviousImage(list.boxed_local().shared())
    }

    pub async fn exists(&self) -> bool {
        !self.0.clone().await.is_empty()
    }

    /// Downloads the block lists of the uppermost layers, which are the ones that usually change.
    pub async fn prefetch(self, n_layers: usize) {
        let layers = self.0.await;
        let large = layers.iter().rev().take(n_layers).filter(|it| it.layer.blob.size >= LAYER_BYTES_MIN);
        future::join_all(large.take(SOURCES_MAX).map(|layer| layer.blocks.clone())).await;
    }
}

impl<'a> PreviousLayer<'a> {
    fn of(upload: ImageUpload<'a>, layer: VerifiedLayer) -> PreviousLayer<'a> {
        let listed = layer.clone();
        let download = async move {
            let list = upload.block_list(&listed).await;
            list.inspect_err(|error| debug!(error.message, "failed to get a block list")).unwrap_or_default().into()
        };
        PreviousLayer { layer, blocks: download.boxed_local().shared() }
    }
}

/// The deltas of one image.
pub struct DeltaPush<'a> {
    pub upload: &'a ImageUpload<'a>,
    pub sender: &'a PieceSender,
    pub store: &'a BlobStore,
    pub image: &'a StoredImage,
    /// Whether a layer without sources may be compressed again. It may not if its pieces could be on their way.
    pub may_recompress: bool,
}

impl DeltaPush<'_> {
    /// Returns those of the `missing` layers that the node has rebuilt.
    pub async fn send(&self, missing: &[&Layer], previous: &PreviousImage<'_>) -> CliResult<Vec<VerifiedLayer>> {
        let mut missing = missing.to_vec();
        missing.retain(|layer| size_in(self.store, &layer.blob) >= LAYER_BYTES_MIN);
        if missing.is_empty() {
            return Ok(Vec::new());
        }

        let previous = previous.0.clone().await;
        let is_kept =
            |old: &PreviousLayer| self.image.layers.iter().any(|it| it.diff_id.to_string() == old.layer.diff_id);
        let replaced: Vec<&PreviousLayer> = previous.iter().filter(|old| !is_kept(old)).collect();
        let sizes: Vec<u64> = replaced.iter().map(|old| old.layer.blob.size).collect();

        let mut planned = Vec::new();
        let mut new = Vec::new();
        for layer in missing {
            let size = size_in(self.store, &layer.blob);
            let sources: Vec<&PreviousLayer> =
                choose_sources(size, &sizes).into_iter().map(|it| replaced[it]).collect();
            if !sources.is_empty() {
                planned.push((layer, sources));
            } else if self.may_recompress && layer.blob != layer.diff_id {
                new.push((layer, sources));
            }
        }
        if self.are_large(&new) {
            planned.extend(new);
        }

        let is_large = self.are_large(&planned);
        if is_large && self.sender.is_link_fast(self.upload).await {
            debug!("the link is fast, so layers are sent without deltas");
            return Ok(Vec::new());
        }

        // An abandoned probe has closed its connection.
        let reconnect = future::OptionFuture::from(is_large.then(|| self.upload.keep_connection()));
        let deltas = stream::iter(&planned).map(|(layer, sources)| self.try_layer(layer, sources));
        let rebuilt = deltas.buffer_unordered(DELTAS_AT_ONCE).try_collect::<Vec<_>>();
        Ok(future::join(reconnect, rebuilt).await.1?.into_iter().flatten().collect())
    }

    fn are_large(&self, planned: &[(&Layer, Vec<&PreviousLayer<'_>>)]) -> bool {
        planned.iter().map(|(layer, _)| size_in(self.store, &layer.blob)).sum::<u64>() >= LARGE_LAYER_BYTES
    }

    /// Fails only if an ordinary push would have to wait for the cluster too.
    async fn try_layer(&self, layer: &Layer, sources: &[&PreviousLayer<'_>]) -> CliResult<Option<VerifiedLayer>> {
        match self.send_layer(layer, sources).await {
            Err(error) if !error.is_unavailable() => {
                debug!(layer = %layer.diff_id, error.message, "a delta failed, so the layer is sent as it is");
                Ok(None)
            }
            outcome => outcome,
        }
    }

    async fn send_layer(&self, layer: &Layer, sources: &[&PreviousLayer<'_>]) -> CliResult<Option<VerifiedLayer>> {
        let size = size_in(self.store, &layer.blob);
        let (summary, file) = if sources.is_empty() {
            // This refuses a layer that does not fit, before much of it is sent.
            let announced = [PushedBlob { digest: layer.blob.to_string(), size }];
            future::try_join(self.upload.begin(&announced), self.recompress_and_send(layer)).await?.1
        } else {
            let lists = future::join_all(sources.iter().map(|source| source.blocks.clone())).await;
            self.encode(layer, lists, self.store.ingest().context("a file for a delta")?).await?
        };

        debug!(layer = %layer.diff_id, size, delta = file.bytes(), "computed a delta");
        // A small gain does not pay for the node's work.
        if !sources.is_empty() && file.bytes() > size / 4 * 3 {
            return Ok(None);
        }

        let blob = PushedBlob { digest: file.digest().to_string(), size: file.bytes() };
        let pieced = self.sender.send_blobs(self.upload, &[(blob, file.path())], true).await?;
        let Some(delta) = pieced.into_iter().next() else { return Ok(None) };

        let used = sources.iter().zip(summary.uses_source);
        let request = LayerRebuild {
            archive: PushedBlob { digest: layer.diff_id.to_string(), size: summary.archive_bytes },
            sources: used.map(|(source, is_used)| is_used.then(|| source.layer.blob.digest.clone())).collect(),
            delta,
        };
        self.upload.rebuild(&request).await.map(Some)
    }

    /// Writes a delta without sources, and sends its complete pieces meanwhile.
    async fn recompress_and_send(&self, layer: &Layer) -> CliResult<(DeltaSummary, Ingest)> {
        let ingest = self.store.ingest().context("a file for a delta")?;
        let (queue, pieces) = mpsc::unbounded();
        let writer = PieceWriter::new(ingest, queue, self.sender.progress.clone()).context("a file for a delta")?;

        let encode = async { self.encode(layer, Vec::new(), writer).await.map(|(summary, it)| (summary, it.finish())) };
        Ok(future::try_join(encode, self.sender.send_pieces(self.upload, pieces)).await?.0)
    }

    async fn encode<W: Write + Send + 'static>(
        &self,
        layer: &Layer,
        lists: Vec<Arc<[u8]>>,
        mut out: W,
    ) -> CliResult<(DeltaSummary, W)> {
        let path = self.store.blob_path(&layer.blob);
        let encode = move || {
            let lists: Vec<&[u8]> = lists.iter().map(|list| &**list).collect();
            let summary = delta::encode(decompress(File::open(path)?)?, &lists, &mut out)?;
            io::Result::Ok((summary, out))
        };
        detached(encode).await?.context("failed to read a layer")
    }
}

/// Writes a file, and queues each piece of it as soon as that is complete. It fails once the queue is closed.
struct PieceWriter {
    ingest: Ingest,
    file: Arc<File>,
    /// Where the next piece begins.
    cut_at: u64,
    queue: mpsc::UnboundedSender<BlobPiece>,
    progress: PushProgress,
}

impl PieceWriter {
    fn new(ingest: Ingest, queue: mpsc::UnboundedSender<BlobPiece>, progress: PushProgress) -> io::Result<PieceWriter> {
        let file = Arc::new(File::open(ingest.path())?);
        Ok(PieceWriter { ingest, file, cut_at: 0, queue, progress })
    }

    /// Ends the queue. A last, shorter piece is left to the caller.
    fn finish(self) -> Ingest {
        self.ingest
    }
}

impl Write for PieceWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.ingest.write_all(bytes)?;
        while self.ingest.bytes() - self.cut_at >= PIECE_BYTES as u64 {
            let piece = BlobPiece { file: self.file.clone(), offset: self.cut_at };
            self.progress.add_waiting(PIECE_BYTES as u64);
            self.queue.unbounded_send(piece).map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.cut_at += PIECE_BYTES as u64;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the positions of the replaced layers to use for a layer of this size, beginning with the most similar size.
fn choose_sources(size: u64, replaced: &[u64]) -> Vec<usize> {
    let fits = |source: u64| source >= size / SOURCE_RATIO_MAX && source / SOURCE_RATIO_MAX <= size;
    let mut chosen: Vec<usize> = (0..replaced.len()).filter(|position| fits(replaced[*position])).collect();

    let percent = |source: u64| source.max(size).saturating_mul(100) / source.min(size).max(1);
    chosen.sort_by_key(|position| percent(replaced[*position]));
    chosen.truncate(SOURCES_MAX);
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_complete_pieces_are_queued_while_a_file_grows() {
        let directory = tempfile::tempdir().unwrap();
        let ingest = BlobStore::open(directory.path()).unwrap().ingest().unwrap();
        let (queue, pieces) = mpsc::unbounded();
        let mut writer = PieceWriter::new(ingest, queue, PushProgress::default()).unwrap();

        for length in [PIECE_BYTES - 1, PIECE_BYTES + 1, PIECE_BYTES - 1] {
            writer.write_all(&vec![7; length]).unwrap();
        }
        assert_eq!(writer.finish().bytes(), 3 * PIECE_BYTES as u64 - 1);
        assert_eq!(pieces.map(|piece| piece.offset).collect::<Vec<_>>().await, [0, PIECE_BYTES as u64]);
    }

    #[test]
    fn sources_of_a_similar_size_come_first_and_very_different_ones_are_left_out() {
        assert_eq!(choose_sources(1_000, &[400_000, 300, 10, 1_100, 2_000]), [3, 4, 1]);
        assert_eq!(choose_sources(1_000, &[1_000; 20]).len(), SOURCES_MAX);
    }
}
