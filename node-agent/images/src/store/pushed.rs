//! The blobs that were pushed to one node, by namespace.
//!
//! ```text
//! pushed/<node>/<namespace>/<hex>                 a blob whose digest was verified
//!                           <hex>.<size>.partial  one that is arriving
//!                           <hex>.sealed          the manifest <hex> and all that it names belong to the namespace; the
//!                                                 file is empty, or has the name of the image's repository
//!                           <hex>.offer           the manifest or index <hex> was pulled, not pushed (`offers`)
//!                           <hex>.layer           the blob is a verified layer, with or without an image (`loose_layers`)
//!                           <hex>.blocks          the block list of a layer (`deltas`)
//!                           piece.<hex>           a part of a blob that is arriving (`pieces`)
//! pushed/<node>/<namespace>.uid                   the uid of the namespace that last pushed
//! ```
//! A namespace has a blob only if it has sent its bytes, to this node or another, if a registry has served them for its
//! logins, or if a server has let it take them from another namespace (`links`): to know a digest is not enough.
//! These files have no name in `references`, so no pod finds them by itself, and garbage collection leaves them alone.
//! To be mounted they are linked into `blobs`.

mod deltas;
mod links;
pub(crate) mod loose_layers;
pub(crate) mod offers;
mod pieces;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufReader, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::{Mutex, atomic::AtomicU64},
    time::{Duration, Instant},
};

use copepod_api::{compose::lifecycle::ImageMetadata, pushed_images::PIECE_BYTES};
use copepod_base::{
    Durability,
    disk::{NotEnoughSpace, default_floor},
    lock,
};
use copepod_oci::{
    SizedBlob,
    blob_store::{publish, read_bounded},
    decompress,
    digest::HashingReader,
    image::assemble,
    manifest::{Configuration, ImageManifest, ManifestOrIndex},
};
use copepod_settings::ImageRetention;

use crate::{
    Digest, ImageError, Layer, Store, StoredImage,
    layer::read_ahead::read_ahead,
    store::{
        garbage_collection::{name, remove_file, repository_of},
        layers::{is_whole, unpack_once},
    },
};

const DIRECTORY: &str = "pushed";
const SEALED: &str = "sealed";
const PARTIAL: &str = "partial";
const UID: &str = "uid";

/// Stands in `needed_at` for a namespace's directory, which is empty until the first file of a push has been written.
const OWN_DIRECTORY: &str = "";

/// Why a blob is stored, which decides how much of the disk it may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlobPurpose {
    /// It is pushed, or copied from another node in advance.
    Keep,
    /// A pod on this node waits for it.
    Run,
}

/// What a namespace may push to a node.
#[derive(Clone, Copy, Debug)]
pub struct PushLimits {
    pub bytes: u64,
    pub files: usize,
    /// What the layers of one image may unpack to.
    pub unpacked_bytes: u64,
}

impl Default for PushLimits {
    /// Room for two versions of an image with a GPU toolkit, and for dozens of usual ones.
    fn default() -> PushLimits {
        PushLimits { bytes: 20 << 30, files: 10_000, unpacked_bytes: 40 << 30 }
    }
}

pub struct PushedBlobs {
    store: Store,
    dir: PathBuf,
    limits: PushLimits,
    retention: ImageRetention,
    /// When each blob was last needed, by namespace and hex. Also held while room is counted and taken. After a restart
    /// the time begins again, which only keeps blobs longer.
    needed_at: Mutex<BTreeMap<(String, String), Instant>>,
    /// When a chunk was last stored.
    written_at: Mutex<Option<Instant>>,
    /// The bytes that the running rebuilds of layers may write.
    reserved: AtomicU64,
}

impl PushedBlobs {
    /// Agents that share a store have their own pushed blobs, as each removes those that it does not need.
    pub fn new(store: Store, node: &str, limits: PushLimits, retention: ImageRetention) -> PushedBlobs {
        let dir = store.dir().join(DIRECTORY).join(node);
        PushedBlobs {
            store,
            dir,
            limits,
            retention,
            needed_at: Mutex::default(),
            written_at: Mutex::default(),
            reserved: AtomicU64::new(0),
        }
    }

