//! A `Cluster` stores and prunes releases as the real one does, and its leader stores the feed before each message.

use copepod_api::EncodedObject;
use copepod_problems::ReceiverFormat;
use serde_json::{Value, json};

use super::*;
use crate::{
    symptoms,
    tests::{at, object},
};

/// "true" in base64.
const TRUE: &str = "dHJ1ZQ==";

#[derive(Default)]
struct Cluster {
    stored: BTreeMap<Key, (Revision, Value)>,
    revision: u64,
    feed: ReleaseFeed,
    ledger: AlertLedger,
}

impl Cluster {
    fn with_receivers(ids: &[&str]) -> Cluster {
        let mut cluster = Cluster::default();
        for namespace in ["shop", "bank"] {
            cluster.put("Namespace", namespace, json!({}));
        }
        ids.iter().for_each(|id| cluster.add_receiver(id));
        cluster.observe();
        cluster
    }

    fn put(&mut self, kind: &str, name: &str, value: Value) {
        let object = object(kind, name, value);
        self.revision += 1;
        self.stored.insert(object.key.clone(), (Revision(self.revision), object.to_value()));
    }

    fn view(&self) -> View {
        let objects = self.stored.iter().map(|(key, (revision, value))| {
            Object::store(key.clone(), &EncodedObject::encode(value), *revision).unwrap()
        });
        View::restore(Revision(self.revision), self.now(), objects)
    }

    /// Each write takes a second.
    fn now(&self) -> Timestamp {
        at(self.revision.try_into().unwrap())
    }

    fn add_receiver(&mut self, id: &str) {
        let secret = receiver_subject(id);
        self.put(
            "Secret",
            &secret.name,
            json!({"metadata": {"namespace": secret.namespace}, "data": {"releases": TRUE}}),
        );
    }

    /// Creates a release of the project `web`, or changes its phase.
    fn release(&mut self, namespace: &str, number: u64, phase: ReleasePhase) {
        self.release_with(namespace, "web", number, phase, ReleaseCause::Apply);
    }

    fn release_with(&mut self, namespace: &str, project: &str, number: u64, phase: ReleasePhase, cause: ReleaseCause) {
        let name = format!("{project}-{number}");
        let key = Key::new(RELEASES, namespace, name.as_str());
        let metadata = self.stored.get(&key).map(|(_, value)| value["metadata"].clone()).unwrap_or_else(|| {
            json!({
                "name": name, "namespace": namespace, "uid": format!("{:036}", self.revision),
                "creationTimestamp": self.now(), "labels": {RELEASE_OF: project},
            })
        });
        let value = json!({
            "apiVersion": "copepod.io/v1", "kind": "Release", "metadata": metadata,
            "spec": {"project": project, "number": number, "cause": cause, "user": "ada"},
            "status": {"phase": phase, "since": self.now(), "rolledOutAt": self.now()},
        });
        self.revision += 1;
        self.stored.insert(key, (Revision(self.revision), value));

        if let Some(expired) = number.checked_sub(10) {
            self.stored.remove(&Key::new(RELEASES, namespace, format!("{project}-{expired}")));
        }
    }

    fn delete_releases(&mut self) {
        self.stored.retain(|key, _| key.resource != RELEASES);
    }

    fn observe(&mut self) {
        self.feed.observe(&self.view(), self.now());
        self.put("ConfigMap", ReleaseFeed::CONFIG_MAP, json!({"data": self.feed.to_data()}));
    }

    fn elect(&mut self) {
        self.feed = ReleaseFeed::load(&self.view());
    }

    /// Delivers one message, and returns its text without the details.
    fn send(&mut self, id: &str) -> Option<String> {
        self.observe();
        let due = self.feed.next(id)?;
        self.feed.delivered(id, &due);

        let mail = AlertReceiver { format: ReceiverFormat::Mail, ..AlertReceiver::default() };
        Some(due.notice.render(id, &mail, due.n_missed).body.replace(": apply by ada", ""))
    }

    fn send_all(&mut self, id: &str) -> Vec<String> {
        std::iter::from_fn(|| self.send(id)).collect()
    }

    /// Evaluates the rules of alerts, and delivers the alerts to these receivers.
    fn alert(&mut self, reachable: &[&str]) {
        let (view, now) = (self.view(), self.now());
        self.ledger.observe(&view, &symptoms(&view, now), now);
        for id in reachable {
            let due = self.ledger.due(id, &[], false).concat();
            self.ledger.delivered(id, &due, now);
        }

        let data = json!({AlertLedger::KEY: serde_json::to_string(&self.ledger).unwrap()});
        self.put("ConfigMap", LEDGER_CONFIG_MAP, json!({"data": data}));
    }
}

const NOTHING: [&str; 0] = [];

fn live(number: u64) -> String {
    format!("release {number} of web in shop is live")
}

