//! Journals on a disk: what they keep, across restarts, crashes and floods.

use std::{fs, path::PathBuf, time::Duration};

use copepod_api::{
    EncodedObject, Key, Op, Precondition, Resource, Revision, Timestamp, Txn,
    request::txn::{TxnAuthor, TxnOrigin},
    resource::{CONFIG_MAPS, EVENTS, NODES, PODS},
};
use copepod_store::View;
use serde_json::json;

use super::*;

const LIMITS: HistoryLimits = HistoryLimits { keep: Duration::from_hours(24), bytes: 1 << 20 };

/// A history, and the log that a replica would apply again. Each transaction takes a second.
struct Recorded {
    directory: tempfile::TempDir,
    history: ChangeHistory,
    view: View,
    log: Vec<(View, Txn)>,
}

fn second(n: u64) -> Timestamp {
    Timestamp::from_second(n as i64).unwrap()
}

impl Recorded {
    fn new() -> Recorded {
        let directory = tempfile::tempdir().unwrap();
        let history = ChangeHistory::open(directory.path(), LIMITS).unwrap();
        Recorded { directory, history, view: View::default(), log: Vec::new() }
    }

    fn put(&mut self, author: TxnAuthor, resource: Resource, name: &str, data: &str) {
        let body = EncodedObject::encode(&json!({"metadata": {"name": name}, "data": data}));
        let mut txn =
            Txn { ops: vec![Op::Put { key: Key::new(resource, "d", name), body, expect: Precondition::Any }] };
        txn.add_origin(TxnOrigin { author, user: "ada".into(), by: "test".into() });
        self.log.push((self.view.clone(), txn.clone()));
        self.apply(&txn);
        self.history.flush(self.view.at());
    }

    fn apply(&mut self, txn: &Txn) {
        let (view, events) = self.view.apply(txn, second(self.view.revision().0 + 1)).unwrap();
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
        self.history.past(self.view.clone(), self.view.at())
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
        of("main").chain(of("churn")).collect()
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
fn a_history_outlives_the_log_and_never_has_a_hole() {
    let mut recorded = three_changes();
    recorded.put(TxnAuthor::Reporter, CONFIG_MAPS, "a", "3");
    recorded.history.sync(recorded.view.at());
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
    assert!(n_bytes <= LIMITS.bytes && (50..100).contains(&told.len()), "{n_bytes} bytes, {} changes", told.len());
    recorded.history.flush(second(23 * 3600));
    assert!(recorded.told().len() >= 50);
    recorded.history.flush(second(25 * 3600));
    assert!(recorded.told().is_empty());
}

#[test]
fn moments_are_said_in_three_ways() {
    let parse = |text| PastPoint::parse(text, second(1000)).map_err(|refusal| refusal.code());
    assert_eq!(parse("10m"), Ok(PastPoint::At(second(400))));
    assert_eq!(parse("1970-01-01T01:00:07+01:00"), Ok(PastPoint::At(second(7))));
    assert_eq!(parse("10"), Ok(PastPoint::After(Revision(10))));
    assert_eq!(["yesterday", "-5m", ""].map(parse), [Err(400); 3]);
}