    /// Whether anything was ever pushed to a node with the store in this directory.
    pub fn exist_in(store_dir: &Path) -> bool {
        store_dir.join(DIRECTORY).exists()
    }

    fn directory(&self, namespace: &str) -> Result<PathBuf, ImageError> {
        let is_label = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if namespace.is_empty() || !namespace.bytes().all(is_label) {
            return Err(ImageError::InvalidName(format!("invalid namespace name {namespace:?}")));
        }
        Ok(self.dir.join(namespace))
    }

    fn path(&self, namespace: &str, digest: &Digest) -> Result<PathBuf, ImageError> {
        Ok(self.directory(namespace)?.join(digest.hex()))
    }

    /// Creates a namespace's directory, which `sweep` then keeps for its grace period even if it is empty.
    fn create_directory(&self, namespace: &str) -> Result<PathBuf, ImageError> {
        let dir = self.directory(namespace)?;
        lock(&self.needed_at).insert((namespace.to_owned(), OWN_DIRECTORY.to_owned()), Instant::now());
        fs::create_dir_all(&dir).map_err(ImageError::io(dir.display().to_string()))?;
        Ok(dir)
    }

    /// Call it before each step of a push. Blobs outlive their images for a while, and a new namespace of the same name
    /// must not find them. So the first push of a namespace removes all but those of the images that it has.
    pub fn admit(&self, namespace: &str, uid: &str, manifests: &[Digest]) -> Result<(), ImageError> {
        let dir = self.create_directory(namespace)?;
        let marker = dir.with_extension(UID);
        let _alone = lock(&self.needed_at);
        if fs::read(&marker).is_ok_and(|known| known == uid.as_bytes()) {
            return Ok(());
        }
        let needed: BTreeSet<String> = manifests.iter().flat_map(|it| self.hexes_of(namespace, it)).collect();
        for path in children(&dir).iter().filter(|path| !needed.contains(&hex_of(path))) {
            remove_file(path)?;
        }
        self.write_marker(&marker, uid)
    }

    /// Holds the store's lock while it writes, because garbage collection removes the temporary files of others.
    fn write_marker(&self, path: &Path, text: &str) -> Result<(), ImageError> {
        let _shared = self.store.lock_shared()?;
        self.store.write_file(path, text.as_bytes(), Durability::PowerCuts)
    }

    /// The names of the blobs of an image, as far as its manifest is here.
    fn hexes_of(&self, namespace: &str, pinned: &Digest) -> Vec<String> {
        let manifest = &self.manifest_for(namespace, pinned);
        let blobs = self.blobs_of(namespace, manifest).unwrap_or_default();
        blobs.iter().map(|(digest, _)| digest).chain([manifest, pinned]).map(|digest| digest.hex().to_owned()).collect()
    }

    /// Where a blob goes on; `None` if it is whole.
    pub fn offset(&self, namespace: &str, (digest, size): &SizedBlob) -> Result<Option<u64>, ImageError> {
        let path = self.path(namespace, digest)?;
        let mut needed_at = lock(&self.needed_at);
        let offset = match length(&path) {
            Some(_) => None,
            None => Some(length(&partial(&path, *size)).unwrap_or(0)),
        };
        // Only what is on the disk is remembered, so that questions take no memory.
        if offset != Some(0) {
            needed_at.insert((namespace.to_owned(), digest.hex().to_owned()), Instant::now());
        }
        Ok(offset)
    }

