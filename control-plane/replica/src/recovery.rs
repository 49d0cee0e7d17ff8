//! Starts a cluster from what another one left: a snapshot of it, or the disk of its last server.
//!
//! A cluster that has lost its majority can decide nothing, not even who its members are. What is left of it becomes
//! the first state of a cluster of one, as if that server had founded it. Two things must not follow from that. Old
//! servers that come back must not count as members: so the founder gets an id that none of them knows, and messages to
//! other ids are dropped. And a client that saw a lost transaction must not find an older state under the same
//! revision: so revisions jump.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use copepod_api::Revision;
use copepod_encryption::DataKeys;
use raft::prelude::{Entry, EntryType};

use crate::{
    OpenError, RaftMember, SnapshotError,
    committed_entry::{apply_txn, read_change},
    disk::ReplicaDirectory,
    encrypted_files::snapshots_of,
    log::{DiskLog, LogError},
    membership::RaftMembership,
    raft_node::{newest_snapshot, write_snapshot},
    replica,
    snapshot::SnapshotState,
};

/// How far revisions jump: beyond every one that the old cluster may have assigned since. At fifty thousand writes a
/// second this is enough for half a year. The integers that JSON holds exactly have room for nine thousand such jumps.
const REVISION_JUMP: u64 = 1_000_000_000_000;

/// How far ids jump: beyond that of every server that may have joined since.
const ID_JUMP: u64 = 1000;

/// The size of the entries that are read back at once.
const ENTRIES_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The only member of the new cluster.
pub struct Founder {
    pub name: String,
    /// `host:port`.
    pub address: String,
}

/// What the new cluster begins with.
#[derive(Debug)]
pub struct RecoveredCluster {
    /// The founder's Raft id.
    pub id: u64,
    pub cluster_id: String,
    pub n_objects: u64,
    /// The revision of the newest transaction that was found, and the one at which the new cluster goes on.
    pub found: Revision,
    pub revision: Revision,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{0}")]
    Snapshot(#[from] SnapshotError),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error("{path} contains no cluster state", path = path.display())]
    Nothing { path: PathBuf },
    #[error("{path}: {error}", path = path.display())]
    Io { path: PathBuf, error: std::io::Error },
    #[error("{path} is left from an earlier recovery; remove it once you no longer need it", path = path.display())]
    Before { path: PathBuf },
}

/// Creates a Raft directory from a snapshot. Nothing is written before the whole snapshot is read and found intact.
/// `amend` makes the state that the cluster begins with of the one that was found.
pub fn restore(
    directory: &Path,
    source: &mut dyn Read,
    founder: Founder,
    keys: &DataKeys,
    amend: impl FnOnce(copepod_store::View) -> copepod_store::View,
) -> Result<RecoveredCluster, RecoveryError> {
    let state = SnapshotState::read(source)?;
    let found = state.view.revision();
    let recovered = create_cluster(directory, SnapshotState { view: amend(state.view), ..state }, founder, keys)?;
    Ok(RecoveredCluster { found, ..recovered })
}

/// Turns the Raft directory of a server whose cluster lost its majority into that of a cluster of one. Every entry in
/// its log counts, committed or not. So all acknowledged writes are kept, except those that only lost servers had. The
/// old directory is kept beside the new one.
pub fn recover(directory: &Path, founder: Founder, keys: &DataKeys) -> Result<RecoveredCluster, RecoveryError> {
    let (before, beside) = (directory.with_extension("before-recovery"), directory.with_extension("recovered"));
    if before.exists() {
        return Err(RecoveryError::Before { path: before });
    }
    if !directory.exists() {
        return Err(RecoveryError::Nothing { path: directory.to_owned() });
    }
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |error| RecoveryError::Io { path, error }
    };
    let lock = replica::lock(directory)?;
    let state = last_state(directory, keys)?;
    if beside.exists() {
        fs::remove_dir_all(&beside).map_err(failed(&beside))?;
    }
    let recovered = create_cluster(&beside, state, founder, keys)?;
    fs::rename(directory, &before).map_err(failed(directory))?;
    fs::rename(&beside, directory).map_err(failed(directory))?;
    copepod_base::sync_parent(directory).map_err(failed(directory))?;
    drop(lock);
    Ok(recovered)
}

fn create_cluster(
    directory: &Path,
    state: SnapshotState,
    founder: Founder,
    keys: &DataKeys,
) -> Result<RecoveredCluster, RecoveryError> {
    let failed = |error| RecoveryError::Io { path: directory.to_owned(), error };
    let disk = ReplicaDirectory::open(directory).map_err(failed)?.with_keys(keys);
    let id = state.membership.last_id + ID_JUMP;
    let member = RaftMember { id, name: founder.name, address: founder.address, learner: false };
    let found = state.view.revision();
    let revision = Revision(found.0 + REVISION_JUMP);
    let state = SnapshotState {
        view: state.view.skip_to(revision),
        index: 1,
        term: 1,
        voters: vec![id],
        learners: Vec::new(),
        membership: RaftMembership::of_founder(member),
        cluster_id: state.cluster_id,
    };
    write_snapshot(&state, &*snapshots_of(&disk), &AtomicBool::new(false)).map_err(failed)?;
    let n_objects = state.view.resources().map(|resource| state.view.count(resource) as u64).sum();
    Ok(RecoveredCluster { id, cluster_id: state.cluster_id, n_objects, found, revision })
}

