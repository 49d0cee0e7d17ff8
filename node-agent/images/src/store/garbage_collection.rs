//! Garbage collection: removes the content that nothing needs.
//!
//! Content is kept if a name refers to it, if a container's root is mounted on it, or if it belongs to an image that is
//! being pulled: the pull holds a lock on that image. Mounts cannot be counted, since each agent may have a mount
//! namespace of its own. So every mount has a lease, which is valid as long as the container's directory exists. An
//! agent whose directory was deleted as a whole therefore holds nothing back.
//!
//! The time of an image's last use is the modification time of its manifest's file, which every pull, mount and release
//! sets. So all agents of a store see the same age, and it survives their restarts.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs::{self, File, TryLockError},
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use copepod_base::{Durability, remove_if_exists};
use copepod_interfaces::NeededImages;
use copepod_oci::manifest::ManifestOrIndex;

use super::spare_leases;
use crate::{
    Digest, ImageAccess, ImageError, ImageGcRequest, ImageGcResult, Reference, Store,
    layer::remove_tree,
    store::{CLAIM, PARTIAL, ReferenceRecord},
};

/// How long collection waits for imports and mounts to end. There are many short ones or a few long ones; after this
/// time it is a long one, and the user should know.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a partly downloaded blob is kept so that the download can be resumed: longer than a pod's back-off between
/// two attempts.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(600);

/// An image with all of its names. One that has lost its names is still listed while a container is mounted on it.
struct ImageInStore {
    manifest: Digest,
    names: Vec<ReferenceRecord>,
    /// Its blobs and unpacked layers.
    content: BTreeSet<PathBuf>,
    is_mounted: bool,
    /// It has no name, and what goes of it here is linked and unpacked again when it is needed (`pushed`).
    is_pushed: bool,
    /// The repositories under which it was pulled or pushed.
    repositories: BTreeSet<String>,
    last_used: SystemTime,
}

impl ImageInStore {
    /// The image was imported or built here, so no registry could serve it again.
    fn is_irreplaceable(&self) -> bool {
        self.names.iter().any(|name| !name.is_former && name.access.as_ref().is_none_or(ImageAccess::is_preloaded))
    }

    fn is_removable(&self) -> bool {
        !self.is_mounted && !self.is_irreplaceable()
    }

    fn is_among(&self, needed: &NeededImages) -> bool {
        let indexes = self.names.iter().filter_map(|name| name.index.as_ref());
        indexes.chain([&self.manifest]).any(|digest| needed.contains(&digest.to_string()))
            || self.names.iter().any(|name| needed.contains(&name.reference))
    }
}

/// Returns the images that rollbacks would need: for each repository with an image in use, the last other one that was
/// used. `images` is sorted by the last use.
fn previous_images(images: &[ImageInStore]) -> BTreeSet<Digest> {
    let in_use = images.iter().filter(|image| image.is_mounted);
    let mut wanting: BTreeSet<&String> = in_use.flat_map(|image| &image.repositories).collect();

    let mut previous = BTreeSet::new();
    for image in images.iter().rev().filter(|image| !image.is_mounted) {
        for repository in &image.repositories {
            if wanting.remove(repository) {
                previous.insert(image.manifest.clone());
            }
        }
    }
    previous
}

/// Returns an image's name without its tag and digest.
pub(crate) fn repository_of(image: &str) -> Option<String> {
    let reference: Reference = image.parse().ok()?;
    Some(format!("{}/{}", reference.registry(), reference.repository()))
}

impl Store {
    /// Removes every blob and layer that no name refers to and no container is mounted on.
    pub fn collect_garbage(&self) -> Result<ImageGcResult, ImageError> {
        self.collect(Duration::ZERO, |images, _| {
            let has_name = |image: &ImageInStore| image.names.iter().any(|name| !name.is_former);
            images.into_iter().partition(|image| image.is_mounted || image.is_pushed || has_name(image))
        })
    }

    /// Removes the blobs and layers that belong to no image.
    pub(crate) fn collect_orphans(&self) -> Result<ImageGcResult, ImageError> {
        self.collect(PARTIAL_AGE_MAX, |images, _| (images, Vec::new()))
    }