    /// Returns where each blob of a push continues. A push that cannot fit is refused here.
    pub fn offsets(&self, namespace: &str, blobs: &[SizedBlob]) -> Result<Vec<Option<u64>>, ImageError> {
        let mut offsets = Vec::new();
        let mut needed: u64 = 0;
        for blob in blobs {
            let offset = self.offset(namespace, blob)?;
            if let Some(offset) = offset {
                needed = needed.saturating_add(blob.1.saturating_sub(offset)).saturating_add(self.least_unpacked(blob));
            }
            offsets.push(offset);
        }

        // Pieces that have arrived already take a part of that space.
        let arrived = (self.pieces(namespace)?.len() * PIECE_BYTES) as u64;
        self.check_space(BlobPurpose::Keep, needed.saturating_sub(arrived))?;

        let missing = blobs.iter().zip(&offsets).filter(|(_, offset)| offset.is_some());
        let declared = missing.map(|(blob, _)| blob.1).fold(0, u64::saturating_add);
        if declared > self.limits.bytes {
            return Err(ImageError::NoRoom(format!(
                "a namespace may store at most {} MiB on a node, and this image adds {} MiB",
                self.limits.bytes >> 20,
                declared >> 20
            )));
        }
        Ok(offsets)
    }

    /// Returns the least that unpacking a layer will add to the disk. Another image may have the same layer, which is
    /// then found by its blob or, if it is not compressed, by its directory.
    fn least_unpacked(&self, (digest, size): &SizedBlob) -> u64 {
        let is_known = length(&self.store.blob_path(digest)) == Some(*size) || self.store.layer_dir(digest).exists();
        if is_known { 0 } else { *size }
    }

    /// Appends a chunk, and returns the next offset. A chunk for another offset is ignored, so requests may be repeated.
    pub fn write(
        &self,
        namespace: &str,
        blob: &SizedBlob,
        offset: u64,
        chunk: &[u8],
    ) -> Result<Option<u64>, ImageError> {
        self.write_for(BlobPurpose::Keep, namespace, blob, offset, chunk)
    }

    /// Does the same as `write`, with the space that `purpose` allows.
    pub fn write_for(
        &self,
        purpose: BlobPurpose,
        namespace: &str,
        blob: &SizedBlob,
        offset: u64,
        chunk: &[u8],
    ) -> Result<Option<u64>, ImageError> {
        let (digest, size) = blob;
        if offset.saturating_add(chunk.len() as u64) > *size {
            return Err(ImageError::Malformed(format!("{digest} is larger than its declared size of {size} bytes")));
        }
        let expected = self.offset(namespace, blob)?;
        if expected != Some(offset) {
            return Ok(expected);
        }
        let path = self.path(namespace, digest)?;
        let partial = partial(&path, *size);
        let failed = || ImageError::io(partial.display().to_string());
        // The rest of the blob counts, so that one without room is refused at its first byte.
        self.check_space(purpose, size - offset)?;
        let mut file = self.open_partial(&partial, *size)?;
        file.lock().map_err(failed())?;
        // Another request may have written meanwhile.
        match self.offset(namespace, blob)? {
            None => return remove_file(&partial).map(|()| None),
            Some(expected) if expected != offset => return Ok(Some(expected)),
            Some(_) => (),
        }
        file.write_all(chunk).map_err(failed())?;
        *lock(&self.written_at) = Some(Instant::now());
        if offset + (chunk.len() as u64) < *size {
            return Ok(Some(offset + chunk.len() as u64));
        }
        let found = hash(&partial)?;
        if found != *digest {
            remove_file(&partial)?;
            return Err(ImageError::Malformed(format!("digest mismatch: expected {digest}, got {found}")));
        }
        file.sync_all().map_err(failed())?;
        publish(&partial, &path).map(|()| None)
    }

    /// Checks that `needed` more bytes fit on the disk. Unused images are removed before anything is refused.
    fn check_space(&self, purpose: BlobPurpose, needed: u64) -> Result<(), ImageError> {
        let check = || match purpose {
            BlobPurpose::Keep => self.retention.disk.check(self.store.disk()?, needed).map_err(push_refusal),
            BlobPurpose::Run => self.store.check_space_for_pod(needed),
        };

        // A collection can only estimate what it frees, so it is repeated for as long as it removes something.
        loop {
            let checked = check();
            if checked.is_ok() || !self.remove_unused_images(purpose, needed)? {
                return checked.or_else(|_| check());
            }
        }
    }

