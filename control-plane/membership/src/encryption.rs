//! Encryption at rest on this server: unlocks its keys, turns encryption on, and removes a former
//! data key once the replica and the history have rewritten their files.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use copepod_api::{ClusterLevel, encryption_status::EncryptionStatus};
use copepod_backup::ENCRYPTED_BEGINNING;
use copepod_base::task;
use copepod_encryption::DataKey;
use copepod_history::ChangeHistory;
use copepod_replica::{Replica, ReplicaDirectory};
use futures::future::BoxFuture;

use crate::{
    MemberSettings, MembershipError,
    error::KEY_FILE_CURE,
    key_directory::{KeyDirectory, UPGRADE_BACKUP},
    rejoin::SET_ASIDE,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_secs(10);

/// Former Raft directories, which only the operator deletes. They keep their data keys.
fn former_logs(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut logs = vec![data_dir.join(SET_ASIDE)];
    for entry in std::fs::read_dir(data_dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("raft.before-recovery") && entry.path().is_dir() {
            logs.push(entry.path());
        }
    }
    logs.sort();
    Ok(logs)
}

/// Opens the keys of a server that starts. It changes no file unless the keys could be decrypted.
pub fn unlock(config: &MemberSettings) -> Result<KeyDirectory, MembershipError> {
    let keys = KeyDirectory::unlock(config.data_dir.join("keys"), &config.encryption_keys)?;
    let raft = config.data_dir.join("raft");
    let in_use = keys_in_use(&raft).map_err(|error| MembershipError::disk(&raft, error))?;
    // One key is enough here: a damaged header is reported with its file when the log is read.
    let is_known = |id: &u64| keys.data_keys.get(*id).is_ok_and(|key| key.is_some());
    if in_use.iter().any(|id| *id != DataKey::NONE) && !in_use.iter().any(is_known) {
        return Err(MembershipError::Encryption(format!(
            "cannot read {}: it is encrypted with a data key that is not in keys/data-keys.json. {KEY_FILE_CURE}",
            raft.display()
        )));
    }
    keys.wrap_with(config.encryption_keys.first())?;
    if config.join.is_none() && !config.data_dir.join("server.json").exists() && in_use.is_empty() {
        keys.enable_encryption()?;
    }
    Ok(keys)
}

fn keys_in_use(raft: &Path) -> io::Result<BTreeSet<u64>> {
    if raft.exists() { copepod_replica::keys_in_use(&ReplicaDirectory::open(raft)?) } else { Ok(BTreeSet::new()) }
}

pub struct ServerEncryption {
    pub data_dir: PathBuf,
    pub keys: KeyDirectory,
    pub replica: Replica,
    pub history: Option<Arc<ChangeHistory>>,
}

impl ServerEncryption {
    /// Runs until it is dropped.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut settled = DataKey::NONE;
            loop {
                let current = self.keys.data_keys.current_id();
                // Files without a key stay as they are until the conversion, so that their release can still open them.
                if current != settled || current == DataKey::NONE && self.replica.view().level() >= ClusterLevel::OLDEST
                {
                    let this = self.clone();
                    match task::blocking("data key update", move || this.settle()).await {
                        Ok(Ok(true)) => settled = current,
                        Ok(Err(error)) => {
                            tracing::warn!(%error, "failed to update the data keys; will retry");
                            tokio::time::sleep(RETRY).await;
                        }
                        _ => (),
                    }
                }
                copepod_base::next_beat(CHECK_INTERVAL).await;
            }
        })
    }

    /// Returns whether all files have the current key, and the former keys are gone.
    fn settle(&self) -> Result<bool, MembershipError> {
        self.keys.enable_encryption()?;
        let failed = |error| MembershipError::disk(&self.data_dir, error);
        let former = self.keys.data_keys.former();
        if former.iter().any(|(_, is_held)| *is_held) || self.is_rewriting().map_err(failed)? {
            return Ok(false);
        }
        // A removed file must not come back after a power failure, when its key is gone.
        let rings = self.data_dir.join("history").read_dir().into_iter().flatten().flatten().map(|ring| ring.path());
        for directory in rings.filter(|path| path.is_dir()).chain([self.data_dir.join("raft")]) {
            File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        }
        let mut kept = BTreeSet::new();
        for log in former_logs(&self.data_dir).map_err(failed)? {
            kept.extend(keys_in_use(&log).map_err(failed)?);
        }
        let unused: Vec<u64> = former.into_iter().map(|(id, _)| id).filter(|id| !kept.contains(id)).collect();
        self.keys.remove_data_keys(&unused).map(|()| true)
    }

    fn is_rewriting(&self) -> io::Result<bool> {
        let current = self.keys.data_keys.current_id();
        let mut ids = keys_in_use(&self.data_dir.join("raft"))?;
        ids.extend(self.history.iter().flat_map(|history| history.keys_in_use()));
        Ok(ids.iter().any(|id| *id != current))
    }

    /// Without the `problem`, which `start_check.rs` finds. Blocks.
    pub fn status(&self) -> io::Result<EncryptionStatus> {
        let backup = self.data_dir.join(UPGRADE_BACKUP);
        let mut beginning = [0; ENCRYPTED_BEGINNING.len()];
        let is_read = File::open(&backup).and_then(|mut file| file.read_exact(&mut beginning)).is_ok();
        let mut plain_copies = Vec::from_iter((is_read && beginning != *ENCRYPTED_BEGINNING).then_some(backup));
        for log in former_logs(&self.data_dir)? {
            if keys_in_use(&log)?.contains(&DataKey::NONE) {
                plain_copies.push(log);
            }
        }
        Ok(EncryptionStatus {
            data_key: self.keys.data_keys.current().map(|key| format!("{:016x}", key.id)),
            source: self.keys.source().to_string(),
            key_id: self.keys.key_id(),
            problem: None,
            is_rewriting: self.is_rewriting()?,
            plain_copies,
        })
    }
}