    /// Removes images that no container uses, the longest unused first, until `request` is satisfied. Images that were
    /// imported or built on this machine stay, since no registry could serve them again.
    pub fn collect_unused(&self, request: &ImageGcRequest) -> Result<ImageGcResult, ImageError> {
        if request.is_empty() {
            return Ok(ImageGcResult::default());
        }
        let now = SystemTime::now();
        self.collect(PARTIAL_AGE_MAX, |mut images, free| {
            let mut uses: BTreeMap<PathBuf, usize> = BTreeMap::new();
            for path in images.iter().flat_map(|image| &image.content) {
                *uses.entry(path.clone()).or_default() += 1;
            }
            let mut freed = free;
            images.sort_by_key(|image| image.last_used);
            let previous = if request.keeps_previous { previous_images(&images) } else { BTreeSet::new() };
            images.into_iter().partition(|image| {
                let unused_for = now.duration_since(image.last_used).unwrap_or_default();
                let is_old = !request.maximum_age.is_zero() && unused_for >= request.maximum_age;
                let may_go =
                    image.is_removable() && unused_for >= request.minimum_age && !image.is_among(&request.needed);
                let makes_room = freed < request.bytes && !previous.contains(&image.manifest);
                let goes = may_go && (makes_room || is_old);
                if goes {
                    for path in &image.content {
                        let left = uses.get_mut(path).map_or(0, |uses| {
                            *uses -= 1;
                            *uses
                        });
                        freed += if left == 0 { disk_bytes(path) } else { 0 };
                    }
                }
                !goes
            })
        })
    }

    /// Returns the disk space that `collect_unused` can free once no image is needed or too young.
    pub fn unused_bytes(&self) -> Result<u64, ImageError> {
        let lock = self.lock_exclusive()?;
        let (images, mut staying) = self.held()?;
        drop(lock);

        let mut unused = BTreeSet::new();
        for image in images {
            if image.is_removable() { &mut unused } else { &mut staying }.extend(image.content);
        }

        // A blob with a second link is also among the pushed ones, where it stays.
        let is_freed = |path: &&PathBuf| path.metadata().is_ok_and(|it| it.is_dir() || it.nlink() == 1);
        Ok(unused.difference(&staying).filter(is_freed).map(|path| disk_bytes(path)).sum())
    }

    /// Removes what belongs to no image, and the images that `choose` selects. `choose` gets all images and the number
    /// of bytes that are freed without removing any of them. It returns the images to keep and the images to remove.
    fn collect(
        &self,
        partial_age_max: Duration,
        choose: impl FnOnce(Vec<ImageInStore>, u64) -> (Vec<ImageInStore>, Vec<ImageInStore>),
    ) -> Result<ImageGcResult, ImageError> {
        let lock = self.lock_exclusive()?;
        let (images, mut others) = self.held()?;
        others.extend(self.claimed()?);
        let present = [self.entries("blobs/sha256")?, self.entries("layers")?].concat();
        // The directory of a layer that is being unpacked has the layer's name and an extension.
        let is_of = |known: &BTreeSet<&PathBuf>, path: &PathBuf| {
            known.contains(path) || known.contains(&path.with_extension(""))
        };
        let free: u64 = {
            let known: BTreeSet<&PathBuf> = images.iter().flat_map(|image| &image.content).chain(&others).collect();
            present.iter().filter(|path| !is_of(&known, path)).map(|path| disk_bytes(path)).sum()
        };

        let (stay, go) = choose(images, free);
        for name in go.iter().flat_map(|image| &image.names) {
            remove_file(&self.record_path(&name.reference))?;
        }
        let needed: BTreeSet<&PathBuf> = stay.iter().flat_map(|image| &image.content).chain(&others).collect();
        let mut collected = ImageGcResult::default();
        let mut leaving = self.entries("ingest")?;
        // Nobody writes to `ingest` while the store is locked, except downloads. Anything else was left by a process
        // that was killed.
        leaving.retain(|path| match name(path).strip_prefix(PARTIAL) {
            Some(blob) => !needed.contains(&self.dir().join("blobs/sha256").join(blob)) && age(path) >= partial_age_max,
            None => true,
        });
        for path in &present {
            if is_of(&needed, path) {
                continue;
            }
            match path.is_dir() {
                true => collected.layers += 1,
                false => collected.blobs += 1,
            }
            collected.bytes += disk_bytes(path);
            // Renamed before it is deleted: what is under its final name is always complete, even if this is
            // interrupted.
            let aside = self.temporary_path("leaving");
            fs::rename(path, &aside).map_err(ImageError::io(path.display().to_string()))?;
            leaving.push(aside);
        }
        // The lock is released before the files are deleted, so that containers can start meanwhile.
        drop(lock);
        for path in leaving {
            if path.is_dir() { remove_tree(&path)? } else { remove_file(&path)? }
        }
        Ok(collected)
    }