/// The newest snapshot, and the whole log after it.
fn last_state(directory: &Path, keys: &DataKeys) -> Result<SnapshotState, RecoveryError> {
    let failed = |error| RecoveryError::Io { path: directory.to_owned(), error };
    let disk = ReplicaDirectory::open(directory).map_err(failed)?.with_keys(keys);
    let Some((mut state, _)) = newest_snapshot(&disk)? else {
        return Err(RecoveryError::Nothing { path: directory.to_owned() });
    };
    let log = DiskLog::open(disk, (state.index, state.term))?;
    let mut next = log.first_index();
    while next <= log.last_index() {
        let entries = log.entries(next, log.last_index() + 1, ENTRIES_BYTES_MAX)?;
        for entry in entries {
            next = entry.index + 1;
            apply(&mut state, entry)?;
        }
    }
    Ok(state)
}

fn apply(state: &mut SnapshotState, entry: Entry) -> Result<(), LogError> {
    match entry.get_entry_type() {
        // A new leader's first entry.
        EntryType::EntryNormal if entry.data.is_empty() => {}
        EntryType::EntryNormal => {
            // A transaction that is refused has changed nothing on any server.
            if let Ok((view, ..)) = apply_txn(&state.view, entry)? {
                state.view = view;
            }
        }
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            let ids = read_change(&entry)?.changes.into_iter().map(|single| single.node_id);
            state.membership.last_id = ids.fold(state.membership.last_id, u64::max);
        }
    }
    Ok(())
}

impl From<LogError> for RecoveryError {
    fn from(error: LogError) -> RecoveryError {
        RecoveryError::Open(error.into())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn, resource::CONFIG_MAPS};
    use serde_json::json;

    use super::*;
    use crate::{RaftEffects, Replica, ReplicaConfig, SnapshotDelivery, SnapshotWork, Transport};

    struct Nobody;

    impl Transport for Nobody {
        fn send(&self, _: &RaftMember, _: Vec<Bytes>) {}

        fn send_snapshot(
            &self,
            _: &RaftMember,
            _: Bytes,
            _: Box<dyn Read + Send>,
            done: Box<dyn FnOnce(SnapshotDelivery) + Send>,
        ) {
            done(SnapshotDelivery::Lost);
        }
    }

    fn founder() -> Founder {
        Founder { name: "s1".to_owned(), address: "s1:1".to_owned() }
    }

    fn config(directory: &Path, id: u64) -> ReplicaConfig {
        ReplicaConfig {
            id,
            data_dir: directory.to_owned(),
            name: "s1".to_owned(),
            address: "s1:1".to_owned(),
            bootstrap: true,
            contacts: Vec::new(),
        }
    }

    async fn open(directory: &Path, id: u64) -> Replica {
        let replica = Replica::open(config(directory, id), Arc::new(Nobody)).unwrap();
        replica.role().wait_for(|role| role.leading).await.unwrap();
        replica
    }

    async fn write(replica: &Replica, name: &str) {
        let body = EncodedObject::encode(&json!({"metadata": {"name": name, "uid": name}}));
        let txn = Txn { ops: vec![Op::Put { key: key(name), body, expect: Precondition::Absent }] };
        let view = replica.view();
        let next = view.apply(&txn, Timestamp::UNIX_EPOCH).unwrap();
        let term = replica.role().borrow().term;
        replica.propose(term, txn, Timestamp::UNIX_EPOCH, &view, next).await.unwrap().unwrap();
    }

    fn key(name: &str) -> Key {
        Key::new(CONFIG_MAPS, "d", name)
    }

    #[tokio::test]
    async fn what_a_log_holds_goes_on_under_another_id_and_a_later_revision() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("raft");
        let replica = open(&path, 1).await;
        write(&replica, "a").await;
        write(&replica, "b").await;
        assert!(matches!(
            recover(&path, founder(), &DataKeys::default()),
            Err(RecoveryError::Open(OpenError::Locked { .. }))
        ));
        replica.shutdown().await;
        let recovered = recover(&path, founder(), &DataKeys::default()).unwrap();
        assert_eq!((recovered.id, recovered.n_objects, recovered.found), (1001, 2, Revision(2)));
        assert!(matches!(recover(&path, founder(), &DataKeys::default()), Err(RecoveryError::Before { .. })));