    /// Removes as many unused images as are in the way of `needed` bytes. Returns whether it has removed anything.
    fn remove_unused_images(&self, purpose: BlobPurpose, needed: u64) -> Result<bool, ImageError> {
        let disk = self.store.disk()?;
        if needed >= disk.capacity.min(self.limits.bytes.max(self.limits.unpacked_bytes)) {
            return Ok(false);
        }

        let kept_free = match purpose {
            BlobPurpose::Keep => self.retention.disk.marks(disk.capacity).refuse,
            BlobPurpose::Run => default_floor(disk.capacity).min(needed),
        };
        let shortfall = needed.saturating_add(kept_free).saturating_sub(disk.available);

        let collected = self.store.collect_unused(&self.retention.request_room(shortfall));
        if let Err(error) = &collected {
            tracing::warn!(%error, "failed to remove unused images");
        }
        Ok(collected.is_ok_and(|collected| collected.bytes > 0))
    }

    fn open_partial(&self, partial: &Path, size: u64) -> Result<File, ImageError> {
        let _alone = lock(&self.needed_at);
        if !partial.exists() {
            self.make_room(partial.parent().unwrap_or(partial), size)?;
        }
        File::options().append(true).create(true).open(partial).map_err(ImageError::io(partial.display().to_string()))
    }

    fn make_room(&self, dir: &Path, size: u64) -> Result<(), ImageError> {
        fs::create_dir_all(dir).map_err(ImageError::io(dir.display().to_string()))?;
        let mut files = children(dir);
        files.retain(|path| hex_of(path) != pieces::PIECE);
        let final_size = |path: &PathBuf| name(path).split('.').nth(1)?.parse().ok();
        let taken: u64 = files.iter().filter_map(|path| final_size(path).or_else(|| length(path))).sum();
        if taken.saturating_add(size) <= self.limits.bytes && files.len() < self.limits.files {
            return Ok(());
        }
        Err(ImageError::NoRoom(format!(
            "a namespace may store at most {} MiB in {} blobs on a node; this one uses {} MiB in {}, and the next \
             blob is {} MiB",
            self.limits.bytes >> 20,
            self.limits.files,
            taken >> 20,
            files.len(),
            size >> 20
        )))
    }

    /// Takes a blob from the store instead of having it sent, if it is there. Only for the blobs of an image that another
    /// node has sealed for this namespace, and for those that were pulled or rebuilt for it.
    pub fn adopt(&self, namespace: &str, (digest, size): &SizedBlob) -> Result<(), ImageError> {
        let (own, shared) = (self.path(namespace, digest)?, self.store.blob_path(digest));
        let _shared = self.store.lock_shared()?;
        if own.exists() || length(&shared) != Some(*size) || hash(&shared)? != *digest {
            return Ok(());
        }
        File::open(&shared).and_then(|file| file.sync_all()).map_err(ImageError::io(shared.display().to_string()))?;
        let _alone = lock(&self.needed_at);
        self.make_room(&self.dir.join(namespace), *size)?;
        self.link(&shared, &own)
    }

    fn link(&self, from: &Path, to: &Path) -> Result<(), ImageError> {
        let temporary = self.store.temporary_path("link");
        fs::hard_link(from, &temporary).map_err(ImageError::io(from.display().to_string()))?;
        publish(&temporary, to)?;
        // A rename leaves both names if they are one file already.
        remove_file(&temporary)
    }

