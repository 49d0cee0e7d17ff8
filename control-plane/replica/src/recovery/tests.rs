//! Tests of recovery and restore on real directories.

use std::sync::Arc;

use bytes::Bytes;
use copepod_api::{EncodedObject, GenerationRelation, Key, Op, Precondition, Timestamp, Txn, resource::CONFIG_MAPS};
use raft::prelude::{Entry, EntryType};
use serde_json::json;

use super::*;
use crate::{
    RaftEffects, Replica, ReplicaConfig, ReplicaStart, SnapshotDelivery, SnapshotWork, Transport, log::LogError,
    raft_node::required_snapshot,
};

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
        start: ReplicaStart::Found,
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
        recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse),
        Err(RecoveryError::Open(OpenError::Locked { .. }))
    ));
    replica.shutdown().await;
    let recovered = recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap();
    assert_eq!((recovered.id, recovered.n_objects, recovered.found), (1001, 2, Revision(2)));

    let replica = open(&path, recovered.id).await;
    assert_eq!(replica.view().revision(), recovered.revision);
    assert!(replica.view().object(&key("a")).is_some_and(|object| object.revision == Revision(1)));
    write(&replica, "c").await;
    assert_eq!(replica.view().revision(), Revision(recovered.revision.0 + 1));
    assert_eq!(replica.members().iter().map(|member| member.id).collect::<Vec<_>>(), [1001]);
    replica.shutdown().await;

    for _ in 0..2 {
        assert_eq!(recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap().n_objects, 3);
    }
    let n_objects = |name: &str| {
        let (view, _) = inspect(&root.path().join(name), &DataKeys::default()).unwrap();
        view.count(&CONFIG_MAPS)
    };
    assert_eq!(["raft.before-recovery.1", "raft.before-recovery.2", "raft.before-recovery"].map(n_objects), [2, 3, 3]);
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
    assert!(recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).is_err());
    assert!(files() == before);
    assert_eq!(recover(&path, founder(), &keys, DamagePolicy::Refuse).unwrap().n_objects, 4);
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
        let (state, _) = required_snapshot(&disk()).unwrap();
        let mut log = DiskLog::open(disk(), (state.index, state.term)).unwrap();
        let (index, term) = (log.last_index() + 1, log.hard_state.term);
        let entry = Entry { entry_type: kind as i32, index, term, data, ..Entry::default() };
        log.append(&mut vec![entry], None, true).unwrap();
        drop(log);

        let refused = recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap_err().to_string();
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
    let cut = restore(&other, &mut &saved[..saved.len() - 1], founder(), &DataKeys::default(), |view, _| {
        Ok::<_, RecoveryError>(view)
    });
    assert!(matches!(cut, Err(RecoveryError::Snapshot(SnapshotError::Damaged { .. }))));
    assert!(!other.exists());
    let recovered =
        restore(&other, &mut &saved[..], founder(), &DataKeys::default(), |view, _| Ok::<_, RecoveryError>(view))
            .unwrap();
    assert_eq!(recovered.generation.relation_to(&replica.generation().unwrap()), GenerationRelation::Later);
    let restored = open(&other, recovered.id).await;
    assert!(restored.view().object(&key("a")).is_some());
    restored.shutdown().await;
    replica.shutdown().await;
}

/// The directory of a stopped server that has written these objects, each in a frame of its own. Returns its log file too.
async fn written(root: &Path, names: &[&str]) -> (PathBuf, PathBuf) {
    let path = root.join("raft");
    let replica = open(&path, 1).await;
    for name in names {
        write(&replica, name).await;
    }
    replica.shutdown().await;
    let log = path.join("00000000000000000001.log");
    (path, log)
}

fn flip(file: &Path, place: impl FnOnce(&[u8]) -> usize) {
    let mut content = fs::read(file).unwrap();
    let place = place(&content);
    content[place] ^= 1;
    fs::write(file, content).unwrap();
}

fn place_of(name: &'static str) -> impl FnOnce(&[u8]) -> usize {
    move |content| content.windows(name.len()).position(|part| part == name.as_bytes()).unwrap()
}

fn names(view: &View) -> Vec<&str> {
    view.objects(&CONFIG_MAPS, None).map(|object| object.key.name()).collect()
}