#[test]
fn fifty_releases_give_fifty_messages_across_elections_and_an_outage_of_the_receiver() {
    let mut cluster = Cluster::with_receivers(&["chat", "steady"]);
    let (mut heard, mut steady) = (Vec::new(), Vec::new());
    for number in 1..=50 {
        cluster.release("shop", number, ReleasePhase::Progressing);
        cluster.observe();
        cluster.release("shop", number, ReleasePhase::Succeeded);

        // The leader fails before it has seen the end of this release.
        if number % 7 == 0 {
            cluster.elect();
        }

        // The outage is longer than the ten releases that are kept.
        if !(10..40).contains(&number) {
            heard.extend(cluster.send_all("chat"));
        }
        steady.extend(cluster.send_all("steady"));
    }

    let expected: Vec<String> = (1..=50).map(live).collect();
    assert_eq!(heard, expected);
    assert_eq!(steady, expected);
    assert!(cluster.feed.queue.is_empty());
}

#[test]
fn only_the_message_in_flight_is_repeated_by_a_new_leader() {
    let mut cluster = Cluster::with_receivers(&["chat"]);
    (1..=3).for_each(|number| cluster.release("shop", number, ReleasePhase::Succeeded));
    assert_eq!([cluster.send("chat"), cluster.send("chat")], [Some(live(1)), Some(live(2))]);

    cluster.elect();
    assert_eq!(cluster.send_all("chat"), [live(2), live(3)]);
}

#[test]
fn a_receiver_hears_only_of_its_namespace_and_only_after_it_was_added() {
    let mut cluster = Cluster::with_receivers(&[]);
    cluster.release("shop", 1, ReleasePhase::Succeeded);
    cluster.observe();
    assert!(cluster.feed.to_data().is_empty());

    cluster.release("shop", 2, ReleasePhase::Succeeded);
    cluster.release("shop", 3, ReleasePhase::Progressing);
    cluster.add_receiver("shop/chat");
    cluster.add_receiver("all");
    cluster.put("Secret", "copepod-alert-receiver-pager", json!({}));
    cluster.release("bank", 1, ReleasePhase::Succeeded);
    cluster.observe();
    cluster.release("shop", 3, ReleasePhase::Succeeded);

    assert_eq!(cluster.send_all("shop/chat"), [live(3)]);
    assert_eq!(cluster.send_all("all"), ["release 1 of web in bank is live".to_owned(), live(3)]);
    assert_eq!(cluster.send_all("shop/pager"), NOTHING);
}

#[test]
fn a_removed_receiver_leaves_nothing_for_a_later_one_of_its_name() {
    let mut cluster = Cluster::with_receivers(&["shop/chat"]);
    cluster.release("shop", 1, ReleasePhase::Succeeded);
    cluster.observe();
    cluster.feed.note_failure("shop/chat".to_owned(), "410 Gone");

    cluster.stored.retain(|key, _| key.resource != SECRETS);
    cluster.observe();
    assert!(cluster.feed.to_data().is_empty() && cluster.feed.errors.is_empty());

    cluster.add_receiver("shop/chat");
    assert_eq!(cluster.send_all("shop/chat"), NOTHING);
}

#[test]
fn the_receiver_of_a_recreated_namespace_inherits_no_message() {
    let mut cluster = Cluster::with_receivers(&["shop/chat", "all"]);
    cluster.release("shop", 1, ReleasePhase::Succeeded);
    cluster.observe();

    // No leader has stored a feed between the deletion and the new Secret.
    cluster.delete_releases();
    cluster.add_receiver("shop/chat");
    let (_, secret) = cluster.stored.get_mut(&receiver_subject("shop/chat").key()).unwrap();
    secret["metadata"]["uid"] = json!("another");
    cluster.elect();

    // Changing the settings keeps the Secret, and the waiting messages.
    cluster.add_receiver("all");

    assert_eq!(cluster.send_all("shop/chat"), NOTHING);
    assert_eq!(cluster.send_all("all"), [live(1)]);
}

#[test]
fn a_release_waits_for_the_one_that_it_supersedes() {
    let mut cluster = Cluster::with_receivers(&["chat"]);
    cluster.release_with("shop", "web", 1, ReleasePhase::Succeeded, ReleaseCause::Adopted);
    cluster.release("shop", 2, ReleasePhase::Progressing);
    cluster.release("shop", 3, ReleasePhase::Succeeded);
    assert_eq!(cluster.send_all("chat"), NOTHING);

    cluster.release("shop", 2, ReleasePhase::Superseded);
    assert_eq!(cluster.send_all("chat"), ["release 2 of web in shop was superseded".to_owned(), live(3)]);

    // The status of a finished release keeps changing.
    cluster.release("shop", 3, ReleasePhase::Succeeded);
    assert_eq!(cluster.send_all("chat"), NOTHING);
}

#[test]
fn a_recreated_project_is_reported_from_its_first_release() {
    for (n_new, is_deletion_seen) in [(1, true), (1, false), (2, false), (3, false)] {
        let mut cluster = Cluster::with_receivers(&["chat"]);
        (1..=2).for_each(|number| cluster.release("shop", number, ReleasePhase::Succeeded));
        cluster.observe();

        cluster.delete_releases();
        if is_deletion_seen {
            cluster.observe();
            assert!(cluster.feed.cursors["shop"].is_empty());
        }
        (1..=n_new).for_each(|number| cluster.release("shop", number, ReleasePhase::Succeeded));

        let expected: Vec<String> = (1..=2).chain(1..=n_new).map(live).collect();
        assert_eq!(cluster.send_all("chat"), expected);
    }
}

