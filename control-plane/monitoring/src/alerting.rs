//! Runs alerts.
//!
//! The leader evaluates the rules of `copepod_alerts` and keeps the ledger in a ConfigMap. Besides, every server watches
//! itself with a ledger in memory: a server without a leader or with a full disk can write nothing, but it still has the
//! receivers in its last view.

mod answers;
mod delivery;
mod disks;
mod internal_errors;
mod last_quorum;
mod measurements;
mod metrics;
mod node_loss;
mod notifier;
mod observations;
mod outages;
mod overview;
mod port_checks;
mod records;
mod release_messages;
mod servers;
mod state_comparison;
mod webhook_refusals;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_alerts::{
    AlertLedger, AlertRule, LEDGER_CONFIG_MAP, OpenAlert, PlannedWork, ReleaseFeed, SiteWatch, Symptom,
    refused_nodes_key,
};
use copepod_api::{AtomicHistogram, Key, Timestamp, resource::NODES};
use copepod_apiserver::Tunnels;
use copepod_base::{lock, task};
use copepod_diagnosis::{FindingSubject, REPORT_BUG};
use copepod_nodes::{NodeHub, TrafficReader};
use copepod_replica::Replica;
use copepod_store::{ClusterStore, View};
use futures::future::BoxFuture;

pub use disks::{DiskWatch, ServerDisk};
use internal_errors::PanicReport;
pub use internal_errors::ServerPanics;
pub use last_quorum::LastQuorum;
pub use node_loss::LossWatch;
use notifier::Notifier;
pub use observations::ServerObservations;
use observations::{Evaluation, EvaluationPublisher};
pub use outages::OutageWatch;
use servers::server;
pub use state_comparison::StateComparison;
pub use webhook_refusals::WebhookRefusals;

use copepod_membership::clocks::ServerClocks;

/// How often the rules are evaluated. In a large cluster less often, so that it takes a fiftieth of a core at most.
const INTERVAL: Duration = Duration::from_secs(5);
const REST_FACTOR: u32 = 50;

pub struct ClusterAlerts {
    pub name: String,
    pub replica: Replica,
    pub store: Arc<dyn ClusterStore>,
    pub tunnels: Arc<dyn Tunnels>,
    pub outages: OutageWatch,
    pub states: StateComparison,
    pub audit: Option<Arc<copepod_audit::AuditLog>>,
    pub hub: Arc<NodeHub>,
    pub clocks: Arc<ServerClocks>,
    pub start_check: Arc<copepod_membership::start_check::StartCheck>,
    pub panics: Arc<ServerPanics>,
    pub disks: DiskWatch,
    pub losses: Arc<LossWatch>,
    pub webhook_refusals: Arc<Mutex<WebhookRefusals>>,
    pub scheduling_seconds: &'static AtomicHistogram<8>,
    pub observations: Arc<ServerObservations>,
    /// The namespaces whose receivers are being tested.
    pub trials: Arc<Mutex<BTreeSet<String>>>,
}

