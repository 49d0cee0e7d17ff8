//! The directory that holds images.
//!
//! ```text
//! blobs/sha256/<hex>    content as registries know it: manifests, configurations, compressed layers
//! references/<hex>      one small file per name: which manifest it refers to. When it is changed to another one, the
//!                       former one stays under its digest until it is collected
//! layers/<hex>/diff     an unpacked layer; <hex> is the digest of its uncompressed archive. The file `implied` beside
//!                       it lists the directories for which the archive has no entry, if there are any
//! leases/<hex>          one small file per mounted container: which layers it is mounted on
//! pushed/               what namespaces have pushed (`pushed`)
//! ingest/               files that are being written
//! locks/                a lock per blob, layer or image that is being pulled, and `store` for the whole store
//! ```

pub(crate) mod build;
pub(crate) mod garbage_collection;
pub(crate) mod gc_policy;
pub(crate) mod import;
pub(crate) mod layers;
pub(crate) mod pushed;
pub(crate) mod verification;

use std::{
    fs::{self, File},
    hash::{BuildHasher, Hasher as _, RandomState},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime},
};

use copepod_base::{AtomicFile, Durability, sync_parent, task};

use crate::{
    Digest, ImageAccess, ImageAccessPolicy, ImageError, Platform, Reference, RegistryAuthConfig,
    digest::Hasher,
    manifest::{Configuration, DOCUMENT_BYTES_MAX, ImageManifest, ManifestOrIndex, architecture},
};

/// A store of images. Cheap to clone; any number of processes may open one directory.
#[derive(Clone, Debug)]
pub struct Store {
    dir: Arc<PathBuf>,
    /// A sync of the store's file system is scheduled.
    is_syncing: Arc<AtomicBool>,
    /// What images have to be for.
    platform: Platform,
}

/// An image whose blobs are all in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredImage {
    /// The digest of the configuration: what `docker images` calls the image's id.
    pub id: Digest,
    pub manifest: Digest,
    /// The image index through which its name leads to the manifest, if there is one.
    pub index: Option<Digest>,
    /// From the lowest to the uppermost.
    pub layers: Vec<Layer>,
    pub config: ImageRunConfig,
}

impl StoredImage {
    /// The image as its registry identifies it: `docker.io/library/nginx@sha256:…`, with the digest that the registry
    /// gives for the tag.
    pub fn repo_digest(&self, name: &Reference) -> Reference {
        name.by_digest(name.digest().or(self.index.as_ref()).unwrap_or(&self.manifest))
    }

    /// The size of its layers in the registry, mostly compressed.
    pub fn size(&self) -> u64 {
        self.layers.iter().map(|layer| layer.size).sum()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The layer as the registry stores it, mostly compressed.
    pub blob: Digest,
    pub size: u64,
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
}

/// The defaults for running a container, from the image's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageRunConfig {
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    pub working_dir: String,
    pub user: String,
    pub stop_signal: Option<String>,
}

/// A name in the store, and the image that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSummary {
    pub reference: String,
    /// The image as its registry identifies it: `docker.io/library/nginx@sha256:…`.
    pub repo_digest: String,
    pub id: Digest,
    pub manifest: Digest,
    /// The size of its layers in the registry, in bytes.
    pub size: u64,
}

/// Which image a name refers to in this store: a file in `references/`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ReferenceRecord {
    pub reference: String,
    pub manifest: Digest,
    pub config: Digest,
    /// The image index in which the manifest was found, if there was one: a reference by that digest means this image
    /// too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<Digest>,
    /// Which logins may use an image that was pulled. `None` for one that was imported or built here: all pods may use
    /// it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<ImageAccess>,
    /// The name is a digest that nobody gave: a tag pointed to this image and points to another one now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_former: bool,
}

/// Prefix of the files in `ingest` that hold a partly downloaded blob.
pub(crate) const PARTIAL: &str = "partial-";

/// Prefix of the locks on images that are being pulled.
pub(crate) const CLAIM: &str = "image-";

