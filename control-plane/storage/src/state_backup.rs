//! Backups: one file with the state of a cluster, and with the keys that make it this cluster and no other.
//!
//! The file is `copepod-backup`, a version, a length, a checksum (CRC-32C), and that many bytes of JSON: the key files,
//! the id of the cluster, and the time. Then comes a snapshot, as servers send each other (`replica/src/snapshot.rs`):
//! pieces with a checksum each, and an end. So a file that was cut or changed anywhere is found out. The state is an
//! immutable view, so nobody has to stop for it, and it is written while it is sent.

mod absent_nodes;
mod credentials;
mod rehearsal;
mod unfinished_jobs;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use copepod_api::{
    ClusterGeneration, CollectMap, EncodedObject, Key, Object, Op, Precondition, Timestamp,
    backups::{RESTORES_NAMESPACE, host_data::AWAITED_PATHS_ANNOTATION},
    json::set_field,
    resource::{BACKUP_SCHEDULES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold},
};
use copepod_backup::{ClusterLineage, SavedVolume};
use copepod_base::{AtomicFile, Durability};
use copepod_membership::{
    MembershipError, admin_kubeconfig, key_directory::KeyDirectory, key_source::EncryptionKeySource,
    original_servers::OriginalServers, server_identity,
};
use copepod_replica::{Founder, RecoveredCluster, RecoveryError, Replica, SnapshotError, SnapshotSummary, crc32c};
use copepod_store::{TxnError, View};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backups::objects::ViewObjects;

const MAGIC: &[u8] = b"copepod-backup\n";
const VERSION: u8 = 1;

/// What precedes the JSON: magic, version, length, checksum.
const BEGINNING_BYTES: usize = MAGIC.len() + 1 + 8;

/// A certificate and a key take two kilobytes. A longer head is damage.
const HEAD_BYTES_MAX: usize = 1024 * 1024;

#[derive(Serialize, Deserialize)]
struct BackupHeader {
    cluster: String,
    taken: Timestamp,
    keys: BTreeMap<String, String>,
}

