//! A repository: many backups of one cluster, which share the chunks of their volumes.
//!
//! `docs/reference/backup-format.md` describes its objects. Each is written once, and the manifest is written last. So a
//! backup that is cut off harms none before it. A tree says where each of its chunks is, so there is no index that could be
//! lost, and each backup is complete without the others' manifests.

mod catalog;
mod compaction;
mod concurrent;
mod damage;
mod files;
mod images;
mod keys;
mod lineage;
mod manifest_cache;
mod marks;
mod packs;
mod prune;
mod read;
mod retention;
mod sharing;
mod tar_export;
mod tree_cache;
mod uploads;
mod verification;
mod write;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    num::NonZeroU32,
    path::PathBuf,
    sync::{Arc, Mutex},
};

use copepod_api::{CollectMap, Timestamp, time::SignedDuration};
use copepod_archive::{ContentId, PackId, PackRange, about, malformed};
use copepod_base::lock;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use self::{
    keys::RepositoryKeys,
    uploads::{NewPack, UploadRecord},
};
use crate::{BackupStore, SavedImage, SavedVolume, store::if_found};

pub use catalog::{BackupCatalog, ClaimCopy};
pub use files::SelectedFiles;
pub use lineage::ClusterLineage;
pub use prune::PruneSummary;
pub use retention::BackupRetention;

const SETTINGS: &str = "repository.json";
const OWNER: &str = "cluster";
const BACKUPS: &str = "backups";
const PACKS: &str = "packs";
const IMAGE_PACKS: &str = "images";
const RUNNING: &str = "running";
const KEYS: &str = "keys";
const UPLOADS: &str = "uploads";
const DAMAGE: &str = "damage";

/// The iterations of PBKDF2 with HMAC-SHA256 that OWASP recommends.
pub(crate) const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

/// The length of a backup's id, and of the time at its beginning.
const ID_BYTES: usize = 25;
const ID_TIME_BYTES: usize = 20;

/// How often a backup, or the restore of a volume, begins again because an outage has broken its link to the cluster.
const RESTARTS_MAX: usize = 10;

#[derive(Clone)]
pub struct BackupRepository {
    store: Arc<dyn BackupStore>,
    keys: Arc<RepositoryKeys>,
    /// The manifests that have been read, by id. They never change, and a backup with its prune needs each several times.
    manifests: Arc<Mutex<HashMap<String, BackupManifest>>>,
    /// The directory in which trees and manifests are cached.
    cache: Option<PathBuf>,
    /// Of the cluster whose backups are saved.
    lineage: ClusterLineage,
    /// The folder in which it reads and writes packs.
    folder: &'static str,
    /// The id of the backup that is being written.
    attempt: String,
    new_packs: Arc<Mutex<Vec<NewPack>>>,
}