    /// The paths of everything that belongs to images being pulled, as far as it is known. Lock files that no process
    /// can be using are removed.
    fn claimed(&self) -> Result<BTreeSet<PathBuf>, ImageError> {
        let mut claimed = BTreeSet::new();
        let is_claim = |path: &PathBuf| name(path).starts_with(CLAIM);
        let (claims, locks): (Vec<PathBuf>, Vec<PathBuf>) = self.entries("locks")?.into_iter().partition(is_claim);
        for path in claims {
            let name = name(&path);
            if self.lock_file(&name)?.try_lock().is_ok() {
                remove_file(&path)?;
            } else if let Ok(digest) = format!("sha256:{}", &name[CLAIM.len()..]).parse() {
                claimed.extend(self.announced(&digest));
            }
        }
        // Whoever locks a blob or a layer also holds the lock of its image, or the store's lock.
        for path in locks {
            let is_needed = match name(&path).split_once('-') {
                Some(("blob", hex)) => claimed.contains(&self.dir().join("blobs/sha256").join(hex)),
                Some(("layer", hex)) => claimed.contains(&self.dir().join("layers").join(hex)),
                _ => true,
            };
            if !is_needed {
                remove_file(&path)?;
            }
        }
        Ok(claimed)
    }

    /// The paths of all content that a manifest names, whether it exists or not.
    fn announced(&self, digest: &Digest) -> Vec<PathBuf> {
        let mut announced = vec![self.blob_path(digest)];
        let document = self.read_document(digest).and_then(|bytes| ManifestOrIndex::parse(&bytes, &digest.to_string()));
        if let Ok(ManifestOrIndex::Manifest(manifest)) = document {
            let blobs = manifest.layers.iter().chain([&manifest.config]);
            announced.extend(blobs.map(|blob| self.blob_path(&blob.digest)));
            let configuration = self.configuration(&manifest.config.digest);
            let layers = configuration.ok().and_then(|configuration| configuration.rootfs.diff_ids);
            announced.extend(layers.iter().flatten().map(|diff_id| self.layer_dir(diff_id)));
        }
        announced
    }

    /// Waits until no process adds or mounts content.
    fn lock_exclusive(&self) -> Result<File, ImageError> {
        let lock = self.lock_file("store")?;
        let begun = Instant::now();
        while let Err(error) = lock.try_lock() {
            match error {
                TryLockError::WouldBlock if begun.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(Duration::from_millis(20))
                }
                TryLockError::WouldBlock => {
                    return Err(ImageError::Busy(
                        "images are being imported, built or mounted; try again when that has finished".into(),
                    ));
                }
                TryLockError::Error(error) => return Err(ImageError::io("the lock of the image store")(error)),
            }
        }
        Ok(lock)
    }

    /// All images, and the layers that containers are mounted on.
    fn held(&self) -> Result<(Vec<ImageInStore>, BTreeSet<PathBuf>), ImageError> {
        let mut images: BTreeMap<Digest, ImageInStore> = BTreeMap::new();
        for record in self.records()? {
            let image = self.entry(&mut images, &record.manifest)?;
            image.content.extend([&record.config].into_iter().chain(&record.index).map(|blob| self.blob_path(blob)));
            image.repositories.extend(repository_of(&record.reference));
            image.names.push(record);
        }
        for (manifest, repository) in self.pushed_manifests() {
            let image = self.entry(&mut images, &manifest)?;
            image.is_pushed = true;
            image.repositories.extend(repository);
        }
        let mut mounted = BTreeSet::new();
        for path in self.entries("leases")? {
            let Some(lease) = Lease::read(&path)? else {
                remove_file(&path)?;
                continue;
            };
            if !lease.container.exists() {
                // No release has noted the end of this use, which may have begun months ago.
                if let Some(image) = lease.manifest.and_then(|manifest| images.get_mut(&manifest)) {
                    self.note_use(&image.manifest);
                    image.last_used = SystemTime::now();
                }
                remove_file(&path)?;
                continue;
            }
            let layers: BTreeSet<PathBuf> = lease.layers.iter().map(|diff_id| self.layer_dir(diff_id)).collect();
            match lease.manifest {
                Some(manifest) => self.entry(&mut images, &manifest)?.is_mounted = true,
                // Leases of older versions do not name the image.
                None => images
                    .values_mut()
                    .filter(|image| layers.iter().all(|layer| image.content.contains(layer)))
                    .for_each(|image| image.is_mounted = true),
            }
            mounted.extend(layers);
        }
        Ok((images.into_values().collect(), mounted))
    }

    fn entry<'a>(
        &self,
        images: &'a mut BTreeMap<Digest, ImageInStore>,
        manifest: &Digest,
    ) -> Result<&'a mut ImageInStore, ImageError> {
        Ok(match images.entry(manifest.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(self.held_image(manifest)?),
        })
    }

    fn held_image(&self, manifest: &Digest) -> Result<ImageInStore, ImageError> {
        let path = self.blob_path(manifest);
        let last_used = path.metadata().and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
        let mut content = BTreeSet::from([path]);
        match self.image(manifest) {
            Ok(image) => {
                content.insert(self.blob_path(&image.id));
                for layer in &image.layers {
                    content.extend([self.blob_path(&layer.blob), self.layer_dir(&layer.diff_id)]);
                }
            }
            // The image is incomplete, so there is nothing more to keep for it.
            Err(ImageError::Missing(_) | ImageError::Malformed(_)) => (),
            Err(error) => return Err(error),
        }
        Ok(ImageInStore {
            manifest: manifest.clone(),
            names: Vec::new(),
            content,
            is_mounted: false,
            is_pushed: false,
            repositories: BTreeSet::new(),
            last_used,
        })
    }
}