/// What a backup holds.
#[derive(Debug)]
pub struct BackupSummary {
    pub cluster: String,
    pub taken: Timestamp,
    pub revision: u64,
    pub n_objects: u64,
    pub n_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("corrupt or truncated at offset {offset}: {what}")]
    Damaged { offset: u64, what: String },
    #[error("written by a newer version of copepod")]
    Newer,
    #[error("its state cannot be isolated for a rehearsal")]
    NotIsolated,
    #[error("the backup's state could not be prepared for a restore: {0}; try another backup")]
    NotPrepared(#[from] TxnError),
    #[error("it is a backup of a rehearsal; add --rehearsal, or restore a backup of production")]
    OfRehearsal,
    #[error("the restore was declined")]
    Declined,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{path} is not empty; restore into an empty data directory", path = path.display())]
    NotEmpty { path: PathBuf },
    #[error("{0}")]
    Recovery(#[from] RecoveryError),
    #[error("{0}")]
    Server(#[from] MembershipError),
}

/// Writes the backup that precedes an upgrade. It blocks.
pub fn write_upgrade_backup(replica: &Replica, keys: &KeyDirectory, view: &View, path: &Path) -> io::Result<()> {
    let mut file = AtomicFile::create(path, 0o600)?;
    copepod_backup::write_backup_file(&mut file, keys.upgrade_backup_password().as_deref(), |out| {
        out.write_all(&backup_beginning(replica, keys)?)?;
        replica.save(view, &mut |piece| out.write_all(piece))
    })?;
    file.commit(Durability::PowerCuts)
}

/// What precedes the snapshot in a backup that is taken now.
pub fn backup_beginning(replica: &Replica, keys: &KeyDirectory) -> io::Result<Vec<u8>> {
    let keys = keys.shared().map_err(io::Error::other)?;
    let keys = keys.into_iter().map(|(name, text)| (name, String::from_utf8_lossy(&text).into_owned())).collect_map();
    Ok(beginning(&BackupHeader { cluster: replica.cluster_id(), taken: Timestamp::now(), keys })?)
}

fn beginning(head: &BackupHeader) -> serde_json::Result<Vec<u8>> {
    let head = serde_json::to_vec(head)?;
    let mut bytes = MAGIC.to_vec();
    bytes.push(VERSION);
    bytes.extend((head.len() as u32).to_le_bytes());
    bytes.extend(crc32c(&head).to_le_bytes());
    bytes.extend(head);
    Ok(bytes)
}

/// Reads a backup to its end and decodes all of it, without keeping it.
pub fn check_backup(source: &mut dyn Read) -> Result<BackupSummary, BackupError> {
    read_with(source, |snapshot| Ok((copepod_replica::verify_snapshot(snapshot)?, ()))).map(|(summary, ())| summary)
}

/// The state in a backup.
pub struct SavedState {
    pub summary: BackupSummary,
    pub objects: ViewObjects,
}

impl SavedState {
    /// Fails if `restore` would refuse this state. It runs the same preparation, and discards the result.
    pub fn check_restorable(&self, claims: &[SavedVolume], purpose: RestorePurpose) -> Result<(), BackupError> {
        prepare(self.objects.0.clone(), claims, purpose, Timestamp::now()).map(drop)
    }
}

/// Like `check_backup`, but keeps the objects in memory.
pub fn read_backup(source: &mut dyn Read) -> Result<SavedState, BackupError> {
    let (summary, view) = read_with(source, copepod_replica::read_snapshot_view)?;
    Ok(SavedState { summary, objects: ViewObjects(view) })
}

fn read_with<T>(
    source: &mut dyn Read,
    read_snapshot: impl FnOnce(&mut dyn Read) -> Result<(SnapshotSummary, T), SnapshotError>,
) -> Result<(BackupSummary, T), BackupError> {
    let (head, start) = read_head(source)?;
    let mut counted = CountingReader { source, n_bytes: start };
    let (contents, kept) = read_snapshot(&mut counted).map_err(|error| placed(error, start))?;
    if contents.cluster_id != head.cluster {
        return Err(BackupError::Damaged { offset: start, what: "the state belongs to another cluster".to_owned() });
    }
    let summary = BackupSummary {
        cluster: ClusterGeneration::of_state(&head.cluster, contents.revision).cluster_id,
        taken: head.taken,
        revision: contents.revision.0,
        n_objects: contents.n_objects,
        n_bytes: counted.n_bytes,
    };
    Ok((summary, kept))
}

/// Refuses a directory that a cluster cannot be restored into.
pub fn check_vacant(data_dir: &Path) -> Result<(), BackupError> {
    match fs::read_dir(data_dir).map(|mut entries| entries.next()) {
        Ok(Some(_)) => Err(BackupError::NotEmpty { path: data_dir.to_owned() }),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePurpose {
    /// The restored cluster replaces its original.
    Recovery,
    /// The restored cluster runs beside its original.
    Rehearsal,
}

/// What a restore has kept from running.
#[derive(Default)]
pub struct StoppedWork {
    /// The backup schedules that it has suspended.
    pub schedules: Vec<String>,
    /// The Jobs that it has marked as failed, as `NAMESPACE/NAME`.
    pub jobs: Vec<String>,
    /// The users and groups that are suspended.
    pub users: Vec<String>,
}

/// Turns an empty directory into that of the first server of the same cluster, as it was when the backup was taken.
/// `claims` are those whose data a backup has. `may_replace` is asked before a recovery writes anything.
pub fn restore(
    source: &mut dyn Read,
    data_dir: &Path,
    founder: Founder,
    claims: &[SavedVolume],
    sources: &[EncryptionKeySource],
    purpose: RestorePurpose,
    may_replace: &mut dyn FnMut(&OriginalServers) -> bool,
) -> Result<(RecoveredCluster, StoppedWork), BackupError> {
    check_vacant(data_dir)?;
    let (head, start) = read_head(source)?;
    let keys = KeyDirectory::unlock(data_dir.join("keys"), sources)?;
    let files = head.keys.into_iter().map(|(name, text)| (name, Bytes::from(text))).collect();

    // This runs when the backup is known to be intact, and before the state is written with the data key.
    let mut stopped = StoppedWork::default();
    let mut restored = View::default();
    let address = founder.address.clone();
    let amend = |mut view: View, members| {
        (view, stopped) = prepare(view, claims, purpose, Timestamp::now())?;
        if purpose == RestorePurpose::Recovery && !may_replace(&OriginalServers::new(members, &files)) {
            return Err(BackupError::Declined);
        }

        keys.keep_shared(&files)?;
        restored = view.clone();
        Ok(view)
    };
    let recovered = copepod_replica::restore(&data_dir.join("raft"), source, founder, &keys.data_keys, amend);
    let recovered = recovered.map_err(|error| match error {
        BackupError::Recovery(RecoveryError::Snapshot(error)) => placed(error, start),
        other => other,
    })?;

    server_identity::write_identity(data_dir, &recovered)?;
    admin_kubeconfig::write_after_restore(data_dir, &address, &keys, &restored)?;
    Ok((recovered, stopped))
}

/// Returns the state that a cluster starts with when `saved` is restored.
fn prepare(
    saved: View,
    claims: &[SavedVolume],
    purpose: RestorePurpose,
    now: Timestamp,
) -> Result<(View, StoppedWork), BackupError> {
    if saved.is_rehearsal() && purpose == RestorePurpose::Recovery {
        return Err(BackupError::OfRehearsal);
    }

    let mut schedules = Vec::new();
    let view = crate::restored_state::forget_operations(absent_nodes::mark(saved, now)?)?;
    let awaited_paths = awaited_paths(&view, claims)?;
    let view = hold_back(view, claims, &awaited_paths, &mut schedules)?;
    let (view, users) = credentials::withdraw(view, now)?;
    let (mut view, jobs) = unfinished_jobs::end(view, purpose, now)?;

    if purpose == RestorePurpose::Rehearsal {
        view = rehearsal::isolate(view, now)?;
        if !view.is_rehearsal() {
            return Err(BackupError::NotIsolated);
        }
    }
    Ok((view, StoppedWork { schedules, jobs, users }))
}

/// Returns the value of `AWAITED_PATHS_ANNOTATION`: the host paths of the state that may have files in the backup.
fn awaited_paths(view: &View, claims: &[SavedVolume]) -> io::Result<String> {
    // The list at the start of a backup file has neither dates nor totals.
    let with_files = claims.iter().filter(|it| it.failure.is_none() && (it.taken.is_none() || it.totals.n_entries > 0));
    let mut saved = Vec::from_iter(with_files.filter_map(SavedVolume::host_data));
    if !saved.is_empty() {
        let used = copepod_backup::host_data_of(&ViewObjects(view.clone()))?;
        saved.retain(|data| used.iter().any(|it| it.awaited_line() == data.awaited_line()));
    }
    let lines = BTreeSet::from_iter(saved.iter().map(|data| data.awaited_line()));
    Ok(Vec::from_iter(lines).join("\n"))
}

/// Keeps a restored cluster from acting before its volumes are back. Pods would start on empty directories; schedules
/// would save those. Also marks it as restored, so that it never prunes the backups of its original.
fn hold_back(
    view: View,
    claims: &[SavedVolume],
    awaited_paths: &str,
    suspended: &mut Vec<String>,
) -> Result<View, TxnError> {
    let put = |object: &Object, change: &dyn Fn(&mut Value)| {
        let mut value = object.value().clone();
        change(&mut value);
        Op::Put { key: object.key.clone(), body: EncodedObject::encode(&value), expect: Precondition::Present }
    };
    let namespace = view.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE));
    let mark = |namespace: &mut Value| {
        ClusterLineage::branch(namespace, Timestamp::now());
        if !awaited_paths.is_empty() {
            set_field(namespace, ["metadata", "annotations", AWAITED_PATHS_ANNOTATION], awaited_paths.into());
        }
    };
    let mut ops = Vec::from_iter(namespace.map(|it| put(it, &mark)));
    for claim in claims {
        let stored = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, claim.namespace.as_str(), claim.name.as_str()));
        let hold = |claim: &mut Value| ClaimEdit::new().restore(Some(RestoreHold::IfLost)).apply(claim);
        let is_free = |stored: &&Arc<Object>| ClaimMarks::of(*stored).restore.is_none();
        ops.extend(stored.filter(is_free).map(|stored| put(stored, &hold)));
    }
    for schedule in view.objects(&BACKUP_SCHEDULES, None).filter(|it| it.value()["spec"]["suspend"] != true) {
        suspended.push(schedule.key.name().to_owned());
        ops.push(put(schedule, &|schedule| set_field(schedule, ["spec", "suspend"], true.into())));
    }
    ops.extend(crate::restored_state::hold_volumes(&view, Timestamp::now()));
    ops.extend(crate::restored_state::end_upgrade(&view));
    crate::restored_state::amended(view, ops)
}