#[tokio::test]
async fn a_damaged_log_is_recovered_up_to_its_last_good_record_and_only_on_request() {
    let root = tempfile::tempdir().unwrap();
    let (path, log) = written(root.path(), &["first", "second", "third"]).await;
    flip(&log, place_of("second"));
    let damaged = fs::read(&log).unwrap();

    let refused = recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse);
    let Err(RecoveryError::WouldLose(loss)) = refused else { panic!("{refused:?}") };
    assert_eq!((loss.kept.0, loss.n_transactions, loss.objects), (Revision(1), 1, [key("third")].into()));
    assert_eq!(fs::read(&log).unwrap(), damaged);

    let recovered = recover(&path, founder(), &DataKeys::default(), DamagePolicy::AcceptLoss).unwrap();
    let replica = open(&path, recovered.id).await;
    assert_eq!(names(&replica.view()), ["first"]);
    replica.shutdown().await;
}

#[tokio::test]
async fn every_loss_is_found_and_nothing_else_counts_as_one() {
    type Damage = fn(&Path);
    let cases: [(&str, Damage, &[&str], bool); 6] = [
        ("the last frame", |log| flip(log, |content| content.len() - 1), &["first"], true),
        ("the header", |log| flip(log, |_| 0), &[], true),
        ("no log", |log| fs::remove_file(log).unwrap(), &[], true),
        (
            "no log and no position",
            |log| [log, &log.with_file_name("synced")].iter().for_each(|it| fs::remove_file(it).unwrap()),
            &[],
            true,
        ),
        ("a frame without entries", |log| flip(log, |_| 20), &["first", "second"], false),
        (
            "a torn write",
            |log| fs::write(log, [fs::read(log).unwrap(), vec![7; 30]].concat()).unwrap(),
            &["first", "second"],
            false,
        ),
    ];
    for (what, damage, kept, is_loss) in cases {
        let root = tempfile::tempdir().unwrap();
        let (path, log) = written(root.path(), &["first", "second"]).await;
        damage(&log);
        let (view, loss) = inspect(&path, &DataKeys::default()).unwrap();
        assert_eq!((&names(&view)[..], loss.is_some()), (kept, is_loss), "{what}");
    }
}

#[tokio::test]
async fn a_server_that_has_had_a_log_never_begins_without_it() {
    for (lost, named) in [
        (&["snapshot"][..], "snapshot"),
        (&["log", "synced"], "Raft log"),
        (&["log", "synced", "snapshot"], "Raft log and no snapshot"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let (path, _) = written(root.path(), &["first"]).await;
        for file in fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()) {
            if lost.iter().any(|end| file.to_string_lossy().ends_with(end)) {
                fs::remove_file(file).unwrap();
            }
        }
        let opened = Replica::open(ReplicaConfig { start: ReplicaStart::Resume, ..config(&path, 1) }, Arc::new(Nobody));
        assert!(matches!(opened, Err(OpenError::Missing { what, .. }) if what == named), "{lost:?}");
    }
}

#[tokio::test]
async fn a_superseded_server_starts_again_only_as_a_still_later_generation() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("raft");
    let replica = open(&path, 1).await;
    let by = ClusterGeneration { number: u64::MAX / 2, ..replica.generation().unwrap() };
    replica.halt(RaftHalt::Superseded { by: by.clone(), witness: "node n1".to_owned() });
    replica.shutdown().await;
    assert!(matches!(
        Replica::open(config(&path, 1), Arc::new(Nobody)),
        Err(OpenError::Halted(RaftHalt::Superseded { .. }))
    ));

    let recovered = recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap();
    let replica = open(&path, recovered.id).await;
    assert_eq!(replica.generation().unwrap().relation_to(&by), GenerationRelation::Later);
    replica.shutdown().await;
}

#[tokio::test]
async fn a_recovery_that_was_interrupted_can_be_repeated() {
    let root = tempfile::tempdir().unwrap();
    let (path, _) = written(root.path(), &["first"]).await;
    recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap();
    fs::rename(&path, path.with_extension("recovered")).unwrap();
    assert!(
        Replica::open(ReplicaConfig { start: ReplicaStart::Resume, ..config(&path, 1) }, Arc::new(Nobody)).is_err()
    );
    assert_eq!(recover(&path, founder(), &DataKeys::default(), DamagePolicy::Refuse).unwrap().n_objects, 1);
}

#[test]
fn two_restores_of_one_backup_share_no_revision() {
    let at = |seconds: i64| first_revision(Revision(7), Timestamp::from_second(seconds).unwrap()).0;
    assert!(at(1_800_000_060) - at(1_800_000_000) > 60 * 50_000, "beyond what the first can write in that minute");
    assert_eq!(at(0), ClusterGeneration::REVISION_JUMP + 7);
    assert!(at(Timestamp::MAX.as_second()) < 1 << 52);
}