#[test]
fn a_project_that_is_being_deleted_repeats_nothing() {
    let mut cluster = Cluster::with_receivers(&["chat"]);
    (1..=3).for_each(|number| cluster.release("shop", number, ReleasePhase::Succeeded));
    assert_eq!(cluster.send_all("chat").len(), 3);

    cluster.stored.remove(&Key::new(RELEASES, "shop", "web-3"));
    cluster.elect();
    assert_eq!(cluster.send_all("chat"), NOTHING);
}

#[test]
fn releases_that_were_pruned_unseen_are_counted() {
    let mut cluster = Cluster::with_receivers(&["chat", "bank/chat"]);
    (1..=13).for_each(|number| cluster.release("shop", number, ReleasePhase::Succeeded));
    cluster.release("bank", 1, ReleasePhase::Succeeded);

    let heard = cluster.send_all("chat");
    assert_eq!(heard[0], "release 1 of web in bank is live\n3 other releases could not be reported");
    assert_eq!(heard[1..], (4..=13).map(live).collect::<Vec<_>>());
    assert_eq!(cluster.send_all("bank/chat"), ["release 1 of web in bank is live"]);
}

#[test]
fn a_failure_is_reported_by_its_alert_or_else_by_a_message() {
    let mut cluster = Cluster::with_receivers(&["up", "down"]);
    cluster.release("shop", 1, ReleasePhase::RolledBack);
    cluster.release_with("shop", "web", 2, ReleasePhase::Succeeded, ReleaseCause::AutomaticRollback);
    cluster.release("bank", 1, ReleasePhase::Succeeded);
    assert_eq!(cluster.send_all("up"), ["release 1 of web in bank is live"]);

    cluster.alert(&["up"]);
    let rollback = "release 2 of web in shop is live: automatic rollback to 2";
    assert_eq!(cluster.send_all("up"), [rollback]);

    cluster.release("shop", 3, ReleasePhase::Succeeded);
    cluster.alert(&["up"]);
    assert_eq!(cluster.send_all("up"), [live(3)]);
    let failure = "release 1 of web in shop has failed, and was rolled back";
    assert_eq!(cluster.send_all("down"), ["release 1 of web in bank is live", failure, rollback, &live(3)]);
}

#[test]
fn a_silenced_failure_delays_no_message_and_its_recovery_is_reported() {
    let mut cluster = Cluster::with_receivers(&["chat"]);
    let silence = json!({"alert": "ReleaseFailed", "until": at(10_000)}).to_string();
    cluster.put("ConfigMap", AlertSilence::CONFIG_MAP, json!({"data": {"1": silence}}));
    cluster.release("shop", 1, ReleasePhase::Failed);
    cluster.alert(&[]);
    assert_eq!(cluster.send_all("chat"), NOTHING);

    cluster.release("shop", 1, ReleasePhase::Succeeded);
    assert_eq!(cluster.send_all("chat"), [live(1)]);
}

#[test]
fn a_busy_namespace_loses_its_own_oldest_messages_which_are_counted() {
    let mut cluster = Cluster::with_receivers(&["shop/chat", "bank/chat"]);
    cluster.release("bank", 1, ReleasePhase::Succeeded);
    for number in 1..=1000 {
        cluster.release("shop", number, ReleasePhase::Succeeded);
        if number % 10 == 0 {
            cluster.observe();
        }
    }
    assert!(cluster.feed.to_data()[DATA_KEY].len() < 130 << 10);

    let DueNotice { notice, n_missed } = cluster.feed.next("shop/chat").unwrap();
    assert!(n_missed > 0 && n_missed == notice.number - 1, "{n_missed} before {}", notice.number);
    assert_eq!(cluster.send_all("bank/chat"), ["release 1 of web in bank is live"]);
}

#[test]
fn too_many_projects_for_the_config_map_repeat_nothing_after_an_election() {
    let mut cluster = Cluster::with_receivers(&[]);
    for project in 0..7000 {
        cluster.release_with("bank", &format!("{project:063}"), 1, ReleasePhase::Succeeded, ReleaseCause::Apply);
    }
    cluster.add_receiver("chat");
    cluster.release("shop", 1, ReleasePhase::Succeeded);
    cluster.observe();
    assert!(cluster.feed.to_data()[DATA_KEY].len() < 1 << 20);

    cluster.elect();
    assert_eq!(cluster.send_all("chat"), [live(1)]);
}

#[test]
fn a_preview_has_no_receivers_and_no_release_messages() {
    let mut cluster = Cluster::with_receivers(&["chat", "shop/own"]);
    let labels = json!({copepod_api::previews::PARENT_LABEL: "bank"});
    cluster.put("Namespace", "shop", json!({"metadata": {"labels": labels}}));
    cluster.release("shop", 1, ReleasePhase::Succeeded);

    assert_eq!(cluster.send_all("chat"), NOTHING);
    assert_eq!(Vec::from_iter(settings::receivers(&cluster.view()).into_keys()), ["chat"]);
}
