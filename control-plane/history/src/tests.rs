//! Journals on a disk: what they keep, across restarts, crashes and floods.

use std::{fs, path::PathBuf, time::Duration};

use copepod_api::{
    EncodedObject, Key, Op, Precondition, Resource, Revision, Timestamp, Txn,
    persistent_volumes::LOCAL_PROVISIONER,
    request::txn::{TxnAuthor, TxnOrigin},
    resource::{
        CONFIG_MAPS, EVENTS, NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PODS, SECRETS, STATEFUL_SETS, STORAGE_CLASSES,
    },
};
use copepod_store::View;
use serde_json::{Value, json};

use super::*;

const LIMITS: HistoryLimits = HistoryLimits { keep: Duration::from_hours(24), bytes: 1 << 20 };

/// A history, and the log that a replica would apply again. Each transaction takes a second.
struct Recorded {
    directory: tempfile::TempDir,
    history: ChangeHistory,
    view: View,
    /// The time of transaction zero.
    start: u64,
    log: Vec<(View, Txn)>,
}

fn second(n: u64) -> Timestamp {
    Timestamp::from_second(n as i64).unwrap()
}

impl Recorded {
    fn new() -> Recorded {
        let directory = tempfile::tempdir().unwrap();
        let history = ChangeHistory::open(directory.path(), LIMITS).unwrap();
        Recorded { directory, history, view: View::default(), start: 0, log: Vec::new() }
    }

    fn put(&mut self, author: TxnAuthor, resource: Resource, name: &str, data: &str) {
        self.put_object(author, resource, name, &json!({"metadata": {"name": name}, "data": data}));
    }

    fn put_object(&mut self, author: TxnAuthor, resource: Resource, name: &str, object: &Value) {
        self.put_all(author, &[Key::new(resource, "d", name)], object);
    }

    fn put_all(&mut self, author: TxnAuthor, keys: &[Key], object: &Value) {
        let put =
            |key: &Key| Op::Put { key: key.clone(), body: EncodedObject::encode(object), expect: Precondition::Any };
        self.commit(author, keys.iter().map(put).collect());
    }

    fn delete(&mut self, author: TxnAuthor, key: &Key) {
        self.commit(author, vec![Op::Delete { key: key.clone(), expect: Precondition::Any }]);
    }

    fn commit(&mut self, author: TxnAuthor, ops: Vec<Op>) {
        let mut txn = Txn { ops };
        txn.add_origin(TxnOrigin { author, user: "ada".into(), by: "test".into() });
        self.log.push((self.view.clone(), txn.clone()));
        self.apply(&txn);
        self.history.flush();
    }

    fn apply(&mut self, txn: &Txn) {
        let (view, events) = self.view.apply(txn, second(self.start + self.view.revision().0 + 1)).unwrap();
        self.history.record(&self.view, &view, txn.origin(), &events);
        self.view = view;
    }

    /// Starts again from a snapshot of so many transactions.
    fn restart(&mut self, snapshot: usize) {
        self.history = ChangeHistory::open(self.directory.path(), LIMITS).unwrap();
        for (view, txn) in self.log.clone().into_iter().skip(snapshot) {
            self.view = view;
            self.apply(&txn);
        }
    }

    fn past(&self) -> PastReader {
        self.history.past(self.view.clone())
    }

    /// The changes of ConfigMaps, newest first.
    fn told(&self) -> Vec<String> {
        let data = |state: &ObjectState| {
            state.read().unwrap().map_or("-".to_owned(), |it| it["data"].as_str().unwrap().to_owned())
        };
        let past = self.past();
        let changes = past.transactions(|key| key.resource == CONFIG_MAPS).flat_map(|txn| txn.unwrap().changes);
        changes
            .map(|change| format!("{} {}>{}", change.key.name(), data(&change.before), data(&change.after)))
            .collect()
    }

    fn files(&self) -> Vec<PathBuf> {
        let of = |ring| fs::read_dir(self.directory.path().join(ring)).unwrap().map(|entry| entry.unwrap().path());
        of("main").chain(of("churn")).chain(of("status")).collect()
    }
}

