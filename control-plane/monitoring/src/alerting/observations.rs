//! Collects what all servers have observed, so that each of them gives the same answer about what is wrong.
//!
//! Only the leader knows the cluster's latest symptoms, and only a server itself knows about its files and keys. None
//! of this is stored, because it changes all the time. The server that answers a user asks the others for it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, body::Bytes, extract::State, middleware, routing::post};
use copepod_alerts::{Alert, AlertLedger, AlertRule, OpenAlert, ReadyCount};
use copepod_api::Timestamp;
use copepod_apiserver::Forwarder;
use copepod_base::lock;
use copepod_replica::RaftMember;
use copepod_rpc::caller_authorization;
use copepod_store::View;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::node_loss::LossWatch;

const PATH: &str = "/copepod/v1/observations";

/// How long a user waits for a server that does not respond.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Keeps the latest observations of this server, and fetches those of the others.
pub struct ServerObservations {
    name: String,
    peers: Forwarder,
    losses: Arc<LossWatch>,
    latest: Mutex<Observation>,
}

/// The result of the leader's latest evaluation of the rules.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Evaluation {
    pub alerts: Vec<OpenAlert>,
    /// Whether this leader has finished its first round of measurements.
    pub has_measured: bool,
    /// Added when the evaluation is read, so that it is current and costs an idle cluster nothing.
    pub machine_loss: Option<String>,
}

/// Publishes evaluations, and withdraws the last one when the leadership ends.
pub(super) struct EvaluationPublisher<'a>(pub &'a ServerObservations);

/// The observations of all servers.
#[derive(Default)]
pub(super) struct Survey {
    pub alerts: Vec<OpenAlert>,
    pub servers: ReadyCount,
    /// How many of the servers do not vote.
    pub n_learners: usize,
    /// Why the checks of the cluster are incomplete.
    pub gap: Option<&'static str>,
    /// The servers that gave no report, and are not known to be down.
    pub unchecked_servers: Vec<String>,
    pub machine_loss: Option<String>,
}

impl ServerObservations {
    pub fn new(name: &str, peers: Forwarder, losses: Arc<LossWatch>) -> Arc<ServerObservations> {
        Arc::new(ServerObservations { name: name.to_owned(), peers, losses, latest: Mutex::default() })
    }

    pub fn router(self: Arc<Self>) -> Router {
        async fn report(State(observations): State<Arc<ServerObservations>>) -> Vec<u8> {
            serde_json::to_vec(&observations.current()).unwrap_or_default()
        }

        let authorize = middleware::from_fn(caller_authorization::authorize_caller);
        Router::new().route(PATH, post(report)).route_layer(authorize).with_state(self)
    }

    pub(super) fn publish_own(&self, alerts: Vec<OpenAlert>) {
        lock(&self.latest).own = alerts;
    }

    /// Returns the alerts that this server fires about itself.
    pub(super) fn own_firing(&self) -> Vec<Alert> {
        lock(&self.latest).own.iter().filter(|open| open.is_firing).map(|open| open.alert.clone()).collect()
    }

    /// Returns the open alerts of the latest evaluation, if this server leads.
    pub(super) fn evaluated(&self) -> Option<Vec<OpenAlert>> {
        lock(&self.latest).evaluation.as_ref().map(|evaluation| evaluation.alerts.clone())
    }

    pub(super) async fn survey(&self, members: &[RaftMember], view: &View) -> Survey {
        let requests: Vec<_> = members.iter().map(|member| self.fetch(member)).collect();
        let reports = join_all(requests).await;

        let names = members.iter().map(|member| member.name.clone());
        let survey = combine(names.zip(reports).collect(), || AlertLedger::load(view, Timestamp::now()).alerts);
        Survey { n_learners: members.iter().filter(|member| member.learner).count(), ..survey }
    }

    fn current(&self) -> Observation {
        let mut observation = lock(&self.latest).clone();
        if let Some(evaluation) = &mut observation.evaluation {
            evaluation.machine_loss = self.losses.summary();
        }
        observation
    }

