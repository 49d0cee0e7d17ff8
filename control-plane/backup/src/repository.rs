//! A repository: many backups of one cluster, which share the chunks of their volumes.
//!
//! ```text
//! repository.json   the version, and how the key follows from the password
//! cluster           the id of the cluster that wrote the first backup
//! backups/<id>      a manifest: where the state is, and the tree of each volume, and the blobs of each image
//! packs/<random>    sealed pieces, one after the other: chunks of one volume, or a tree, or the state
//! images/<random>   the same for the blobs of pushed images; version 0.2.0 would prune them from `packs/`
//! running/<id>      says that a backup is being written, and when it last showed life
//! ```
//!
//! No file is ever changed but those in `running/`, and the manifest is written last. So a backup that is cut off harms
//! none before it. A tree says where each of its chunks is, so there is no index that could be lost, and each backup is
//! whole without the others' manifests.

mod catalog;
mod images;
mod lineage;
mod packs;
mod prune;
mod read;
mod retention;
mod write;

use std::{
    collections::BTreeSet,
    io,
    num::NonZeroU32,
    sync::{Arc, Mutex},
};

use copepod_api::{Timestamp, time::SignedDuration};
use copepod_archive::{PackId, PackRange, about, malformed};
use copepod_encryption::PieceCipher;
use serde::{Deserialize, Serialize};

use crate::{BackupStore, SavedImage, SavedVolume};

pub use catalog::{BackupCatalog, ClaimCopy};
pub use lineage::{ClusterLineage, LINEAGE_NAMESPACE};
pub use prune::PruneSummary;
pub use retention::BackupRetention;

const VERSION: u32 = 1;
const SETTINGS: &str = "repository.json";
const OWNER: &str = "cluster";
const BACKUPS: &str = "backups";
const PACKS: &str = "packs";
const IMAGE_PACKS: &str = "images";
const RUNNING: &str = "running";

/// Of PBKDF2 with HMAC-SHA256: what OWASP recommends, and a bound on what a repository can make its reader do.
pub(crate) const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();
const ITERATIONS_MAX: u32 = 50_000_000;

#[derive(Serialize, Deserialize)]
struct RepositorySettings {
    version: u32,
    encryption: Option<Encryption>,
}

#[derive(Serialize, Deserialize)]
struct Encryption {
    salt: [u8; 16],
    iterations: NonZeroU32,
    /// Nothing, sealed: it opens with the right password.
    proof: Vec<u8>,
}

#[derive(Clone)]
pub struct BackupRepository {
    store: Arc<dyn BackupStore>,
    cipher: Arc<PieceCipher>,
    /// The bytes of `repository.json` that the cipher follows from.
    settings: Arc<[u8]>,
    /// Of the cluster whose backups are saved.
    lineage: ClusterLineage,
    /// The folder in which it reads and writes packs.
    folder: &'static str,
    /// The names of the packs that the present backup has begun to store.
    new_packs: Arc<Mutex<Vec<String>>>,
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

impl StoredStream {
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

    /// Those in `IMAGE_PACKS`, some more than once.
    fn image_packs(&self) -> impl Iterator<Item = &PackId> {
        self.images.iter().flat_map(|stored| &stored.streams).flat_map(|stream| &stream.0).map(|(pack, ..)| pack)
    }