fn three_changes() -> Recorded {
    let mut recorded = Recorded::new();
    for (name, data) in [("a", "1"), ("a", "2"), ("a", "3")] {
        recorded.put(TxnAuthor::Client, CONFIG_MAPS, name, data);
    }
    recorded
}

const THREE: [&str; 3] = ["a 2>3", "a 1>2", "a ->1"];

#[test]
fn what_a_crash_has_cut_off_comes_again_from_the_log() {
    for end in ["index", "objects"] {
        for n_lost in [0, 1, 40, 200, 10_000] {
            let mut recorded = three_changes();
            for file in recorded.files().iter().filter(|file| file.extension().unwrap() == end) {
                let text = fs::read(file).unwrap();
                fs::write(file, &text[..text.len().saturating_sub(n_lost)]).unwrap();
            }
            recorded.restart(0);
            assert_eq!(recorded.told(), THREE, "{n_lost} bytes of the {end}");
        }
    }
}

#[test]
fn a_full_disk_loses_neither_earlier_nor_new_changes() {
    let mut recorded = three_changes();
    let objects = recorded.directory.path().join("churn/0000000000000000.objects");
    fs::remove_file(&objects).unwrap();
    std::os::unix::fs::symlink("/dev/full", &objects).unwrap();
    recorded.restart(0);

    for data in ["old", "new"] {
        recorded.put(TxnAuthor::System, PODS, "p", data);
    }
    let former_pod = |recorded: &Recorded| {
        let newest = recorded.past().transactions(|key| key.resource == PODS).next().unwrap().unwrap();
        newest.changes[0].before.read().unwrap().unwrap()["data"].clone()
    };
    assert_eq!(recorded.history.sync().unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    assert_eq!(recorded.told(), THREE);
    assert_eq!(former_pod(&recorded), "old");

    // What was only in memory comes from the log again.
    fs::remove_file(&objects).unwrap();
    recorded.restart(0);
    recorded.history.sync().unwrap();
    assert_eq!(recorded.told(), THREE);
    assert_eq!(former_pod(&recorded), "old");
}

#[test]
fn a_history_follows_the_data_key_and_a_foreign_key_changes_nothing() {
    let (mut recorded, keys) = (three_changes(), copepod_encryption::DataKeys::default());
    let contents = |recorded: &Recorded| Vec::from_iter(recorded.files().iter().map(|file| fs::read(file).unwrap()));
    let is_plain = |recorded: &Recorded| contents(recorded).concat().windows(8).any(|part| part == b"metadata");
    assert!(is_plain(&recorded));
    // It is opened again without the log.
    recorded.history.sync().unwrap();
    for secret in [b"first", b"other"] {
        keys.add(secret);
        recorded.history = ChangeHistory::open_with_keys(recorded.directory.path(), LIMITS, &keys).unwrap();
        assert_eq!(recorded.told(), THREE);
        assert!(recorded.history.keys_in_use().iter().all(|id| *id == keys.current_id()));
        assert!(!is_plain(&recorded) && keys.former().iter().all(|(_, is_held)| !is_held));
    }
    let before = contents(&recorded);
    assert!(ChangeHistory::open(recorded.directory.path(), LIMITS).is_err());
    assert_eq!(contents(&recorded), before);
}

#[test]
fn a_history_outlives_the_log_and_never_has_a_hole() {
    let mut recorded = three_changes();
    recorded.put(TxnAuthor::Reporter, CONFIG_MAPS, "a", "3");
    recorded.history.sync().unwrap();
    recorded.restart(4);
    assert_eq!(recorded.told(), THREE);

    // As if the leader had sent a snapshot.
    recorded.view = recorded.view.skip_to(Revision(9));
    recorded.put(TxnAuthor::Client, CONFIG_MAPS, "a", "4");
    assert_eq!(recorded.told(), ["a 3>4"]);
    let refusal = recorded.past().changed_since(PastPoint::After(Revision(2)), None, |_| true).err().unwrap();
    assert_eq!(refusal.message(), "the history goes back to 1970-01-01T00:00:04Z (transaction 9) only");
}

#[test]
fn pods_events_and_status_displace_nothing() {
    let mut recorded = three_changes();
    for round in 0..200 {
        let data = format!("{round}{}", "x".repeat(10_000));
        recorded.put(TxnAuthor::System, PODS, "p", &data);
        recorded.put(TxnAuthor::Client, EVENTS, "e", &data);
        recorded.put(TxnAuthor::Reporter, NODES, "n", &data);
    }
    assert_eq!(recorded.told(), THREE);
    let (past, early) = (recorded.past(), PastPoint::At(second(2)));
    assert_eq!(past.changed_since(early, Some(&PODS), |_| true).err().unwrap().code(), 410);
    let then = past.changed_since(early, Some(&CONFIG_MAPS), |key| key.resource == CONFIG_MAPS).unwrap();
    assert_eq!(
        then.values().map(|change| change.before.read().unwrap().unwrap()["data"].clone()).collect::<Vec<_>>(),
        ["2"]
    );
}

#[test]
fn the_oldest_goes_by_bytes_and_by_time() {
    let mut recorded = three_changes();
    for round in 0..300 {
        recorded.put(TxnAuthor::Client, CONFIG_MAPS, "b", &format!("{round}{}", "x".repeat(10_000)));
    }
    let n_bytes: u64 = recorded.files().iter().map(|file| file.metadata().unwrap().len()).sum();
    let told = recorded.told();
    assert!(n_bytes <= LIMITS.bytes && (40..100).contains(&told.len()), "{n_bytes} bytes, {} changes", told.len());
    recorded.history.expire(second(23 * 3600));
    assert!(recorded.told().len() >= 40);
    recorded.history.expire(second(25 * 3600));
    assert!(recorded.told().is_empty());
}

/// Writes three times what the history holds, in the namespace `loud`.
fn flood(recorded: &mut Recorded) {
    for round in 0..100 {
        let object = json!({"metadata": {"name": "big"}, "data": format!("{round}{}", "x".repeat(30_000))});
        recorded.put_all(TxnAuthor::Client, &[Key::new(PODS, "loud", "big")], &object);
    }
}

#[test]
fn a_namespace_displaces_only_its_own_changes() {
    let mut recorded = three_changes();
    let both = [Key::new(PODS, "d", "p"), Key::new(PODS, "loud", "p")];
    recorded.put_all(TxnAuthor::Client, &both, &json!({"metadata": {"name": "p"}}));
    let of_both = recorded.view.revision();
    flood(&mut recorded);
    recorded.history.sync().unwrap();
    recorded.restart(recorded.log.len());
    assert_eq!(recorded.told(), THREE);
    let n_bytes: u64 = recorded.files().iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(n_bytes <= LIMITS.bytes && recorded.files().len() < 100, "{n_bytes} bytes in {:?}", recorded.files());

    let mut past = recorded.past();
    for (namespace, refusal) in [("d", None), ("loud", Some(410))] {
        past.limit_to(|own| own == namespace);
        let changed = past.changed_since(PastPoint::After(Revision(1)), None, |key| key.namespace() == namespace);
        assert_eq!(changed.err().map(|status| status.code()), refusal, "{namespace}");
    }
    assert_eq!(undo(&past, Revision(3), &|_| true).unwrap().1.len(), 1);
    assert_eq!(undo(&past, of_both, &|_| true).err().unwrap().code(), 410, "half of it is gone");
}

#[test]
fn a_crash_while_segments_are_joined_leaves_no_change_twice() {
    let mut recorded = three_changes();
    let mut former = std::collections::BTreeMap::new();
    for round in 0..80 {
        let object = json!({"metadata": {"name": "big"}, "data": format!("{round}{}", "x".repeat(30_000))});
        recorded.put_all(TxnAuthor::Client, &[Key::new(PODS, "loud", "big")], &object);
        recorded.put(TxnAuthor::Client, CONFIG_MAPS, "a", &round.to_string());
        former.extend(recorded.files().into_iter().map(|file| (file.clone(), fs::read(file).unwrap())));
    }
    let told = recorded.told();
    recorded.history.sync().unwrap();
    former.retain(|file, _| !file.exists());
    assert!(former.keys().any(|file| file.extension().unwrap() == "index"));
    former.iter().for_each(|(file, content)| fs::write(file, content).unwrap());
    recorded.restart(recorded.log.len());
    assert_eq!(told.len(), 83);
    assert_eq!(recorded.told(), told);
}

#[test]
fn a_pod_of_a_former_namespace_is_known_as_such_when_the_new_creation_is_forgotten() {
    let mut recorded = Recorded::new();
    recorded.put_all(TxnAuthor::System, &[Key::new(PODS, "loud", "former")], &json!({"metadata": {"name": "former"}}));
    let namespace = json!({"metadata": {"name": "loud", "creationTimestamp": second(2)}});
    recorded.put_all(TxnAuthor::Client, &[Key::new(NAMESPACES, "", "loud")], &namespace);
    recorded.put_all(TxnAuthor::System, &[Key::new(PODS, "loud", "new")], &json!({"metadata": {"name": "new"}}));
    flood(&mut recorded);
    let past = recorded.past();
    let changes = past.transactions(|key| key.name() != "big").flat_map(|txn| txn.unwrap().changes);
    let found = Vec::from_iter(changes.map(|it| (it.key.name().to_owned(), it.is_of_former_namespace)));
    assert_eq!(found, [("new".to_owned(), false), ("former".to_owned(), true)]);
}

#[test]
fn a_transaction_of_a_wrong_clock_neither_deletes_the_history_nor_keeps_it_for_ever() {
    const DAY: u64 = 24 * 3600;
    let right = 100 * DAY;
    for wrong in [right - 30 * DAY, right + 30 * DAY] {
        let mut recorded = Recorded::new();
        for (start, name) in [(right, "a"), (right, "b"), (wrong, "c"), (right, "d"), (right, "e")] {
            recorded.start = start;
            recorded.put(TxnAuthor::Client, CONFIG_MAPS, name, "x");
        }
        recorded.history.expire(second(right + 60));
        assert_eq!(recorded.told().len(), 5);
        let past = recorded.past();
        assert!(past.transactions(|_| true).all(|txn| txn.unwrap().at < second(right + 60)));
        recorded.history.expire(second(right + 2 * DAY));
        assert!(recorded.told().is_empty());
    }
}

#[test]
fn each_end_of_a_container_and_each_loss_of_a_node_is_told_once() {
    let mut recorded = Recorded::new();
    let end =
        |id: &str, code: i32, why: &str| json!({"terminated": {"containerID": id, "exitCode": code, "reason": why}});
    let (running, waiting) = (json!({"running": {}}), json!({"waiting": {}}));
    for (phase, state, last) in [
        ("Running", &running, json!({})),
        ("Running", &end("1", 137, "OOMKilled"), json!({})),
        ("Running", &waiting, end("1", 137, "OOMKilled")),
        ("Running", &running, end("1", 137, "OOMKilled")),
        ("Running", &running, end("2", 0, "Completed")),
        ("Failed", &end("3", 1, "Error"), end("2", 0, "Completed")),
    ] {
        let status = json!({"phase": phase, "containerStatuses": [{"name": "app", "state": state, "lastState": last}]});
        recorded.put_object(TxnAuthor::Reporter, PODS, "p", &json!({"metadata": {"name": "p"}, "status": status}));
    }
    for ready in ["True", "True", "Unknown", "True"] {
        let node = json!({"metadata": {"name": "n"}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        recorded.put_object(TxnAuthor::Reporter, NODES, "n", &node);
    }
    recorded.restart(0);
    let past = recorded.past();
    let changes = past.transactions(|_| true).flat_map(|txn| txn.unwrap().changes);
    let mut messages: Vec<String> = changes.filter_map(|change| Some(change.incident?.message)).collect();
    messages.reverse();
    let expected = [
        "container app ran out of memory (OOMKilled)",
        "container app exited with code 0",
        "container app exited with code 1; the pod failed",
        "joined the cluster",
        "stopped responding",
        "is ready",
    ];
    assert_eq!(messages, expected);
}

#[test]
fn a_past_status_is_known_or_said_not_to_be() {
    let mut recorded = three_changes();
    let then = |recorded: &Recorded, revision: u64| {
        let (mut past, point) = (recorded.past(), PastPoint::After(Revision(revision)));
        let is_known = past.include_status(point);
        let changed = past.changed_since(point, None, |key| key.resource == NODES).unwrap();
        let node = changed.values().next().unwrap().before.read().unwrap().unwrap();
        is_known.then(|| node["data"].as_str().unwrap().to_owned())
    };
    for data in ["up", "down", "up"] {
        recorded.put(TxnAuthor::Reporter, NODES, "n", data);
    }
    assert_eq!([then(&recorded, 4), then(&recorded, 5)], [Some("up".into()), Some("down".into())]);

    // As after an upgrade from a version that recorded no status.
    recorded.history.sync().unwrap();
    fs::remove_dir_all(recorded.directory.path().join("status")).unwrap();
    recorded.restart(6);
    recorded.put(TxnAuthor::Reporter, NODES, "n", "down");
    assert_eq!([then(&recorded, 5), then(&recorded, 6)], [None, Some("up".into())]);
    assert_eq!(recorded.told(), THREE);
}

#[test]
fn moments_are_said_in_three_ways() {
    let parse = |text| PastPoint::parse(text, second(1000)).map_err(|refusal| refusal.code());
    assert_eq!(parse("10m"), Ok(PastPoint::At(second(400))));
    assert_eq!(parse("1970-01-01T01:00:07+01:00"), Ok(PastPoint::At(second(7))));
    assert_eq!(parse("10"), Ok(PastPoint::After(Revision(10))));
    assert_eq!(["yesterday", "-5m", ""].map(parse), [Err(400); 3]);
}

/// With the StorageClass `local`.
fn with_local_volumes() -> Recorded {
    let mut recorded = Recorded::new();
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local"},
        "provisioner": LOCAL_PROVISIONER,
    });
    recorded.put_all(TxnAuthor::System, &[Key::new(STORAGE_CLASSES, "", "local")], &class);
    recorded
}

#[test]
fn an_undo_brings_back_the_claims_that_a_retention_policy_has_deleted() {
    let set = |replicas: u32| {
        let spec = json!({"replicas": replicas, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "b", "uid": "set"}, "spec": spec})
    };
    let key = Key::new(PERSISTENT_VOLUME_CLAIMS, "d", "data-b-1");
    for (kind, name, uid) in [("Pod", "b-1", "pod"), ("StatefulSet", "b", "set")] {
        let claim = |own: &str| {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": uid, "controller": true});
            json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": "data-b-1", "uid": own, "ownerReferences": [owner]},
                "spec": {"storageClassName": "local", "volumeName": format!("pvc-{own}")},
            })
        };
        let mut recorded = with_local_volumes();
        recorded.put_object(TxnAuthor::Client, STATEFUL_SETS, "b", &set(2));
        recorded.put_object(TxnAuthor::System, PERSISTENT_VOLUME_CLAIMS, "data-b-1", &claim("full"));
        match kind {
            "Pod" => recorded.put_object(TxnAuthor::Client, STATEFUL_SETS, "b", &set(1)),
            _ => recorded.delete(TxnAuthor::Client, &Key::new(STATEFUL_SETS, "d", "b")),
        }
        let cause = recorded.view.revision();
        let early = undo(&recorded.past(), cause, &|_| true).err().unwrap();
        assert!(early.reason() == "NotUndoable" && early.message().contains("data-b-1"), "{}", early.message());

        recorded.delete(TxnAuthor::System, &key);
        let deletion = recorded.view.revision();
        recorded.put_object(TxnAuthor::System, PERSISTENT_VOLUME_CLAIMS, "data-b-1", &claim("empty"));
        recorded.delete(TxnAuthor::System, &key);
        for (revision, n_steps) in [(cause, 2), (deletion, 1)] {
            let (_, steps) = undo(&recorded.past(), revision, &|_| true).unwrap();
            assert_eq!(steps.len(), n_steps, "{kind}");
            let UndoAction::Create(created) = &steps[0].action else { panic!("{:?}", steps[0].action) };
            assert_eq!(created["metadata"]["annotations"]["local.copepod.io/adopt"], "pvc-full");
            assert!(created["metadata"]["ownerReferences"].is_null() && created["spec"]["volumeName"].is_null());
        }
        let refusal = undo(&recorded.past(), cause, &|change| change.key != key).err().unwrap();
        assert_eq!(refusal.code(), 403);
    }
}

