//! Watches the disks of all machines, for the alert about a disk and for `/copepod/v1/disks`.
//!
//! The leader asks each node and server for its free space every few seconds, which costs them one system call for each
//! directory. It asks what uses a disk only while that disk is short of space, or when a person wants to know. Readings
//! stay in the leader's memory. Only the trends are stored, a few times a day, because they take days to collect.

mod machines;
mod readings;
mod server_disk;
mod symptoms;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_alerts::{ALERTS_NAMESPACE, Alert, AlertLedger, DiskConsumerKind, DiskTrend, MachineDisks, Symptom};
use copepod_api::{
    CollectMap, Key, Timestamp,
    k8s_openapi::api::core::v1::ConfigMap,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_apiserver::{DiskQuestion, Tunnels, own_requests::get_from_node};
use copepod_base::lock;
use copepod_nodes::NodeHub;
use copepod_replica::Replica;
use copepod_store::{ClusterStore, View};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

pub use self::{
    machines::node_of_claim,
    server_disk::ServerDisk,
    symptoms::{is_disk_alert, without_consumers},
};
use self::{
    machines::{DiskRecords, DiskSource},
    readings::MachineReading,
};
use super::records;

const INTERVAL: Duration = Duration::from_secs(5);

/// A round asks this many machines at a time, and pauses after each. That makes ten a second in a cluster of any size.
const POLLS_AT_ONCE: usize = 8;
const PAUSE_AFTER_POLL: Duration = Duration::from_millis(800);

/// How long a machine may take to answer. An agent waits two seconds for its walks.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// How often a node is asked for fresh figures before its alert starts without them, and the pause in between.
const FIRST_SCAN_ATTEMPTS: usize = 3;
const FIRST_SCAN_PAUSE: Duration = Duration::from_secs(1);

/// A client's question goes to this many machines at a time. Those that have not answered in time are unknown.
const QUESTIONS_AT_ONCE: usize = 32;
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);

const TRENDS_CONFIG_MAP: &str = "copepod-disk-trends";
const TRENDS_KEY: &str = "v1.json";
const TRENDS_INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// This many trends fit into a ConfigMap. The others begin anew with each leader.
const STORED_TRENDS_MAX: usize = 1000;

/// The pages of an agent: without what uses its disks, and with that in three degrees of precision.
const SPACE_PAGE: &str = "/metrics/disks";
const ROUGH_PAGE: &str = "/metrics/disks/rough";
const EXACT_PAGE: &str = "/metrics/disks/exact";
const VOLUMES_PAGE: &str = "/metrics/disks/volumes";

pub struct DiskWatch {
    pub this_server: Arc<ServerDisk>,
    replica: Replica,
    hub: Arc<NodeHub>,
    tunnels: Arc<dyn Tunnels>,
    records: Mutex<DiskRecords>,
    /// The sources whose disks are short of space.
    short: Mutex<BTreeSet<DiskSource>>,
    has_become_short: Notify,
}

impl DiskWatch {
    pub fn new(
        this_server: Arc<ServerDisk>,
        replica: Replica,
        hub: Arc<NodeHub>,
        tunnels: Arc<dyn Tunnels>,
    ) -> DiskWatch {
        DiskWatch {
            this_server,
            replica,
            hub,
            tunnels,
            records: Mutex::default(),
            short: Mutex::default(),
            has_become_short: Notify::new(),
        }
    }

    /// Runs while this server leads.
    pub(super) async fn run(&self, store: &dyn ClusterStore) {
        self.resume(&store.view());
        tokio::join!(self.keep_polling(store), self.keep_trends_stored(store));
    }

    /// Returns when a disk has become short of space, so that its alert need not wait for the next evaluation.
    pub(super) async fn until_short(&self) {
        self.has_become_short.notified().await;
    }

    /// Returns at most one symptom for each machine. `firing` has the alerts that fire now.
    pub(super) fn symptoms(&self, view: &View, firing: &[Alert]) -> Vec<Symptom> {
        symptoms::of_machines(view, &lock(&self.records), firing, Timestamp::now())
    }