/// A lease: it says which layers a container's root is mounted on.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Lease {
    /// The lease is valid as long as this directory exists.
    pub container: PathBuf,
    pub layers: Vec<Digest>,
    /// The image of these layers. All of its content is kept while the lease is valid, even if the image has lost its
    /// names: the container may have to be started again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Digest>,
    /// The boot id under which the root was mounted. No mount survives a reboot.
    #[serde(default)]
    pub boot: String,
}

impl Lease {
    pub fn write(&self, store: &Store) -> Result<(), ImageError> {
        let bytes = serde_json::to_vec(self).map_err(|error| ImageError::Malformed(error.to_string()))?;
        // No fsync: mounts do not survive a power cut either.
        let path = path(store, &self.container);
        match store.write_file(&path, &bytes, Durability::Processes) {
            Err(ImageError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {
                spare_leases::write(store, &path, &bytes).map_err(ImageError::io(path.display().to_string()))
            }
            written => written.inspect(|()| spare_leases::refill(store)),
        }
    }

    pub fn remove(store: &Store, container: &Path) -> Result<(), ImageError> {
        spare_leases::recycle(store, &path(store, container));
        remove_file(&path(store, container))
    }

    /// The lease of a container, if there is one and it is readable.
    pub fn of(store: &Store, container: &Path) -> Result<Option<Lease>, ImageError> {
        Lease::read(&path(store, container))
    }

    fn read(path: &Path) -> Result<Option<Lease>, ImageError> {
        match fs::read(path) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(ImageError::io(path.display().to_string())(error)),
        }
    }
}

/// The kernel's boot id.
pub(crate) fn this_boot() -> Result<String, ImageError> {
    let path = "/proc/sys/kernel/random/boot_id";
    Ok(fs::read_to_string(path).map_err(ImageError::io(path))?.trim().to_owned())
}

/// The disk space of a file or directory. Whatever cannot be read counts as zero.
fn disk_bytes(path: &Path) -> u64 {
    let mut bytes = 0;
    let mut pending = vec![path.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
        if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
            bytes += metadata.blocks() * 512;
        } else {
            // The space of a file with several hard links is divided among them.
            bytes += metadata.blocks() * 512 / metadata.nlink().max(1);
        }
    }
    bytes
}

fn age(path: &Path) -> Duration {
    let modified = path.metadata().and_then(|metadata| metadata.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
    modified.elapsed().unwrap_or_default()
}

fn path(store: &Store, container: &Path) -> PathBuf {
    store.dir().join("leases").join(Digest::of(container.as_os_str().as_bytes()).hex())
}

pub(super) fn name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

pub(super) fn remove_file(path: &Path) -> Result<(), ImageError> {
    remove_if_exists(path).map_err(|error| ImageError::io(path.display().to_string())(error))
}