#[test]
fn the_undo_of_a_namespaces_deletion_brings_back_its_claims() {
    let namespace = Key::new(NAMESPACES, "", "d");
    let manifest = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "d"}});
    let fill_and_delete = |recorded: &mut Recorded, claims: &[(&str, &str)]| {
        recorded.put_all(TxnAuthor::Client, std::slice::from_ref(&namespace), &manifest);
        for (name, kind) in claims {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "job", "uid": "owner", "controller": true});
            let claim = json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "uid": name, "ownerReferences": [owner]},
                "spec": {"storageClassName": "local", "volumeName": format!("pvc-{name}")},
            });
            recorded.put_object(TxnAuthor::System, PERSISTENT_VOLUME_CLAIMS, name, &claim);
        }

        recorded.delete(TxnAuthor::Client, &namespace);
        let cause = recorded.view.revision();
        for (name, _) in claims {
            recorded.delete(TxnAuthor::System, &Key::new(PERSISTENT_VOLUME_CLAIMS, "d", *name));
        }
        cause
    };

    let mut recorded = with_local_volumes();
    let cause = fill_and_delete(&mut recorded, &[("data", "Database"), ("job-tmp", "Pod")]);
    fill_and_delete(&mut recorded, &[("of-a-namesake", "Database")]);

    let (_, steps) = undo(&recorded.past(), cause, &|_| true).unwrap();
    let actions = Vec::from_iter(steps.iter().map(|step| &step.action));
    let [UndoAction::Create(created), UndoAction::Create(claim)] = actions[..] else { panic!("{actions:?}") };
    assert_eq!(created["metadata"]["annotations"]["local.copepod.io/inherited-volumes"], "pvc-data");
    assert_eq!(claim["metadata"]["annotations"]["local.copepod.io/adopt"], "pvc-data");
    assert!(claim["metadata"]["ownerReferences"].is_null());
    assert_eq!(undo(&recorded.past(), cause, &|change| change.key == namespace).err().unwrap().code(), 403);

    recorded.put_all(TxnAuthor::Client, std::slice::from_ref(&namespace), &manifest);
    let (_, steps) = undo(&recorded.past(), cause, &|_| true).unwrap();
    assert!(matches!(steps[0].action, UndoAction::JsonPatch(_)) && steps.len() == 2);
}