/// How long a scheduled sync is delayed, so that there is one for a whole image.
const SYNC_PAUSE: Duration = Duration::from_secs(1);

/// The precision of the time at which an image was last used.
const USE_PRECISION: Duration = Duration::from_secs(60);

/// The store's lock, held shared while content is added or mounted, so that garbage collection removes nothing
/// meanwhile.
#[derive(Debug)]
pub(crate) struct SharedStoreLock {
    _file: File,
}

/// The lock on an image that is being pulled: garbage collection keeps all that belongs to the image.
#[derive(Debug)]
pub(crate) struct PullLock {
    _file: File,
}

const DIRECTORIES: &[&str] = &["blobs", "blobs/sha256", "references", "layers", "leases", "ingest", "locks"];

impl Store {
    /// Opens the store in `dir`, and creates it if it does not exist.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Store, ImageError> {
        let dir = dir.into();
        let dir = std::path::absolute(&dir).map_err(ImageError::io(format!("the image store {}", dir.display())))?;
        for name in [""].iter().chain(DIRECTORIES) {
            let path = dir.join(name);
            // Layers hold foreign set-user-id programs: only the owner may reach them.
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)
                .map_err(ImageError::io(format!("the image store {}", path.display())))?;
        }
        Ok(Store { dir: Arc::new(dir), is_syncing: Arc::default(), platform: Platform::here() })
    }

    /// The same store, for images that are to run on another machine.
    pub fn for_architecture(self, name: &str) -> Store {
        Store { platform: Platform { architecture: architecture(name) }, ..self }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The image that a name refers to, if all of its blobs are here.
    pub fn find(&self, reference: &Reference) -> Result<Option<StoredImage>, ImageError> {
        Ok(self.find_with_access(reference)?.map(|(image, _)| image))
    }

    /// As [`Store::find`], with the logins that may use the image, if it was pulled.
    pub(crate) fn find_with_access(
        &self,
        reference: &Reference,
    ) -> Result<Option<(StoredImage, Option<ImageAccess>)>, ImageError> {
        let Some(record) = self.record(reference)? else { return Ok(None) };
        let image = self.complete_image(&record.manifest)?;
        self.note_use(&record.manifest);
        Ok(image.map(|image| (StoredImage { index: record.index, ..image }, record.access)))
    }

    /// All names, in order.
    pub fn list(&self) -> Result<Vec<ImageSummary>, ImageError> {
        let mut listed = Vec::new();
        for record in self.records()? {
            let Some(image) = self.complete_image(&record.manifest)? else { continue };
            let (size, image) = (image.size(), StoredImage { index: record.index, ..image });
            let repo_digest = record.reference.parse().map(|name| image.repo_digest(&name).to_string());
            listed.push(ImageSummary {
                repo_digest: repo_digest.unwrap_or_default(),
                reference: record.reference,
                id: image.id,
                manifest: image.manifest,
                size,
            });
        }
        Ok(listed)
    }

    /// When a name was last added or removed, by any process.
    pub fn names_changed_at(&self) -> Result<SystemTime, ImageError> {
        let names = self.dir.join("references");
        let changed = fs::metadata(&names).and_then(|metadata| metadata.modified());
        changed.map_err(ImageError::io(names.display().to_string()))
    }

    /// Removes a name, and returns whether it existed. The content stays until garbage is collected.
    pub fn remove(&self, reference: &Reference) -> Result<bool, ImageError> {
        let path = self.record_path(&reference.to_string());
        match fs::remove_file(&path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(ImageError::io(format!("the name {reference}"))(error)),
        }
    }

    /// Gives an image another name.
    pub fn tag(&self, image: &StoredImage, reference: &Reference) -> Result<(), ImageError> {
        let _shared = self.lock_shared()?;
        self.name(reference, image, None, None)
    }

    /// Unpacks the layers of an image that are not unpacked yet.
    pub fn unpack(&self, image: &StoredImage) -> Result<(), ImageError> {
        let _shared = self.lock_shared()?;
        image.layers.iter().try_for_each(|layer| layers::unpack_once(self, layer))
    }

    pub(crate) fn complete_image(&self, manifest: &Digest) -> Result<Option<StoredImage>, ImageError> {
        match self.image(manifest) {
            Ok(image) if image.layers.iter().all(|layer| self.has_blob(&layer.blob)) => Ok(Some(image)),
            Ok(_) | Err(ImageError::Missing(_)) => Ok(None),
            Err(ImageError::Malformed(reason)) => {
                tracing::warn!(%manifest, reason, "an image is corrupt; treating it as missing");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads manifest and configuration; layers may be missing.
    pub(crate) fn image(&self, digest: &Digest) -> Result<StoredImage, ImageError> {
        let what = format!("the manifest {digest}");
        let ManifestOrIndex::Manifest(manifest) = ManifestOrIndex::parse(&self.read_document(digest)?, &what)? else {
            return Err(ImageError::Malformed(format!("{what} is an index")));
        };
        let configuration = self.configuration(&manifest.config.digest)?;
        assemble(digest.clone(), manifest, configuration)
    }

    /// As [`Store::image`], but an error if the image is for another platform.
    pub(crate) fn image_for_this_machine(&self, digest: &Digest, what: &str) -> Result<StoredImage, ImageError> {
        let image = self.image(digest)?;
        let configuration = self.configuration(&image.id)?;
        let here = &self.platform.architecture;
        let os = configuration.os.filter(|os| !os.is_empty()).unwrap_or_else(|| "linux".into()).to_ascii_lowercase();
        let named = configuration.architecture.filter(|text| !text.is_empty());
        let architecture = named.map_or_else(|| here.clone(), |name| architecture(&name));
        if (os.as_str(), architecture.as_str()) != ("linux", here.as_str()) {
            let machine = if self.platform == Platform::here() { "this machine" } else { "the cluster" };
            return Err(ImageError::Missing(format!(
                "{what} is built for {os}/{architecture}, but {machine} is linux/{here}"
            )));
        }
        Ok(image)
    }

    pub(crate) fn configuration(&self, digest: &Digest) -> Result<Configuration, ImageError> {
        Configuration::parse(&self.read_document(digest)?, &format!("the configuration {digest}"))
    }

    // --- blobs

    pub(crate) fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }

    pub(crate) fn has_blob(&self, digest: &Digest) -> bool {
        self.blob_path(digest).exists()
    }

    /// A file of another size is a blob that a power cut truncated.
    pub(crate) fn has_blob_of_size(&self, digest: &Digest, size: u64) -> bool {
        self.blob_path(digest).metadata().is_ok_and(|metadata| metadata.len() == size)
    }

    /// Reads a small blob and verifies its digest.
    pub(crate) fn read_document(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        let path = self.blob_path(digest);
        let mut file = File::open(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ImageError::Missing(format!("{digest} is not in the image store")),
            _ => ImageError::io(path.display().to_string())(error),
        })?;
        let bytes = read_bounded(&mut file, &digest.to_string())?;
        if Digest::of(&bytes) != *digest {
            // A damaged document would be refused every time. Without it, the next pull or import brings a good one.
            let _ = fs::remove_file(&path);
            return Err(ImageError::Malformed(format!(
                "{} was corrupt and has been removed; pull or import the image again",
                path.display()
            )));
        }
        Ok(bytes)
    }

    pub(crate) fn put(&self, bytes: &[u8]) -> Result<Digest, ImageError> {
        let digest = Digest::of(bytes);
        if !self.has_blob(&digest) {
            let mut ingest = self.ingest()?;
            ingest.write(bytes)?;
            ingest.finish(Some(&digest))?;
        }
        Ok(digest)
    }

    pub(crate) fn ingest(&self) -> Result<Ingest, ImageError> {
        let path = self.temporary_path("blob");
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(ImageError::io(path.display().to_string()))?;
        Ok(Ingest { store: self.clone(), file: Some(file), hasher: Hasher::default(), path, finished: false })
    }

    /// Copies all of `reader` into a new blob.
    pub(crate) fn ingest_all(&self, reader: &mut dyn Read) -> Result<Ingest, ImageError> {
        let mut ingest = self.ingest()?;
        let mut buffer = vec![0; 128 << 10];
        loop {
            let n = match reader.read(&mut buffer) {
                Ok(0) => return Ok(ingest),
                Ok(n) => n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ImageError::io("reading the content of an image")(error)),
            };
            ingest.write(&buffer[..n])?;
        }
    }

    /// Schedules a sync of what was written without one. If the process ends before, only time is lost: after a power
    /// cut, that content is pulled or unpacked again.
    pub(crate) fn sync_soon(&self) {
        if self.is_syncing.swap(true, Ordering::Relaxed) {
            return;
        }
        let store = self.clone();
        let spawned = task::isolated_thread("images-sync", move || {
            std::thread::sleep(SYNC_PAUSE);
            store.is_syncing.store(false, Ordering::Relaxed);
            if let Err(error) = store.sync() {
                tracing::debug!(%error, "images are not on the disk yet");
            }
        });
        if spawned.is_err() {
            self.is_syncing.store(false, Ordering::Relaxed);
        }
    }

    /// A unique path in `ingest`.
    pub(crate) fn temporary_path(&self, what: &str) -> PathBuf {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        static PROCESS: LazyLock<u64> = LazyLock::new(|| RandomState::new().build_hasher().finish());
        // Not the process id: two processes in two namespaces may have the same.
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        self.dir.join("ingest").join(format!("{what}-{:016x}-{n}", *PROCESS))
    }

    // --- names

    /// Records that a registry has served an image for this login, or without one.
    pub(crate) fn record_pulled(
        &self,
        reference: &Reference,
        image: &StoredImage,
        login: Option<&RegistryAuthConfig>,
        rights: &ImageAccessPolicy,
    ) -> Result<(), ImageError> {
        let _shared = self.lock_shared()?;
        let before = read_record(&self.record_path(&reference.to_string()))?;
        let access = match before.filter(|before| before.manifest == image.manifest) {
            Some(same) => rights.after(same.access, login),
            None => Some(ImageAccess::default().and(login)),
        };
        self.name(reference, image, image.index.clone(), access)?;
        self.sync_soon();
        Ok(())
    }

    pub(crate) fn name(
        &self,
        reference: &Reference,
        image: &StoredImage,
        index: Option<Digest>,
        access: Option<ImageAccess>,
    ) -> Result<(), ImageError> {
        let before = read_record(&self.record_path(&reference.to_string()))?;
        if let Some(before) = before.filter(|before| before.manifest != image.manifest) {
            let former = reference.by_digest(&before.manifest).to_string();
            if !self.record_path(&former).exists() {
                self.write_record(&ReferenceRecord { reference: former, is_former: true, ..before })?;
            }
        }
        self.write_record(&ReferenceRecord {
            reference: reference.to_string(),
            manifest: image.manifest.clone(),
            config: image.id.clone(),
            index,
            access,
            is_former: false,
        })?;
        self.note_use(&image.manifest);
        let again = self.record_path(&reference.by_digest(&image.manifest).to_string());
        match read_record(&again)? {
            Some(record) if record.is_former => {
                fs::remove_file(&again).map_err(ImageError::io(again.display().to_string()))
            }
            _ => Ok(()),
        }
    }

    fn write_record(&self, record: &ReferenceRecord) -> Result<(), ImageError> {
        let bytes = serde_json::to_vec(record).map_err(|error| ImageError::Malformed(error.to_string()))?;
        // A reference that a power cut destroyed counts as missing, and a registry serves the image again.
        let survives = if record.access.is_some() { Durability::Processes } else { Durability::PowerCuts };
        self.write_file(&self.record_path(&record.reference), &bytes, survives)
    }

    /// Sets the time of last use, by which garbage collection of unused images chooses. If that fails, the image only
    /// seems older than it is.
    pub(crate) fn note_use(&self, manifest: &Digest) {
        let path = self.blob_path(manifest);
        let noted = || {
            let modified = path.metadata()?.modified()?;
            match modified.elapsed() {
                Ok(ago) if ago < USE_PRECISION => Ok(()),
                _ => File::open(&path)?.set_modified(SystemTime::now()),
            }
        };
        if let Err(error) = noted() {
            tracing::debug!(%manifest, %error, "the use of an image cannot be noted");
        }
    }

    pub(crate) fn record(&self, reference: &Reference) -> Result<Option<ReferenceRecord>, ImageError> {
        if let Some(record) = read_record(&self.record_path(&reference.to_string()))? {
            return Ok(Some(record));
        }
        // For a reference by digest, any name of the same repository with that content will do.
        let Some(digest) = reference.digest() else { return Ok(None) };
        Ok(self.records()?.into_iter().find(|record| {
            (record.manifest == *digest || record.index.as_ref() == Some(digest))
                && record.reference.parse::<Reference>().is_ok_and(|other| other.same_repository(reference))
        }))
    }

    pub(crate) fn records(&self) -> Result<Vec<ReferenceRecord>, ImageError> {
        let mut records = Vec::new();
        for path in self.entries("references")? {
            records.extend(read_record(&path)?);
        }
        records.sort_by(|left, right| left.reference.cmp(&right.reference));
        Ok(records)
    }

    pub(crate) fn record_path(&self, reference: &str) -> PathBuf {
        self.dir.join("references").join(Digest::of(reference.as_bytes()).hex())
    }

    // --- files and locks

    pub(crate) fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join("layers").join(diff_id.hex())
    }

    pub(crate) fn entries(&self, directory: &str) -> Result<Vec<PathBuf>, ImageError> {
        let dir = self.dir.join(directory);
        let read = || fs::read_dir(&dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>();
        let mut entries = read().map_err(ImageError::io(dir.display().to_string()))?;
        entries.sort();
        Ok(entries)
    }

    /// Writes a small file so that readers see the old or the new one.
    pub(crate) fn write_file(&self, path: &Path, bytes: &[u8], survives: Durability) -> Result<(), ImageError> {
        let temporary_path = self.temporary_path("file");
        let write = || {
            let mut file = AtomicFile::create_via(path, &temporary_path, 0o600)?;
            file.write_all(bytes)?;
            file.commit(survives)
        };
        write().map_err(ImageError::io(path.display().to_string()))
    }

    pub(crate) fn lock_shared(&self) -> Result<SharedStoreLock, ImageError> {
        let file = self.lock_file("store")?;
        file.lock_shared().map_err(ImageError::io("the lock of the image store"))?;
        Ok(SharedStoreLock { _file: file })
    }

    /// Stores the manifest or index of an image that is about to be pulled, and locks it. While the lock is held,
    /// garbage collection keeps everything that belongs to the image, in whatever order it arrives.
    pub(crate) fn pull_lock(&self, document: &[u8]) -> Result<(Digest, PullLock), ImageError> {
        let _shared = self.lock_shared()?;
        let digest = Digest::of(document);
        if !self.has_blob_of_size(&digest, document.len() as u64) {
            self.write_file(&self.blob_path(&digest), document, Durability::Processes)?;
        }
        let file = self.lock_file(&format!("{CLAIM}{}", digest.hex()))?;
        file.lock_shared().map_err(ImageError::io(format!("the lease on {digest}")))?;
        Ok((digest, PullLock { _file: file }))
    }

    /// Keeps other processes, and other threads of this one, from doing the same work. The lock is released when the
    /// file is dropped.
    pub(crate) fn lock_content(&self, what: &str, digest: &Digest) -> Result<File, ImageError> {
        let file = self.lock_file(&format!("{what}-{}", digest.hex()))?;
        file.lock().map_err(ImageError::io(format!("the lock of {what} {digest}")))?;
        Ok(file)
    }

    pub(crate) fn lock_file(&self, name: &str) -> Result<File, ImageError> {
        let path = self.dir.join("locks").join(name);
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(ImageError::io(path.display().to_string()))
    }
}