/// One backup of a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupManifest {
    /// Ids sort in the order in which the backups began.
    pub id: String,
    pub cluster: String,
    #[serde(default)]
    pub lineage: ClusterLineage,
    /// When it saved the state.
    pub taken: Timestamp,
    /// The schedule that took it; empty for a person.
    pub schedule: String,
    /// Empty for the state alone.
    pub selector: String,
    state: StoredStream,
    volumes: Vec<StoredVolume>,
    /// Selected claims that had no volume.
    #[serde(default)]
    pub pending: Vec<String>,
    #[serde(default)]
    images: Vec<StoredPushedImage>,
    /// It is what remains of an expired backup: the state, and the last copies of some claims.
    #[serde(default, rename = "trimmed")]
    pub is_trimmed: bool,
    /// The bytes that were left of the budget for verification.
    #[serde(default)]
    verification_budget: u64,
    /// The packs that it needs, and that the catalog has found missing or corrupt.
    #[serde(skip)]
    damaged_packs: BTreeSet<PackId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredPushedImage {
    image: SavedImage,
    /// One for each of its blobs.
    streams: Vec<StoredStream>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredVolume {
    claim: SavedVolume,
    tree: StoredStream,
    /// Those with its chunks.
    packs: BTreeSet<PackId>,
}

/// The pieces of a stream, each as its pack, offset and length.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct StoredStream(Vec<(PackId, u32, u32)>);

impl StoredPushedImage {
    fn packs(&self) -> impl Iterator<Item = &PackId> {
        self.streams.iter().flat_map(StoredStream::packs)
    }
}

impl StoredVolume {
    /// Returns the packs of its tree and of its chunks.
    fn all_packs(&self) -> impl Iterator<Item = &PackId> {
        self.tree.packs().chain(&self.packs)
    }
}

impl StoredStream {
    fn packs(&self) -> impl Iterator<Item = &PackId> {
        self.0.iter().map(|(pack, ..)| pack)
    }

    fn ranges(&self) -> Vec<PackRange> {
        self.0.iter().map(|&(pack, offset, length)| PackRange { pack, offset, length }).collect()
    }
}

impl BackupManifest {
    pub fn volumes(&self) -> impl Iterator<Item = &SavedVolume> {
        self.volumes.iter().map(|volume| &volume.claim)
    }

    pub fn images(&self) -> impl Iterator<Item = &SavedImage> {
        self.images.iter().map(|stored| &stored.image)
    }

    /// Returns the time of its newest data.
    pub fn data_time(&self) -> Timestamp {
        self.volumes().filter_map(|volume| volume.taken).fold(self.taken, Timestamp::max)
    }

    /// Whether it has images, and none of them has failed.
    fn has_all_images(&self) -> bool {
        !self.images.is_empty() && self.images().all(|image| image.failure.is_none())
    }

    /// Those in `IMAGE_PACKS`, some more than once.
    fn image_packs(&self) -> impl Iterator<Item = &PackId> {
        self.images.iter().flat_map(StoredPushedImage::packs)
    }

    /// Those in `PACKS`, some more than once.
    fn packs(&self) -> impl Iterator<Item = &PackId> {
        self.state.packs().chain(self.volumes.iter().flat_map(StoredVolume::all_packs))
    }
}

impl BackupRepository {
    pub fn open(store: Arc<dyn BackupStore>, password: Option<&str>) -> io::Result<BackupRepository> {
        let keys = RepositoryKeys::load(&*store, password)?;
        Ok(BackupRepository::new(store, keys))
    }

    fn new(store: Arc<dyn BackupStore>, keys: RepositoryKeys) -> BackupRepository {
        BackupRepository {
            store,
            keys: Arc::new(keys),
            manifests: Arc::default(),
            cache: None,
            lineage: ClusterLineage::default(),
            folder: PACKS,
            attempt: String::new(),
            new_packs: Arc::default(),
        }
    }

    fn for_images(&self) -> BackupRepository {
        BackupRepository { folder: IMAGE_PACKS, ..self.clone() }
    }

    /// Returns `None` if a repository could be created here.
    pub(crate) fn find(store: Arc<dyn BackupStore>, password: Option<&str>) -> io::Result<Option<BackupRepository>> {
        let found = if_found(BackupRepository::open(store.clone(), password))?;
        if found.is_some() || !store.list(BACKUPS)?.iter().any(|(name, _)| is_id(name)) {
            return Ok(found);
        }

        // Another writer may have created it, and finished a backup, since the first look.
        let why = format!("there are backups, but {SETTINGS} is missing: put it back, or use another destination");
        if_found(BackupRepository::open(store, password))?.map(Some).ok_or_else(|| malformed(why))
    }

    /// A new repository is encrypted if there is a password. Of two that create it at once, one opens the other's.
    pub fn open_or_create(store: Arc<dyn BackupStore>, password: Option<&str>) -> io::Result<BackupRepository> {
        if let Some(repository) = BackupRepository::find(store.clone(), password)? {
            return Ok(repository);
        }
        match RepositoryKeys::create(&*store, password, None)? {
            Some(keys) => Ok(BackupRepository::new(store, keys)),
            None => BackupRepository::open(store, password),
        }
    }

    /// Recovers the deleted objects that a versioned bucket still has, and returns their number. Packs come first, so that
    /// no backup appears before its data.
    pub(crate) fn undelete(store: &dyn BackupStore) -> io::Result<usize> {
        let folders = [PACKS, IMAGE_PACKS, KEYS, BACKUPS].map(|folder| format!("{folder}/"));
        folders.iter().map(String::as_str).chain([SETTINGS]).map(|start| store.undelete(start)).sum()
    }

    /// Calls `observer` before each retry during an outage of the store. The request fails if it returns false.
    pub fn watch_retries(&self, observer: impl Fn(&io::Error) -> bool + Send + Sync + 'static) {
        self.store.watch_retries(Box::new(observer));
    }

    /// Sets which copy of its cluster the next backups are of.
    pub fn with_lineage(self, lineage: ClusterLineage) -> BackupRepository {
        BackupRepository { lineage, ..self }
    }

    /// Later than every id in the repository, whatever the clocks of their writers said.
    fn next_id(&self, now: Timestamp, uploads: &[UploadRecord]) -> io::Result<String> {
        let ids = self.ids()?;
        let ids = ids.iter().chain(uploads.iter().map(|record| &record.attempt));
        Ok(new_id(ids.filter_map(|id| time_after(id)).fold(now, Timestamp::max)))
    }

    /// The oldest first.
    pub fn ids(&self) -> io::Result<Vec<String>> {
        Ok(self.manifest_sizes()?.into_keys().collect())
    }

    /// Lists the size of each manifest by its id.
    fn manifest_sizes(&self) -> io::Result<BTreeMap<String, u64>> {
        Ok(self.store.list(BACKUPS)?.into_iter().filter(|(name, _)| is_id(name)).collect_map())
    }

    pub fn manifest(&self, id: &str) -> io::Result<BackupManifest> {
        if let Some(manifest) = lock(&self.manifests).get(id) {
            return Ok(manifest.clone());
        }

        self.open_manifest(id, &self.store.get(&format!("{BACKUPS}/{id}"), None)?)
    }

    /// Decodes a manifest, and remembers it.
    fn open_manifest(&self, id: &str, sealed: &[u8]) -> io::Result<BackupManifest> {
        let name = format!("{BACKUPS}/{id}");
        let json = self.keys.open(name.as_bytes(), sealed).map_err(about(&name))?;
        let manifest: BackupManifest = serde_json::from_slice(&json).map_err(|error| about(&name)(error.into()))?;
        lock(&self.manifests).insert(id.to_owned(), manifest.clone());
        Ok(manifest)
    }

    /// Reads an object that is sealed with its name.
    fn read_sealed(&self, name: &str) -> io::Result<Vec<u8>> {
        self.keys.open(name.as_bytes(), &self.store.get(name, None)?).map_err(about(name))
    }

    fn write_sealed(&self, name: &str, bytes: Vec<u8>) -> io::Result<()> {
        self.store.put(name, self.keys.seal(name.as_bytes(), bytes)?)
    }

    /// Deletes objects that do no harm if they stay, and returns whether all are gone. It stops at the first failure,
    /// because a store that protects one object also protects the newer ones.
    fn try_to_delete(&self, names: impl IntoIterator<Item = impl AsRef<str>>) -> bool {
        names.into_iter().all(|name| self.store.delete(name.as_ref()).is_ok())
    }

    /// Whether the store has had more than `n_outages` outages, and is reachable again. It waits for one that still lasts.
    fn has_recovered_since(&self, n_outages: usize) -> bool {
        if_found(self.store.get(OWNER, None)).is_ok() && self.store.n_outages() > n_outages
    }
}

/// `20261127T001437.120Z-9f3c`.
fn new_id(now: Timestamp) -> String {
    id_of(now, rand::random())
}

fn id_of(time: Timestamp, number: u16) -> String {
    format!("{}-{number:04x}", time.strftime("%Y%m%dT%H%M%S%.3fZ"))
}

/// Returns the smallest id that is greater than this one.
fn id_after(id: &str) -> Option<String> {
    match u16::from_str_radix(id.get(ID_TIME_BYTES + 1..)?, 16).ok()?.checked_add(1) {
        Some(number) => Some(id_of(time_of(id)?, number)),
        None => Some(id_of(time_after(id)?, 0)),
    }
}

fn time_of(id: &str) -> Option<Timestamp> {
    id.get(..ID_TIME_BYTES)?.parse().ok()
}

fn time_after(id: &str) -> Option<Timestamp> {
    time_of(id)?.checked_add(SignedDuration::from_millis(1)).ok()
}

fn parse_pack(name: &str) -> Option<PackId> {
    let pack = u128::from_str_radix(name, 16).ok()?.to_be_bytes();
    if crate::hex(&pack) == name { Some(pack) } else { None }
}

fn sha256(bytes: &[u8]) -> ContentId {
    let mut id = ContentId::default();
    id.copy_from_slice(digest(&SHA256, bytes).as_ref());
    id
}

fn is_id(name: &str) -> bool {
    name.len() == ID_BYTES
        && name.get(19..21) == Some("Z-")
        && name.bytes().all(|byte| byte.is_ascii_hexdigit() || b"TZ.-".contains(&byte))
}