/// Reads what precedes the snapshot. Returns it, and where the snapshot begins.
fn read_head(source: &mut dyn Read) -> Result<(BackupHeader, u64), BackupError> {
    let damaged = |offset: usize, what: &str| BackupError::Damaged { offset: offset as u64, what: what.to_owned() };
    let ended = |offset: usize| {
        move |error: io::Error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged(offset, "unexpected end of file"),
            _ => error.into(),
        }
    };
    let mut beginning = [0; BEGINNING_BYTES];
    source.read_exact(&mut beginning).map_err(ended(0))?;
    let Some(&[version, l0, l1, l2, l3, c0, c1, c2, c3]) = beginning.strip_prefix(MAGIC) else {
        return Err(damaged(0, "not a Copepod backup"));
    };
    if version != VERSION {
        return Err(BackupError::Newer);
    }
    let (length, checksum) = (u32::from_le_bytes([l0, l1, l2, l3]) as usize, u32::from_le_bytes([c0, c1, c2, c3]));
    if length > HEAD_BYTES_MAX {
        return Err(damaged(MAGIC.len() + 1, "the header is too long"));
    }
    let mut head = vec![0; length];
    source.read_exact(&mut head).map_err(ended(BEGINNING_BYTES))?;
    let is_whole = crc32c(&head) == checksum;
    let head = serde_json::from_slice(&head).ok().filter(|_| is_whole);
    let head = head.ok_or_else(|| damaged(BEGINNING_BYTES, "header checksum mismatch"))?;
    Ok((head, (BEGINNING_BYTES + length) as u64))
}

