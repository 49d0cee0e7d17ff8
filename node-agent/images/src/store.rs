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
pub(crate) mod free_space;
pub(crate) mod garbage_collection;
pub(crate) mod layers;
pub(crate) mod pushed;
pub(crate) mod spare_leases;
pub(crate) mod verification;

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    ops::Deref,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{
        Arc, RwLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use copepod_api::pulled_images::{self, StoredTag};
use copepod_base::{AtomicFile, Durability, task};
use copepod_interfaces::{ContainerImageConfig, ImageSummary};
use copepod_oci::{BlobStore, NamedImages, StoredImage};

use crate::{Digest, ImageAccess, ImageAccessPolicy, ImageError, Layer, Reference, RegistryAuthConfig};

/// A store of images. Cheap to clone; any number of processes may open one directory.
#[derive(Clone, Debug)]
pub struct Store {
    blobs: BlobStore,
    /// A sync of the store's file system is scheduled.
    is_syncing: Arc<AtomicBool>,
    /// Is locked for reading while a layer is unpacked.
    unpacking: Arc<RwLock<()>>,
}

impl Deref for Store {
    type Target = BlobStore;

    fn deref(&self) -> &BlobStore {
        &self.blobs
    }
}

/// What a container needs to know of the image, which its pod calls `name`.
pub fn container_config(image: StoredImage, name: &Reference) -> ContainerImageConfig {
    ContainerImageConfig {
        id: image.repo_digest(name).to_string(),
        manifest: image.manifest.to_string(),
        entrypoint: image.config.entrypoint,
        command: image.config.cmd,
        env: image.config.env,
        working_dir: image.config.working_dir,
        user: image.config.user,
        groups: Vec::new(),
        stop_signal: image.config.stop_signal,
        volumes: image.config.volumes,
    }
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

impl ReferenceRecord {
    /// Returns whether this is a name of the same repository, with the reference's digest.
    fn has_digest_of(&self, reference: &Reference) -> bool {
        reference.digest().is_some_and(|digest| self.manifest == *digest || self.index.as_ref() == Some(digest))
            && self.reference.parse::<Reference>().is_ok_and(|own| own.same_repository(reference))
    }
}

/// Prefix of the files in `ingest` that hold a partly downloaded blob.
pub(crate) const PARTIAL: &str = "partial-";

/// Prefix of the locks on images that are being pulled.
pub(crate) const CLAIM: &str = "image-";

/// How long a scheduled sync is delayed, so that there is one for a whole image.
const SYNC_PAUSE: Duration = Duration::from_secs(1);

/// A sync slows down the layers that are being unpacked, so it waits for them, up to so many pauses.
const SYNC_PAUSES_MAX: usize = 10;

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

const DIRECTORIES: &[&str] = &["references", "layers", "leases", "locks"];

impl Store {
    /// Opens the store in `dir`, and creates it if it does not exist.
    pub fn open(dir: impl Into<PathBuf>) -> Result<Store, ImageError> {
        let blobs = BlobStore::open(&dir.into())?;
        blobs.create_directories(DIRECTORIES)?;
        Ok(Store { blobs, is_syncing: Arc::default(), unpacking: Arc::default() })
    }

    /// Imports all images of a file or directory. `name` is for a single image, and replaces the name in the file.
    pub fn import(&self, path: &Path, name: Option<&str>) -> Result<Vec<Reference>, ImageError> {
        let _shared = self.lock_shared()?;
        self.name_imported(self.blobs.import(path, name)?)
    }

    /// Imports from a stream; `what` names it in messages.
    pub fn import_from(
        &self,
        reader: &mut dyn Read,
        what: &str,
        name: Option<&str>,
    ) -> Result<Vec<Reference>, ImageError> {
        let _shared = self.lock_shared()?;
        self.name_imported(self.blobs.import_from(reader, what, name)?)
    }

    fn name_imported(&self, images: NamedImages) -> Result<Vec<Reference>, ImageError> {
        for (reference, image) in &images {
            self.name(reference, image, image.index.clone(), None)?;
        }
        Ok(images.into_iter().map(|(reference, _)| reference).collect())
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

    /// Returns the import with this tag, or else the image that was last pulled by the tag or by a pin of it.
    pub(crate) fn find_tag(
        &self,
        tag: &Reference,
        logins: &[RegistryAuthConfig],
        rights: &ImageAccessPolicy,
    ) -> Result<Option<StoredTag>, ImageError> {
        let mut found = Vec::new();
        for ReferenceRecord { reference, manifest, index, access, .. } in self.records()? {
            let has_tag = pulled_images::without_pin(&reference).parse().is_ok_and(|name: Reference| name == *tag);
            if !has_tag || !rights.allow(tag, access.as_ref(), logins) || self.complete_image(&manifest)?.is_none() {
                continue;
            }

            let modified = self.record_path(&reference).metadata().and_then(|metadata| metadata.modified()).ok();
            let stored_at = modified.and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default();
            found.push(StoredTag {
                digest: Some(index.unwrap_or(manifest).to_string()),
                is_imported: access.as_ref().is_none_or(ImageAccess::is_preloaded),
                stored_at: u64::try_from(stored_at.as_millis()).unwrap_or(u64::MAX),
            });
        }
        Ok(found.into_iter().max_by_key(|tag| (tag.is_imported, tag.stored_at)))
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
                id: image.id.to_string(),
                manifest: image.manifest.to_string(),
                size,
            });
        }
        Ok(listed)
    }

    /// When a name was last added or removed, by any process.
    pub fn names_changed_at(&self) -> Result<SystemTime, ImageError> {
        let names = self.dir().join("references");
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

    // --- blobs

    /// Schedules a sync of what was written without one. If the process ends before, only time is lost: after a power
    /// cut, that content is pulled or unpacked again.
    pub(crate) fn sync_soon(&self) {
        if self.is_syncing.swap(true, Ordering::Relaxed) {
            return;
        }
        let store = self.clone();
        let spawned = task::isolated_thread("images-sync", move || {
            for _ in 0..SYNC_PAUSES_MAX {
                std::thread::sleep(SYNC_PAUSE);
                if store.unpacking.try_write().is_ok() {
                    break;
                }
            }
            store.is_syncing.store(false, Ordering::Relaxed);
            if let Err(error) = store.sync() {
                tracing::debug!(%error, "images are not on the disk yet");
            }
        });
        if spawned.is_err() {
            self.is_syncing.store(false, Ordering::Relaxed);
        }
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
        if reference.digest().is_none() {
            return Ok(None);
        }
        Ok(self.records()?.into_iter().find(|record| record.has_digest_of(reference)))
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
        self.dir().join("references").join(Digest::of(reference.as_bytes()).hex())
    }

    // --- files and locks

    pub(crate) fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir().join("layers").join(diff_id.hex())
    }

    pub(crate) fn entries(&self, directory: &str) -> Result<Vec<PathBuf>, ImageError> {
        let dir = self.dir().join(directory);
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

    /// Where a blob is while it is being downloaded.
    pub(crate) fn partial_path(&self, digest: &Digest) -> PathBuf {
        self.dir().join("ingest").join(format!("{PARTIAL}{}", digest.hex()))
    }

    /// How many bytes of these layers are here, whichever pull or process has downloaded them.
    pub(crate) fn received_bytes(&self, layers: &[Layer]) -> u64 {
        let received = |layer: &Layer| {
            let file = self.partial_path(&layer.blob).metadata().or_else(|_| self.blob_path(&layer.blob).metadata());
            file.map_or(0, |file| file.len().min(layer.size))
        };
        layers.iter().map(received).sum()
    }

    /// Keeps other processes, and other threads of this one, from doing the same work. The lock is released when the
    /// file is dropped.
    pub(crate) fn lock_content(&self, what: &str, digest: &Digest) -> Result<File, ImageError> {
        let file = self.lock_file(&format!("{what}-{}", digest.hex()))?;
        file.lock().map_err(ImageError::io(format!("the lock of {what} {digest}")))?;
        Ok(file)
    }

    /// As [`Store::lock_content`], but `None` if somebody else has the lock.
    pub(crate) fn try_lock_content(&self, what: &str, digest: &Digest) -> Result<Option<File>, ImageError> {
        let file = self.lock_file(&format!("{what}-{}", digest.hex()))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(ImageError::io(format!("the lock of {what} {digest}"))(error)),
        }
    }

    pub(crate) fn lock_file(&self, name: &str) -> Result<File, ImageError> {
        let path = self.dir().join("locks").join(name);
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
