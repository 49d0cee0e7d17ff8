//! Adds pushed images to a repository. A blob that an earlier backup has for the same namespace is shared, so an
//! image that has not changed is not read from a node at all.

use std::{collections::HashMap, io};

use copepod_api::pushed_images::PushedBlob;

use super::{
    BackupRepository, StoredPushedImage, StoredStream,
    marks::RunningMark,
    packs::{KnownPieces, StreamPacker},
    sharing::EarlierData,
    uploads::PackOwner,
};
use crate::{
    BackupSource, SavedImage,
    images::{copy_blob, list_blobs},
};

pub(super) struct ImageSaver<'a> {
    repository: BackupRepository,
    source: &'a dyn BackupSource,
    /// By namespace and digest.
    streams: HashMap<(String, String), StoredStream>,
    /// By namespace and the digest of the manifest.
    blob_lists: HashMap<(String, String), Vec<PushedBlob>>,
    /// What unfinished attempts have stored.
    uploaded: KnownPieces,
}

impl<'a> ImageSaver<'a> {
    pub fn new(
        repository: &BackupRepository,
        source: &'a dyn BackupSource,
        earlier: &EarlierData<'_>,
    ) -> ImageSaver<'a> {
        let repository = repository.for_images();
        let mut streams = HashMap::new();
        let mut blob_lists = HashMap::new();
        let images = earlier.image_parent.iter().flat_map(|parent| &parent.images);
        for StoredPushedImage { image, streams: stored } in images.filter(|it| it.image.failure.is_none()) {
            blob_lists.insert((image.namespace.clone(), image.manifest.clone()), image.blobs.clone());
            for (blob, stream) in image.blobs.iter().zip(stored) {
                if stream.ranges().iter().all(|piece| earlier.is_stored(piece)) {
                    streams.insert((image.namespace.clone(), blob.digest.clone()), stream.clone());
                }
            }
        }

        let owner = PackOwner::images();
        if !earlier.budget.verify(&repository, &owner, streams.values().flat_map(StoredStream::ranges).collect()) {
            // Upload records may list the same packs, because they stay until a backup has saved all images.
            streams.clear();
            return ImageSaver { repository, source, streams, blob_lists, uploaded: KnownPieces::new() };
        }

        let uploaded = earlier.uploaded_chunks(&owner).into_iter().map(|(id, (_, range))| (id, range)).collect();
        ImageSaver { repository, source, streams, blob_lists, uploaded }
    }

    /// Fills in the image's blobs, or its failure. Fails only if the repository does.
    pub fn save(&mut self, image: &mut SavedImage, mark: &mut RunningMark) -> io::Result<StoredPushedImage> {
        let mut streams = Vec::new();
        match self.store(image, mark, &mut streams)? {
            Ok(blobs) => image.blobs = blobs,
            Err(error) => {
                image.failure = Some(error.to_string());
                streams.clear();
            }
        }
        Ok(StoredPushedImage { image: image.clone(), streams })
    }

    /// The inner error is that of the nodes.
    fn store(
        &mut self,
        image: &SavedImage,
        mark: &mut RunningMark,
        streams: &mut Vec<StoredStream>,
    ) -> io::Result<io::Result<Vec<PushedBlob>>> {
        let source = self.source;
        let read = |digest: &str, offset| source.read_blob(image, digest, offset);
        let known = self.blob_lists.get(&(image.namespace.clone(), image.manifest.clone())).cloned();
        let blobs = match known.map_or_else(|| list_blobs(&image.manifest, &read), Ok) {
            Ok(blobs) => blobs,
            Err(error) => return Ok(Err(error)),
        };
        for blob in &blobs {
            let key = (image.namespace.clone(), blob.digest.clone());
            if !self.streams.contains_key(&key) {
                mark.keep_alive()?;
                let mut packer =
                    StreamPacker::new(&self.repository).resumable(PackOwner::images(), self.uploaded.clone());
                if let Err(error) = copy_blob(blob, &read, &mut packer)? {
                    return Ok(Err(error));
                }
                self.streams.insert(key.clone(), packer.finish()?);
            }
            streams.push(self.streams[&key].clone());
        }
        Ok(Ok(blobs))
    }
}