        let replica = open(&path, recovered.id).await;
        assert_eq!(replica.view().revision(), recovered.revision);
        assert!(replica.view().object(&key("a")).is_some_and(|object| object.revision == Revision(1)));
        write(&replica, "c").await;
        assert_eq!(replica.view().revision(), Revision(recovered.revision.0 + 1));
        assert_eq!(replica.members().iter().map(|member| member.id).collect::<Vec<_>>(), [1001]);
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn files_follow_the_current_key_and_a_foreign_key_changes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let (path, keys) = (root.path().join("raft"), DataKeys::default());
        let start = |keys: &DataKeys, id| Replica::open_observed(config(&path, id), Arc::new(Nobody), None, keys);
        let files = || -> Vec<Vec<u8>> {
            let names = crate::ReplicaDisk::list(&ReplicaDirectory::open(&path).unwrap()).unwrap();
            names.iter().filter_map(|name| fs::read(path.join(name)).ok()).collect()
        };
        let has_marker = || files().iter().any(|file| file.windows(6).any(|part| part == b"marker"));
        let replica = start(&keys, 1).unwrap();
        replica.role().wait_for(|role| role.leading).await.unwrap();
        write(&replica, "marker0").await;
        assert!(has_marker());
        for round in 1..3 {
            keys.add(&[round]);
            write(&replica, &format!("marker{round}")).await;
            let in_use = || crate::keys_in_use(&ReplicaDirectory::open(&path).unwrap()).unwrap();
            while Vec::from_iter(in_use()) != [keys.current_id()] {
                tokio::time::sleep(crate::TICK).await;
            }
            keys.remove(&Vec::from_iter(keys.former().into_iter().map(|(id, _)| id)));
            assert!(!has_marker());
        }
        write(&replica, "marker3").await;
        replica.shutdown().await;

        let (before, foreign) = (files(), DataKeys::default());
        foreign.add(b"other");
        assert!(matches!(start(&foreign, 1), Err(OpenError::Log(LogError::Key { .. }))));
        assert!(recover(&path, founder(), &DataKeys::default()).is_err());
        assert!(files() == before);
        assert_eq!(recover(&path, founder(), &keys).unwrap().n_objects, 4);
        assert!(!has_marker());
    }

    struct NoEffects;

    impl RaftEffects for NoEffects {
        fn send(&mut self, _: &RaftMember, _: Vec<Bytes>) {}
        fn send_snapshot(&mut self, _: &RaftMember, _: Bytes, _: Box<dyn Read + Send>) {}
        fn write_snapshot(&mut self, _: SnapshotWork) {}
        fn drop_in_background(&mut self, _: Box<dyn std::any::Any + Send>) {}
    }

    #[tokio::test]
    async fn an_unreadable_entry_stops_the_server_and_recovery() {
        let put = |body| Txn { ops: vec![Op::Put { key: key("b"), body, expect: Precondition::Any }] };
        let no_object = put(EncodedObject::new(Bytes::from_static(b"not JSON"), 0));
        for (kind, data) in [
            (EntryType::EntryNormal, vec![200, 1, 2]),
            (EntryType::EntryNormal, crate::codec::write_txn(&no_object, Timestamp::UNIX_EPOCH)),
            (EntryType::EntryConfChangeV2, vec![0xff; 3]),
        ] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("raft");
            let replica = open(&path, 1).await;
            write(&replica, "a").await;
            replica.shutdown().await;
            let disk = || ReplicaDirectory::open(&path).unwrap();
            let (state, _) = newest_snapshot(&disk()).unwrap().unwrap();
            let mut log = DiskLog::open(disk(), (state.index, state.term)).unwrap();
            let (index, term) = (log.last_index() + 1, log.hard_state.term);
            let entry = Entry { entry_type: kind as i32, index, term, data, ..Entry::default() };
            log.append(&mut vec![entry], None, true).unwrap();
            drop(log);

            let refused = recover(&path, founder(), &DataKeys::default()).unwrap_err().to_string();
            assert!(refused.contains(&format!("cannot read entry {index} of the Raft log")), "{refused}");
            let (mut node, _queue, replica) =
                Replica::without_thread(config(&path, 1), disk(), Box::new(NoEffects), Box::new(|| 1)).unwrap();
            let stopped = node.process_ready();
            assert!(matches!(stopped, Err(LogError::Unreadable { index: at, .. }) if at == index), "{stopped:?}");
            assert!(!replica.role().borrow().leading);
        }
    }

    #[tokio::test]
    async fn what_was_saved_is_restored_whole_or_not_at_all() {
        let root = tempfile::tempdir().unwrap();
        let replica = open(&root.path().join("raft"), 1).await;
        write(&replica, "a").await;
        let mut saved = Vec::new();
        let view = replica.view();
        let copied = |piece: &[u8]| {
            saved.extend_from_slice(piece);
            Ok(())
        };
        replica.save(&view, &mut { copied }).unwrap();
        let other = root.path().join("other");
        let cut = restore(&other, &mut &saved[..saved.len() - 1], founder(), &DataKeys::default(), |view| view);
        assert!(matches!(cut, Err(RecoveryError::Snapshot(SnapshotError::Damaged { .. }))));
        assert!(!other.exists());
        let recovered = restore(&other, &mut &saved[..], founder(), &DataKeys::default(), |view| view).unwrap();
        assert_eq!(recovered.cluster_id, replica.cluster_id());
        let restored = open(&other, recovered.id).await;
        assert!(restored.view().object(&key("a")).is_some());
        restored.shutdown().await;
        replica.shutdown().await;
    }
}