    /// Returns `None` if the server does not respond.
    async fn fetch(&self, server: &RaftMember) -> Option<Observation> {
        if server.name == self.name {
            return Some(self.current());
        }

        let request = async {
            let response = self.peers.post(&server.address, PATH, Bytes::new()).await?;
            if !response.status().is_success() {
                return None;
            }
            axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await.ok()
        };
        let body = tokio::time::timeout(PEER_TIMEOUT, request).await.ok()??;
        serde_json::from_slice(&body).ok()
    }
}

impl Survey {
    /// Whether a quorum remains without one more server, even if all those that are not ready are voters.
    pub fn has_spare_server(&self) -> bool {
        let n_voters = self.servers.total - self.n_learners;
        self.servers.ready.saturating_sub(self.n_learners) > n_voters / 2 + 1
    }
}

impl EvaluationPublisher<'_> {
    pub fn publish(&self, evaluation: Option<Evaluation>) {
        lock(&self.0.latest).evaluation = evaluation;
    }
}

impl Drop for EvaluationPublisher<'_> {
    fn drop(&mut self) {
        self.publish(None);
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Observation {
    own: Vec<OpenAlert>,
    evaluation: Option<Evaluation>,
}

/// Combines the reports of the servers. Without an evaluation of the leader, the `stored` alerts take its place.
fn combine(mut reports: Vec<(String, Option<Observation>)>, stored: impl FnOnce() -> Vec<Alert>) -> Survey {
    let mut survey = Survey::default();
    if let Some(evaluation) = reports.iter_mut().find_map(|(_, report)| report.as_mut()?.evaluation.take()) {
        survey.alerts = evaluation.alerts;
        survey.machine_loss = evaluation.machine_loss;
        if !evaluation.has_measured {
            survey.gap = Some("the leader is new, and has not yet measured disks, volumes and certificates");
        }
    } else {
        survey.alerts = stored().into_iter().filter(|alert| alert.ended.is_none()).map(OpenAlert::stored).collect();
        survey.gap = Some("the leader has not reported its checks yet, so new problems may be missing");
    }

    survey.servers.total = reports.len();
    for (name, report) in reports {
        let has_reported = report.is_some();
        survey.alerts.extend(report.into_iter().flat_map(|report| report.own));

        if survey.alerts.iter().any(|open| is_outage_of(&open.alert, &name)) {
            continue;
        }
        if has_reported {
            survey.servers.ready += 1;
        } else {
            survey.unchecked_servers.push(name);
        }
    }
    survey
}

fn is_outage_of(alert: &Alert, server: &str) -> bool {
    let outages = [AlertRule::SERVER_DOWN, AlertRule::SERVER_STALLED, AlertRule::QUORUM_LOST];
    alert.object.name == server && outages.iter().any(|rule| rule.name == alert.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(evaluation: Option<Evaluation>) -> Survey {
        let leader = Observation { own: Vec::new(), evaluation };
        combine(vec![("s1".to_owned(), Some(leader)), ("s2".to_owned(), None)], Vec::new)
    }

    #[test]
    fn a_learner_is_no_spare_server() {
        for (ready, total, n_learners, expected) in
            [(3, 3, 0, true), (2, 3, 0, false), (3, 3, 1, false), (4, 4, 1, true)]
        {
            let survey = Survey { servers: ReadyCount { ready, total }, n_learners, ..Survey::default() };
            assert_eq!(survey.has_spare_server(), expected, "{ready} of {total}, {n_learners} learners");
        }
    }

    #[test]
    fn a_new_leader_and_a_silent_server_are_gaps_in_the_checks() {
        assert!(survey(None).gap.is_some());
        assert!(survey(Some(Evaluation::default())).gap.is_some());

        let settled = survey(Some(Evaluation { has_measured: true, ..Evaluation::default() }));
        assert_eq!(settled.gap, None);
        assert_eq!(settled.unchecked_servers, ["s2"]);
        assert_eq!(settled.servers, ReadyCount { ready: 1, total: 2 });
    }
}