/// Turns offsets in the snapshot into offsets in the file.
fn placed(error: SnapshotError, start: u64) -> BackupError {
    match error {
        SnapshotError::Damaged { offset, what } => {
            BackupError::Damaged { offset: start + offset, what: what.to_string() }
        }
        SnapshotError::Malformed(what) => BackupError::Damaged { offset: start, what: what.to_string() },
        SnapshotError::Io(error) => error.into(),
    }
}

struct CountingReader<'a> {
    source: &'a mut dyn Read,
    n_bytes: u64,
}

impl Read for CountingReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let n_read = self.source.read(into)?;
        self.n_bytes += n_read as u64;
        Ok(n_read)
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::resource::{JOBS, NODES, PODS};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_head_cut_or_changed_anywhere_is_refused() {
        let keys = BTreeMap::from([("authority.key".to_owned(), "secret".to_owned())]);
        let head = BackupHeader { cluster: "c".to_owned(), taken: Timestamp::UNIX_EPOCH, keys };
        let bytes = beginning(&head).unwrap();
        let (back, start) = read_head(&mut &bytes[..]).unwrap();
        assert_eq!((back.keys, start), (head.keys, bytes.len() as u64));
        for place in 0..bytes.len() {
            assert!(read_head(&mut &bytes[..place]).is_err(), "{place}");
            let mut rotten = bytes.clone();
            rotten[place] ^= 1;
            assert!(read_head(&mut &rotten[..]).is_err(), "{place}");
        }
    }

    /// A cluster of level 1 with a running migration, a running CronJob and a completed one.
    fn saved_state() -> View {
        let owner = |kind: &str, uid: &str| json!([{"kind": kind, "name": uid, "uid": uid, "controller": true}]);
        let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let objects = [
            (NAMESPACES, "", "kube-system", json!([]), json!({})),
            (NODES, "", "n1", json!([]), json!({})),
            (JOBS, "shop", "migration", json!([]), json!({})),
            (JOBS, "shop", "today", owner("CronJob", "invoices"), json!({})),
            (JOBS, "shop", "yesterday", owner("CronJob", "invoices"), complete),
            (PODS, "shop", "migration-1", owner("Job", "migration"), json!({})),
            (PODS, "shop", "today-1", owner("Job", "today"), json!({})),
        ];
        let ops = objects.map(|(resource, namespace, name, owners, status)| {
            let metadata = json!({"namespace": namespace, "name": name, "uid": name, "ownerReferences": owners});
            let body = EncodedObject::encode(&json!({"metadata": metadata, "spec": {}, "status": status}));
            Op::Put { key: Key::new(resource, namespace, name), body, expect: Precondition::Absent }
        });
        crate::restored_state::amended(View::default(), ops.into()).unwrap()
    }

    #[test]
    fn a_recovery_repeats_no_run_of_a_cron_job() {
        let (view, stopped) = prepare(saved_state(), &[], RestorePurpose::Recovery, Timestamp::UNIX_EPOCH).unwrap();

        assert_eq!(stopped.jobs, ["shop/today"]);
        assert_eq!(view.objects(&PODS, None).map(|pod| pod.key.name()).collect::<Vec<_>>(), ["migration-1"]);
        assert!(view.restored_at().is_some() && !view.is_rehearsal());
        assert_eq!((view.level(), view.count(&NODES)), (saved_state().level(), 1));
    }

    #[test]
    fn a_rehearsal_excludes_old_versions_and_never_becomes_production() {
        let now = Timestamp::UNIX_EPOCH;
        let (view, stopped) = prepare(saved_state(), &[], RestorePurpose::Rehearsal, now).unwrap();

        assert_eq!(stopped.jobs, ["shop/migration", "shop/today"]);
        assert_eq!((view.level(), view.count(&NODES), view.count(&PODS)), (copepod_api::ClusterLevel::OLDEST, 0, 0));
        assert!(matches!(prepare(view, &[], RestorePurpose::Recovery, now), Err(BackupError::OfRehearsal)));
        assert!(matches!(prepare(View::default(), &[], RestorePurpose::Rehearsal, now), Err(BackupError::NotIsolated)));
    }

    #[test]
    fn a_check_refuses_the_states_that_a_restore_refuses() {
        fn check(view: View, purpose: RestorePurpose) -> Result<(), BackupError> {
            let taken = Timestamp::UNIX_EPOCH;
            let summary = BackupSummary { cluster: "c".to_owned(), taken, revision: 0, n_objects: 0, n_bytes: 0 };
            SavedState { summary, objects: ViewObjects(view) }.check_restorable(&[], purpose)
        }
        let rehearsal = rehearsal::isolate(saved_state(), Timestamp::UNIX_EPOCH).unwrap();

        check(saved_state(), RestorePurpose::Recovery).unwrap();
        check(rehearsal.clone(), RestorePurpose::Rehearsal).unwrap();
        assert!(matches!(check(rehearsal, RestorePurpose::Recovery), Err(BackupError::OfRehearsal)));
        assert!(matches!(check(View::default(), RestorePurpose::Rehearsal), Err(BackupError::NotIsolated)));
    }

    #[test]
    fn a_directory_with_something_in_it_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("server.json"), "{}").unwrap();
        let founder = Founder { name: "s1".to_owned(), address: "s1:1".to_owned() };
        let refused =
            restore(&mut &b""[..], directory.path(), founder, &[], &[], RestorePurpose::Recovery, &mut |_| true);
        assert!(matches!(refused, Err(BackupError::NotEmpty { .. })));
    }
}
