//! What the leader remembers of the repositories that it reads. All of it can be read again.

use std::{
    collections::{HashMap, HashSet},
    sync::Mutex,
    time::Instant,
};

use copepod_api::backups::BackupScheduleSpec;
use copepod_backup::BackupRepository;

#[derive(Default)]
pub struct RepositoryCache {
    /// By the schedule's name. Opening a repository derives its key, and its first catalog reads every manifest.
    pub(crate) opened: Mutex<HashMap<String, OpenedRepository>>,
    /// It stays locked while the state of a backup is read, so only one such state is in memory.
    pub(crate) owners: Mutex<SavedClaimOwners>,
}

pub(crate) struct OpenedRepository {
    pub spec: BackupScheduleSpec,
    pub repository: BackupRepository,
    pub since: Instant,
}

#[derive(Default)]
pub(crate) struct SavedClaimOwners {
    /// The UID of each PVC's namespace, by the PVC's UID.
    pub namespaces: HashMap<String, String>,
    /// The ids of the backups whose state has been read.
    pub backups: HashSet<String>,
}