    fn open(&self, namespace: &str, digest: &Digest) -> Result<File, ImageError> {
        let path = self.path(namespace, digest)?;
        File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ImageError::Missing(format!("{digest} has not been uploaded")),
            _ => ImageError::io(path.display().to_string())(error),
        })
    }

    fn document(&self, namespace: &str, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        read_bounded(&mut self.open(namespace, digest)?, &digest.to_string())
    }

    fn manifest(&self, namespace: &str, digest: &Digest) -> Result<ImageManifest, ImageError> {
        match ManifestOrIndex::parse(&self.document(namespace, digest)?, &format!("the manifest {digest}"))? {
            ManifestOrIndex::Manifest(manifest) => Ok(manifest),
            ManifestOrIndex::Index(_) => {
                Err(ImageError::Malformed(format!("{digest} is an image index; push the image for a single platform")))
            }
        }
    }

    /// The configuration and the layers that a manifest names.
    pub fn blobs_of(&self, namespace: &str, manifest: &Digest) -> Result<Vec<SizedBlob>, ImageError> {
        let parsed = self.manifest(namespace, manifest)?;
        Ok([parsed.config].into_iter().chain(parsed.layers).map(|blob| (blob.digest, blob.size)).collect())
    }

    /// An image of which the namespace has every blob.
    fn image(&self, namespace: &str, digest: &Digest) -> Result<StoredImage, ImageError> {
        for (blob, size) in self.blobs_of(namespace, digest)? {
            let found = self.open(namespace, &blob)?.metadata().map_err(ImageError::io(blob.to_string()))?.len();
            if found != size {
                return Err(ImageError::Malformed(format!(
                    "{blob} has the wrong size: expected {size} bytes, got {found}"
                )));
            }
        }
        let manifest = self.manifest(namespace, digest)?;
        let what = format!("the configuration {}", manifest.config.digest);
        let configuration = Configuration::parse(&self.document(namespace, &manifest.config.digest)?, &what)?;
        assemble(digest.clone(), manifest, configuration)
    }

    /// Makes sure that each layer unpacks to what the configuration says. Unpacked layers are shared by that digest, so a
    /// false one would have another namespace's files mounted. The layers must also fit on the disk once unpacked.
    pub fn verify(&self, namespace: &str, manifest: &Digest) -> Result<(), ImageError> {
        let mut left = self.limits.unpacked_bytes;
        let mut to_unpack = 0;
        let verified = self.verified_layers(namespace)?;
        for layer in self.image(namespace, manifest)?.layers {
            if verified.contains(&layer) {
                to_unpack += if is_whole(&self.store.layer_dir(&layer.diff_id))? { 0 } else { layer.size };
                continue;
            }

            let damaged = |error: io::Error| ImageError::Malformed(format!("layer {}: {error}", layer.blob));
            let file = BufReader::with_capacity(128 << 10, self.open(namespace, &layer.blob)?);
            let (n_bytes, found) = read_ahead(
                || Ok(decompress(file)?.take(left + 1)),
                |mut archive| io::copy(&mut archive, &mut io::sink()),
            );
            let n_bytes = n_bytes.map_err(damaged)?;
            left = left.checked_sub(n_bytes).ok_or_else(|| {
                ImageError::NoRoom(format!("the image unpacks to more than {} MiB", self.limits.unpacked_bytes >> 20))
            })?;
            if found != layer.diff_id {
                let (blob, stated) = (&layer.blob, &layer.diff_id);
                return Err(ImageError::Malformed(format!(
                    "layer {blob} has the wrong uncompressed digest: expected {stated}, got {found}"
                )));
            }
            if !is_whole(&self.store.layer_dir(&layer.diff_id))? {
                to_unpack += n_bytes;
            }
        }
        self.check_space(BlobPurpose::Keep, to_unpack)
    }

    /// Returns the namespace's loose layers, and those of the complete images that were pushed to it. The pull of a
    /// complete image does not verify every blob.
    fn verified_layers(&self, namespace: &str) -> Result<BTreeSet<Layer>, ImageError> {
        let files = children(&self.directory(namespace)?);
        let offered = files.iter().filter_map(|path| marked_digest(path, offers::OFFER));
        let pulled: BTreeSet<Digest> = offered.map(|digest| self.manifest_for(namespace, &digest)).collect();

        let sealed = files.iter().filter_map(|path| marked_digest(path, SEALED));
        let pushed = sealed.filter(|manifest| !pulled.contains(manifest));
        let of_images =
            pushed.filter_map(|manifest| self.image(namespace, &manifest).ok()).flat_map(|image| image.layers);
        Ok(of_images.chain(files.iter().filter_map(|path| loose_layers::marked_by(path))).collect())
    }

    /// Records that an image is whole and was verified, here or on the node that it came from. Returns its size.
    pub fn seal(&self, namespace: &str, manifest: &Digest) -> Result<u64, ImageError> {
        // A small push has not asked for the blobs that it reuses. They must stay until this node learns of the image.
        let hexes = self.hexes_of(namespace, manifest);
        lock(&self.needed_at).extend(hexes.into_iter().map(|hex| ((namespace.to_owned(), hex), Instant::now())));

        let size = self.image(namespace, manifest)?.size();
        let marker = self.path(namespace, manifest)?.with_extension(SEALED);
        if !marker.exists() {
            self.write_marker(&marker, "")?;
        }
        Ok(size)
    }

    /// Records the repository of a sealed image, by which garbage collection finds the image that a rollback needs.
    pub fn note_name(&self, namespace: &str, manifest: &Digest, image: &str) -> Result<(), ImageError> {
        let marker = self.path(namespace, manifest)?.with_extension(SEALED);
        match repository_of(image) {
            Some(repository) if length(&marker) == Some(0) => {
                self.write_marker(&marker, &format!("{namespace}:{repository}"))
            }
            _ => Ok(()),
        }
    }

    fn has_seal(&self, namespace: &str, manifest: &Digest) -> bool {
        self.path(namespace, manifest).is_ok_and(|path| path.with_extension(SEALED).exists())
    }

    pub fn is_sealed(&self, namespace: &str, manifest: &Digest) -> bool {
        self.has_seal(namespace, manifest) && self.image(namespace, manifest).is_ok()
    }

    /// Reads the metadata of a sealed image.
    pub fn metadata(&self, namespace: &str, manifest: &Digest) -> Result<ImageMetadata, ImageError> {
        if !self.has_seal(namespace, manifest) {
            return Err(ImageError::Missing(format!("the image {manifest} is not on this node")));
        }
        crate::metadata::of(self.image(namespace, manifest)?)
    }

    /// At most `limit` bytes of a blob of a sealed image, or of its manifest.
    pub fn read(
        &self,
        namespace: &str,
        manifest: &Digest,
        digest: &Digest,
        offset: u64,
        limit: usize,
    ) -> Result<Vec<u8>, ImageError> {
        let manifest = &self.manifest_for(namespace, manifest);
        let is_part = || self.blobs_of(namespace, manifest).is_ok_and(|all| all.iter().any(|blob| blob.0 == *digest));
        if !self.has_seal(namespace, manifest) || digest != manifest && !is_part() {
            return Err(ImageError::Missing(format!("{digest} of the image {manifest} is not on this node")));
        }
        let (mut file, mut chunk) = (self.open(namespace, digest)?, Vec::new());
        let read = file.seek(SeekFrom::Start(offset)).and_then(|_| file.take(limit as u64).read_to_end(&mut chunk));
        read.map(|_| chunk).map_err(ImageError::io(digest.to_string()))
    }

    /// Makes a sealed image ready to be mounted. `what` names it in errors.
    pub fn unpack(&self, namespace: &str, manifest: &Digest, what: &str) -> Result<StoredImage, ImageError> {
        if !self.has_seal(namespace, manifest) {
            return Err(ImageError::Missing(format!("{what} has not been uploaded")));
        }
        let _shared = self.store.lock_shared()?;
        let mut digests = vec![manifest.clone()];
        let unpacked = self.blobs_of(namespace, manifest).and_then(|blobs| {
            digests.extend(blobs.into_iter().map(|(digest, _)| digest));
            for digest in &digests {
                let (own, shared) = (self.path(namespace, digest)?, self.store.blob_path(digest));
                if length(&own) != length(&shared) {
                    self.link(&own, &shared)?;
                }
            }
            self.store.note_use(manifest);
            let image = self.store.image_for_this_machine(manifest, what)?;
            image.layers.iter().try_for_each(|layer| unpack_once(&self.store, layer)).map(|()| image)
        });
        if matches!(unpacked, Err(ImageError::Malformed(_))) {
            // What the disk has damaged comes again from another node.
            for digest in &digests {
                let path = self.path(namespace, digest)?;
                if hash(&path).is_ok_and(|found| found != *digest) {
                    remove_file(&path)?;
                }
            }
        }
        unpacked
    }

    /// Returns whether a chunk has arrived within this time, so that a push may be under way.
    pub fn was_written_within(&self, period: Duration) -> bool {
        lock(&self.written_at).is_some_and(|at| at.elapsed() < period)
    }

    /// Removes the blobs of a deleted namespace without a grace period, and the unpacked layers that no other image has.
    /// It does nothing once a new namespace of the same name has begun a push.
    pub fn remove_namespace(&self, namespace: &str, uid: &str) -> Result<(), ImageError> {
        let dir = self.directory(namespace)?;
        let alone = lock(&self.needed_at);
        let marker = dir.with_extension(UID);
        if fs::read(&marker).is_ok_and(|known| known != uid.as_bytes()) {
            return Ok(());
        }

        // A successor that only fetches images writes no marker, and this one would protect its blobs.
        remove_file(&marker)?;
        let files = children(&dir);
        if files.is_empty() {
            return Ok(());
        }
        files.iter().try_for_each(|path| remove_file(path))?;
        drop(alone);

        self.store.collect_orphans().map(drop)
    }

    /// Removes the blobs that no push and none of these images has needed for the time of `grace`.
    pub fn sweep(&self, images: &[(String, Digest)], now: Instant, grace: Duration) -> Result<(), ImageError> {
        let mut needed = BTreeSet::new();
        for (namespace, manifest) in images {
            needed.extend(self.hexes_of(namespace, manifest).into_iter().map(|hex| (namespace.clone(), hex)));
        }
        let mut needed_at = lock(&self.needed_at);
        let mut kept = BTreeMap::new();
        for dir in children(&self.dir) {
            for path in children(&dir) {
                let key = (name(&dir), hex_of(&path));
                let at = needed_at.get(&key).filter(|_| !needed.contains(&key)).map_or(now, |at| *at);
                match now.saturating_duration_since(at) < grace && !pieces::is_abandoned(&path) {
                    true => drop(kept.insert(key, at)),
                    false => remove_file(&path)?,
                }
            }

            let key = (name(&dir), OWN_DIRECTORY.to_owned());
            if let Some(at) = needed_at.get(&key).filter(|at| now.saturating_duration_since(**at) < grace) {
                kept.insert(key, *at);
            } else if fs::remove_dir(&dir).is_ok() {
                let _ = fs::remove_file(dir.with_extension(UID));
            }
        }
        *needed_at = kept;
        Ok(())
    }
}