impl ClusterAlerts {
    /// A task of the leader. `renewed` is when the previous leader last renewed its Lease.
    pub fn lead(self: Arc<Self>, renewed: Option<Timestamp>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let measured = measurements::MeasuredSymptoms::default();
            *lock(&self.webhook_refusals) = WebhookRefusals::default();
            tokio::join!(
                self.disks.run(&*self.store),
                self.losses.run(&*self.store),
                measured.run(&*self.store, &*self.tunnels),
                self.states.run(&self.replica, &self.name),
                release_messages::run(&*self.store, &self.replica),
                self.evaluate(&measured, renewed)
            );
        })
    }

    async fn evaluate(&self, measured: &measurements::MeasuredSymptoms, renewed: Option<Timestamp>) {
        let mut notifier = Notifier::new(AlertLedger::load(&self.store.view(), Timestamp::now()), true);
        let mut pause = INTERVAL;
        let publisher = EvaluationPublisher(&self.observations);
        let last_found = Arc::new(Mutex::new(Vec::new()));
        let sites = Arc::new(Mutex::new(SiteWatch::default()));
        // These are of an earlier term.
        self.hub.take_route_traffic(TrafficReader::Alerts);
        loop {
            tokio::select! {
                () = tokio::time::sleep(INTERVAL) => (),
                // A disk can fill up within seconds.
                () = self.disks.until_short() => (),
                // `status` waits for this evaluation.
                () = measured.until_first_round() => (),
            }
            notifier.wait(pause - INTERVAL).await;
            let refusing_webhooks = self.refusing_webhooks().await;
            let _ = tokio::time::timeout(INTERVAL, self.outages.record(&*self.store, renewed)).await;
            let (view, began) = (self.store.view(), Instant::now());
            let mut ledger = std::mem::take(&mut notifier.ledger);
            let mut symptoms = servers::seen_by_leader(&self.name, &self.replica.members(), &self.replica.health());
            let has_measured = measured.has_finished_round();
            symptoms.extend(measured.current());
            symptoms.extend(self.disks.symptoms(&view, &ledger.alerts));
            symptoms.extend(self.losses.symptoms(&view));
            symptoms.extend(refusing_webhooks);
            symptoms.extend(self.wrong_clocks());
            symptoms.extend(self.states.current());
            symptoms.extend(self.panics.of_cluster().into_iter().map(panic_symptom));
            let (last_found, sites) = (last_found.clone(), sites.clone());
            let mut traffic = crate::usage::route_traffic(&self.hub, TrafficReader::Alerts);
            let known_servers = servers::known(&self.replica);
            let observe = move || {
                let planned = PlannedWork::of(&view, &known_servers, Timestamp::now());
                // A quiet site would otherwise be judged by these requests after its interruption.
                traffic.retain(|route, _| planned.interrupting_node(AlertRule::SITE_FAILING, route).is_none());
                let find = || {
                    let of_sites = lock(&sites).symptoms(&view, &traffic, Timestamp::now());
                    [of_sites, copepod_alerts::symptoms(&view, Timestamp::now())].concat()
                };
                // After a panic the last symptoms stay, or all their alerts would be reported as resolved.
                if let Ok(found) = task::contain("alert rules", "", find) {
                    *lock(&last_found) = found;
                }
                symptoms.extend(lock(&last_found).iter().cloned());
                let errors = delivery_errors(&view, &ledger);
                symptoms.extend(copepod_alerts::receiver_symptoms(&copepod_alerts::receivers(&view), &errors));
                let alerts = OpenAlert::evaluate(&mut ledger, &view, symptoms, &planned, Timestamp::now());
                (ledger, Some(alerts))
            };
            let observed = task::blocking("alert evaluation", observe).await;
            let (ledger, alerts) =
                observed.unwrap_or_else(|_| (AlertLedger::load(&self.store.view(), Timestamp::now()), None));
            notifier.ledger = ledger;
            pause = INTERVAL.max(began.elapsed() * REST_FACTOR).min(12 * INTERVAL);
            // Whoever is told of an alert looks for it in `copepod alerts`, so it is stored first. But sending does not
            // depend on the write: what keeps that from succeeding may be what has to be reported.
            let _ = tokio::time::timeout(INTERVAL, self.save(&notifier.ledger)).await;
            publisher.publish(alerts.map(|alerts| Evaluation { alerts, has_measured, machine_loss: None }));
            notifier.send(&self.store.view(), &self.replica);
        }
    }

    async fn save(&self, ledger: &AlertLedger) {
        let text = |ledger: &AlertLedger| serde_json::to_string(ledger).unwrap_or_default();
        if text(&AlertLedger::load(&self.store.view(), Timestamp::now())) == text(ledger) {
            return;
        }
        let data = BTreeMap::from([(AlertLedger::KEY.to_owned(), text(ledger))]);
        if let Err(status) = records::write(&*self.store, LEDGER_CONFIG_MAP, data).await {
            tracing::warn!(%status, "failed to store the alerts; they are still sent, but `copepod alerts` is out of date");
        }
    }

    /// Returns the symptoms of webhooks, and stores which nodes they lock out.
    async fn refusing_webhooks(&self) -> Vec<Symptom> {
        let (symptoms, nodes) = {
            let view = self.store.view();
            let mut refusals = lock(&self.webhook_refusals);
            refusals.expire(&view, Timestamp::now());
            (refusals.symptoms(&view), refusals.refused_nodes(&view))
        };

        let key = refused_nodes_key();
        if let Ok(Err(status)) = tokio::time::timeout(INTERVAL, records::write(&*self.store, key.name(), nodes)).await {
            tracing::warn!(%status, "failed to store which nodes a webhook locks out; retrying");
        }
        symptoms
    }

    fn wrong_clocks(&self) -> Vec<Symptom> {
        let node = |name: &str| FindingSubject::new(&Key::new(NODES, "", name), "Node");
        let servers = self.clocks.peers_ahead().into_iter().map(|(name, ahead)| (server(&name), ahead));
        let nodes = self.hub.clocks_ahead().into_iter().map(|(name, ahead)| (node(&name), ahead));
        copepod_alerts::clock_symptoms(server(&self.name), self.clocks.stepped(), servers.chain(nodes).collect())
    }

    /// A task of every server.
    pub fn watch_this_server(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.outages.run(&self.name, &self.replica), self.report_own_alerts());
        })
    }

    async fn report_own_alerts(&self) {
        let mut notifier = Notifier::new(AlertLedger::default(), false);
        loop {
            notifier.wait(INTERVAL).await;
            let mut symptoms = self.own_symptoms();
            symptoms.extend(self.panics.report_to(self.store.leader()).await.map(panic_symptom));
            let view = self.store.view();
            let planned = PlannedWork::of(&view, &servers::known(&self.replica), Timestamp::now());
            let alerts = OpenAlert::evaluate(&mut notifier.ledger, &view, symptoms, &planned, Timestamp::now());
            notifier.send(&view, &self.replica);
            self.observations.publish_own(alerts);
        }
    }

    fn own_symptoms(&self) -> Vec<Symptom> {
        let symptom = |rule, message: String, cure| Symptom::new(rule, server(&self.name), message, cure);
        let mut symptoms = Vec::from_iter(servers::seen_by_itself(&self.name, &self.replica));
        symptoms.extend(servers::start_at_risk(&self.name, self.start_check.problems()));
        if let Some(problem) = self.audit.as_ref().and_then(|log| log.problem()) {
            symptoms.push(symptom(AlertRule::AUDIT_FAILING, problem.message, problem.cure));
        }
        symptoms
    }
}

/// Returns, by receiver, why its last alert or its last message about a release failed.
fn delivery_errors(view: &View, ledger: &AlertLedger) -> BTreeMap<String, String> {
    let mut errors = ReleaseFeed::load(view).errors;
    errors.extend(ledger.errors.clone());
    errors
}

fn panic_symptom(report: PanicReport) -> Symptom {
    Symptom::new(AlertRule::INTERNAL_ERROR, server(&report.server), report.summary, REPORT_BUG)
}