    pub(super) async fn answer(
        &self,
        view: &View,
        question: DiskQuestion,
        namespace: &str,
        may_read: &(dyn Fn(&Key) -> bool + Sync),
    ) -> Value {
        let readings = match question {
            DiskQuestion::Claims => return json!({"claims": self.claim_sizes(view, namespace, may_read).await}),
            DiskQuestion::Consumers => self.ask_all(self.sources(view), EXACT_PAGE).await,
            DiskQuestion::Space => lock(&self.records).readings.clone(),
        };
        let records = DiskRecords { readings, trends: lock(&self.records).trends.clone() };

        let mut machines: Vec<MachineDisks> = records.report(view, &self.sources(view), Timestamp::now());
        for disk in machines.iter_mut().flat_map(|machine| &mut machine.disks) {
            if question == DiskQuestion::Space {
                disk.consumers.clear();
            }
            machines::hide_unreadable(&mut disk.consumers, may_read);
        }
        json!({"machines": machines})
    }

    /// Returns the bytes of the local volumes that the user may read, by `NAMESPACE/NAME` of their PVCs.
    async fn claim_sizes(
        &self,
        view: &View,
        namespace: &str,
        may_read: &(dyn Fn(&Key) -> bool + Sync),
    ) -> BTreeMap<String, u64> {
        let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace).filter(|it| !it.is_empty()));
        let claims: BTreeSet<Key> =
            claims.map(|claim| claim.key.clone()).filter(|key| machines::may_see(key, may_read)).collect();
        let nodes = claims.iter().filter_map(|claim| node_of_claim(view, claim)).map(DiskSource::Node).collect();

        let mut sizes = BTreeMap::new();
        for (source, reading) in self.ask_all(nodes, VOLUMES_PAGE).await {
            for directory in reading.disks.iter().flat_map(|disk| &disk.directories) {
                let consumer = machines::consumer(view, source.name(), directory);
                let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, consumer.namespace.as_str(), consumer.name.as_str());
                if let Some(bytes) = consumer.bytes
                    && consumer.kind == DiskConsumerKind::Volume
                    && claims.contains(&claim)
                {
                    sizes.insert(format!("{}/{}", consumer.namespace, consumer.name), bytes);
                }
            }
        }
        sizes
    }

    fn sources(&self, view: &View) -> BTreeSet<DiskSource> {
        let nodes = view.objects(&NODES, None).map(|node| DiskSource::Node(node.key.name().to_owned()));
        let servers = self.replica.members().into_iter().map(|member| DiskSource::Server(member.name));

        nodes.chain(servers).collect()
    }

    /// Continues with the trends and the alerts that the previous leader has stored.
    fn resume(&self, view: &View) {
        let alerts = AlertLedger::load(view, Timestamp::now()).alerts;
        let firing: BTreeSet<_> =
            alerts.into_iter().filter(|it| is_disk_alert(it) && it.ended.is_none()).map(|it| it.object).collect();

        *lock(&self.short) = self.sources(view).into_iter().filter(|it| firing.contains(&it.subject())).collect();
        *lock(&self.records) = DiskRecords { readings: BTreeMap::new(), trends: stored_trends(view) };
    }

    async fn keep_polling(&self, store: &dyn ClusterStore) {
        let mut rounds = tokio::time::interval(INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            rounds.tick().await;
            let sources = self.sources(&store.view());
            lock(&self.records).retain(&sources);
            lock(&self.short).retain(|source| sources.contains(source));

            // An alert about a server that is also a node needs the node's figures, so the nodes come first.
            let (mut nodes, servers): (Vec<_>, Vec<_>) =
                sources.into_iter().partition(|it| matches!(it, DiskSource::Node(_)));

            // A round of a large cluster takes longer than an alert lasts after an election without its symptom.
            nodes.sort_by_cached_key(|node| !lock(&self.short).contains(node));

            for group in [nodes, servers] {
                stream::iter(group).for_each_concurrent(POLLS_AT_ONCE, |source| self.poll(source)).await;
            }
        }
    }

    async fn poll(&self, source: DiskSource) {
        let Some(mut reading) = self.ask(&source, SPACE_PAGE).await else {
            return lock(&self.records).mark_silent(&source);
        };

        let was_short = lock(&self.short).contains(&source);
        let is_short = symptoms::is_short(&lock(&self.records), &source, &reading, was_short, Timestamp::now());
        if is_short && matches!(source, DiskSource::Node(_)) {
            let n_attempts = if was_short { 1 } else { FIRST_SCAN_ATTEMPTS };
            reading = self.ask_for_consumers(&source, n_attempts).await.unwrap_or(reading);
        }
        lock(&self.records).insert(source.clone(), reading, Timestamp::now());

        if !is_short {
            lock(&self.short).remove(&source);
        } else if lock(&self.short).insert(source) {
            self.has_become_short.notify_one();
        }
        sleep(PAUSE_AFTER_POLL).await;
    }

    async fn ask_for_consumers(&self, source: &DiskSource, n_attempts: usize) -> Option<MachineReading> {
        let mut reading = self.ask(source, ROUGH_PAGE).await?;
        for _ in 1..n_attempts {
            if reading.has_all_directories {
                break;
            }
            sleep(FIRST_SCAN_PAUSE).await;
            reading = self.ask(source, ROUGH_PAGE).await?;
        }
        Some(reading)
    }

    async fn ask_all(&self, sources: BTreeSet<DiskSource>, page: &'static str) -> BTreeMap<DiskSource, MachineReading> {
        let questions = sources.into_iter().map(|source| async move {
            let reading = self.ask(&source, page).await?;
            Some((source, reading))
        });
        let questions: Vec<_> = questions.collect();

        let answers = stream::iter(questions).buffer_unordered(QUESTIONS_AT_ONCE).take_until(sleep(QUESTION_TIMEOUT));
        answers.collect::<Vec<_>>().await.into_iter().flatten().collect_map()
    }

    /// Returns `None` if the machine does not answer. `page` matters only for a node.
    async fn ask(&self, source: &DiskSource, page: &str) -> Option<MachineReading> {
        let question = async {
            match source {
                DiskSource::Node(node) => self.ask_node(node, page).await,
                DiskSource::Server(name) => {
                    let members = self.replica.members();
                    self.this_server.ask(members.iter().find(|member| member.name == *name)?).await
                }
            }
        };
        timeout(ANSWER_TIMEOUT, question).await.ok()?
    }

    async fn ask_node(&self, node: &str, page: &str) -> Option<MachineReading> {
        if !self.hub.is_connected(node) {
            return None;
        }

        let text = get_from_node(&*self.tunnels, node, page).await.ok()?;
        Some(MachineReading::of_node(&String::from_utf8_lossy(&text)))
    }

    async fn keep_trends_stored(&self, store: &dyn ClusterStore) {
        loop {
            sleep(TRENDS_INTERVAL).await;
            let text = {
                let records = lock(&self.records);
                json!(records.trends.iter().take(STORED_TRENDS_MAX).collect_map::<BTreeMap<_, _>>()).to_string()
            };

            let data = BTreeMap::from([(TRENDS_KEY.to_owned(), text)]);
            if let Err(status) = records::write(store, TRENDS_CONFIG_MAP, data).await {
                tracing::warn!(%status, "failed to store the growth of the disks; the next leader will know less of it");
            }
        }
    }
}

fn stored_trends(view: &View) -> BTreeMap<String, DiskTrend> {
    let stored = view.get::<ConfigMap>(ALERTS_NAMESPACE, TRENDS_CONFIG_MAP);
    let Some(text) = stored.as_ref().and_then(|map| map.data.as_ref()?.get(TRENDS_KEY)) else { return BTreeMap::new() };

    serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::warn!(%error, "ignored the stored growth of the disks");
        BTreeMap::new()
    })
}