impl Store {
    /// Returns the manifests that any agent of this store has sealed, with their repositories where those are known.
    pub(crate) fn pushed_manifests(&self) -> Vec<(Digest, Option<String>)> {
        let namespaces = children(&self.dir().join(DIRECTORY)).into_iter().flat_map(|node| children(&node));
        let files = namespaces.flat_map(|namespace| children(&namespace));

        files
            .filter_map(|path| {
                let manifest = marked_digest(&path, SEALED)?;
                let repository = fs::read_to_string(&path).ok().filter(|text| !text.is_empty());
                Some((manifest, repository))
            })
            .collect()
    }
}

fn push_refusal(shortage: NotEnoughSpace) -> ImageError {
    ImageError::NoRoom(format!(
        "not enough disk space for this image, which is stored both compressed and unpacked: {shortage}; an \
         administrator can see what uses the disk with `copepod top disks`"
    ))
}

/// Returns the digest that a file is about, if the file has this extension.
fn marked_digest(path: &Path, extension: &str) -> Option<Digest> {
    format!("sha256:{}", name(path).strip_suffix(extension)?.strip_suffix('.')?).parse().ok()
}

fn hex_of(path: &Path) -> String {
    name(path).split('.').next().unwrap_or_default().to_owned()
}

fn partial(path: &Path, size: u64) -> PathBuf {
    path.with_extension(format!("{size}.{PARTIAL}"))
}

fn length(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.len())
}

fn hash(path: &Path) -> Result<Digest, ImageError> {
    let read = || {
        let mut file = HashingReader::new(BufReader::with_capacity(128 << 10, File::open(path)?));
        io::copy(&mut file, &mut io::sink()).map(|_| file.hasher.digest())
    };
    read().map_err(ImageError::io(path.display().to_string()))
}

/// A directory that is not there has none.
fn children(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