#[test]
fn undo_accepts_only_listed_numbers() {
    let mut recorded = Recorded::new();
    recorded.put(TxnAuthor::System, CONFIG_MAPS, "system", "1");
    let keys = ["a", "b"].map(|name| Key::new(CONFIG_MAPS, "d", name));
    recorded.put_all(TxnAuthor::Client, &keys, &json!({"metadata": {}}));

    let refusals = [1, 2, 3, 4].map(|number| undo(&recorded.past(), Revision(number), &|_| true).err());
    assert_eq!(refusals.map(|refusal| refusal.map(|it| it.code())), [Some(409), Some(404), None, Some(404)]);
}

#[test]
fn undo_refers_to_helm_but_restores_a_deleted_record() {
    let mut recorded = Recorded::new();
    let record = Key::new(SECRETS, "d", "sh.helm.release.v1.shop.v2");
    recorded.put(TxnAuthor::Client, SECRETS, record.name(), "deployed");
    let refusal = undo(&recorded.past(), Revision(1), &|_| true).err().unwrap();
    assert!(refusal.message().ends_with("`helm rollback shop -n d`"), "{refusal:?}");

    recorded.delete(TxnAuthor::Client, &record);
    assert_eq!(undo(&recorded.past(), Revision(2), &|_| true).unwrap().1.len(), 1);
}