/// A blob that is being written. If it is dropped before it is finished, its file is removed.
pub(crate) struct Ingest {
    store: Store,
    /// `None` once the file is closed: an archive may hold more files than a process may have open.
    file: Option<File>,
    hasher: Hasher,
    path: PathBuf,
    finished: bool,
}

impl Ingest {
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), ImageError> {
        self.hasher.update(bytes);
        let Some(file) = &mut self.file else {
            return Err(ImageError::Busy(format!("{} is already closed", self.path.display())));
        };
        file.write_all(bytes).map_err(ImageError::io(self.path.display().to_string()))
    }

    pub fn bytes(&self) -> u64 {
        self.hasher.bytes
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn digest(&self) -> Digest {
        self.hasher.clone().digest()
    }

    /// Syncs and closes the file.
    pub fn close(&mut self) -> Result<(), ImageError> {
        match self.file.take() {
            Some(file) => file.sync_all().map_err(ImageError::io(self.path.display().to_string())),
            None => Ok(()),
        }
    }

    /// Moves the blob to its final name, if it has the expected digest.
    pub fn finish(mut self, expected: Option<&Digest>) -> Result<Digest, ImageError> {
        let digest = self.digest();
        if let Some(expected) = expected
            && *expected != digest
        {
            return Err(ImageError::Malformed(format!(
                "digest mismatch for {} bytes of content: expected {expected}, got {digest}",
                self.bytes()
            )));
        }
        self.close()?;
        publish(&self.path, &self.store.blob_path(&digest))?;
        self.finished = true;
        Ok(digest)
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        if !self.finished {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Renames finished content to its final name, durably.
pub(crate) fn publish(from: &Path, to: &Path) -> Result<(), ImageError> {
    fs::rename(from, to).and_then(|()| sync_parent(to)).map_err(ImageError::io(to.display().to_string()))
}

pub(crate) fn assemble(
    digest: Digest,
    manifest: ImageManifest,
    configuration: Configuration,
) -> Result<StoredImage, ImageError> {
    let diff_ids = configuration.rootfs.diff_ids.unwrap_or_default();
    if diff_ids.len() != manifest.layers.len() {
        return Err(ImageError::Malformed(format!(
            "the manifest {digest} has {} layers, but its configuration {} has {}",
            manifest.layers.len(),
            manifest.config.digest,
            diff_ids.len()
        )));
    }
    let layers = manifest.layers.into_iter().zip(diff_ids);
    let layers = layers.map(|(layer, diff_id)| Layer { blob: layer.digest, size: layer.size, diff_id }).collect();
    let run = configuration.config.unwrap_or_default();
    let config = ImageRunConfig {
        entrypoint: run.entrypoint.unwrap_or_default(),
        cmd: run.cmd.unwrap_or_default(),
        env: run.env.unwrap_or_default(),
        working_dir: run.working_dir.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        stop_signal: run.stop_signal.filter(|signal| !signal.is_empty()),
    };
    Ok(StoredImage { id: manifest.config.digest, manifest: digest, index: None, layers, config })
}

pub(crate) fn read_bounded(reader: &mut dyn Read, what: &str) -> Result<Vec<u8>, ImageError> {
    let mut bytes = Vec::new();
    reader.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(ImageError::io(what.to_owned()))?;
    if bytes.len() as u64 > DOCUMENT_BYTES_MAX {
        return Err(ImageError::Malformed(format!(
            "{what} exceeds the size limit of {} MiB",
            DOCUMENT_BYTES_MAX >> 20
        )));
    }
    Ok(bytes)
}

fn read_record(path: &Path) -> Result<Option<ReferenceRecord>, ImageError> {
    match fs::read(path) {
        // A name whose file is damaged counts as missing: the next pull or import writes it again.
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)
            .inspect_err(
                |error| tracing::warn!(path = %path.display(), %error, "failed to read an image name; skipping it"),
            )
            .ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ImageError::io(path.display().to_string())(error)),
    }
}