    /// Those in `PACKS`, some more than once.
    fn packs(&self) -> impl Iterator<Item = &PackId> {
        let streams = self.volumes.iter().map(|volume| &volume.tree).chain([&self.state]);
        let of_streams = streams.flat_map(|stream| &stream.0).map(|(pack, ..)| pack);
        of_streams.chain(self.volumes.iter().flat_map(|volume| &volume.packs))
    }
}

impl BackupRepository {
    pub fn open(store: Arc<dyn BackupStore>, password: Option<&str>) -> io::Result<BackupRepository> {
        let json = store.get(SETTINGS, None).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => about("no backup repository found")(error),
            _ => error,
        })?;
        let settings: RepositorySettings =
            serde_json::from_slice(&json).map_err(|error| about(SETTINGS)(error.into()))?;
        if settings.version != VERSION {
            return Err(malformed("the repository was written by a newer version of copepod"));
        }
        let cipher = match (settings.encryption, password) {
            (None, None) => PieceCipher::PLAIN,
            // Whoever can write to the store must not be able to switch the encryption off.
            (None, Some(_)) => return Err(malformed("the repository is not encrypted, but --password-file was given")),
            (Some(_), None) => {
                return Err(malformed("the repository is encrypted: pass its password with --password-file"));
            }
            (Some(Encryption { iterations, .. }), _) if iterations.get() > ITERATIONS_MAX => {
                return Err(malformed(format!("{SETTINGS} is damaged")));
            }
            (Some(Encryption { salt, iterations, proof }), Some(password)) => {
                let cipher = PieceCipher::from_password(password, &salt, iterations);
                cipher
                    .open(SETTINGS.as_bytes(), &proof)
                    .map_err(|_| malformed("wrong password for this repository"))?;
                cipher
            }
        };
        Ok(BackupRepository::new(store, cipher, json))
    }

    fn new(store: Arc<dyn BackupStore>, cipher: PieceCipher, settings: Vec<u8>) -> BackupRepository {
        let (cipher, settings) = (Arc::new(cipher), settings.into());
        BackupRepository {
            store,
            cipher,
            settings,
            lineage: ClusterLineage::default(),
            folder: PACKS,
            new_packs: Arc::default(),
        }
    }

    fn for_images(&self) -> BackupRepository {
        BackupRepository { folder: IMAGE_PACKS, ..self.clone() }
    }

    /// A new repository is encrypted if there is a password. Of two that create it at once, one opens the other's.
    pub fn open_or_create(store: Arc<dyn BackupStore>, password: Option<&str>) -> io::Result<BackupRepository> {
        match BackupRepository::open(store.clone(), password) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (),
            opened => return opened,
        }
        if store.list(BACKUPS)?.iter().any(|(name, _)| is_id(name)) {
            // Another writer may have created it, and finished a backup, since the first look.
            return BackupRepository::open(store, password).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => malformed(format!(
                    "there are backups, but {SETTINGS} is missing: put it back, or use another destination"
                )),
                _ => error,
            });
        }
        let (mut cipher, mut encryption) = (PieceCipher::PLAIN, None);
        if let Some(password) = password {
            let salt: [u8; 16] = rand::random();
            cipher = PieceCipher::from_password(password, &salt, ITERATIONS);
            let proof = cipher.seal(SETTINGS.as_bytes(), Vec::new())?;
            encryption = Some(Encryption { salt, iterations: ITERATIONS, proof });
        }
        let json = serde_json::to_vec(&RepositorySettings { version: VERSION, encryption })?;
        store.put_if_absent(SETTINGS, json.clone())?;
        match store.get(SETTINGS, None)? == json {
            true => Ok(BackupRepository::new(store, cipher, json)),
            false => BackupRepository::open(store, password),
        }
    }

    /// Sets which copy of its cluster the next backups are of.
    pub fn with_lineage(self, lineage: ClusterLineage) -> BackupRepository {
        BackupRepository { lineage, ..self }
    }

    /// Later than every id in the repository, whatever the clocks of their writers said.
    fn next_id(&self, now: Timestamp) -> io::Result<String> {
        let after = |id: &String| id[..20].parse::<Timestamp>().ok()?.checked_add(SignedDuration::from_millis(1)).ok();
        Ok(new_id(self.ids()?.iter().filter_map(after).fold(now, Timestamp::max)))
    }

    /// The oldest first.
    pub fn ids(&self) -> io::Result<Vec<String>> {
        let ids = self.store.list(BACKUPS)?.into_iter().map(|(name, _)| name).filter(|name| is_id(name));
        Ok(ids.collect::<BTreeSet<_>>().into_iter().collect())
    }

    pub fn manifest(&self, id: &str) -> io::Result<BackupManifest> {
        let name = format!("{BACKUPS}/{id}");
        let json = self.cipher.open(name.as_bytes(), &self.store.get(&name, None)?).map_err(about(&name))?;
        serde_json::from_slice(&json).map_err(|error| about(&name)(error.into()))
    }
}

/// `20261127T001437.120Z-9f3c`.
fn new_id(now: Timestamp) -> String {
    format!("{}-{:04x}", now.strftime("%Y%m%dT%H%M%S%.3fZ"), rand::random::<u16>())
}

fn is_id(name: &str) -> bool {
    name.len() == 25
        && name.get(19..21) == Some("Z-")
        && name.bytes().all(|byte| byte.is_ascii_hexdigit() || b"TZ.-".contains(&byte))
}
