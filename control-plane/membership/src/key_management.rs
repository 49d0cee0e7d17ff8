//! Commands about the keys of all servers. The server that takes one sends an order to each of them, and collects what
//! they report. Keys are in files and not in the Raft log, because a server needs them before it can read the log.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::to_bytes,
    extract::State,
    middleware,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use copepod_api::{
    NodeReadiness, Status, StatusResult, Timestamp, encryption_status::EncryptionStatus, resource::NODES,
};
use copepod_apiserver::Forwarder;
use copepod_base::task;
use copepod_identity::rotation::{AuthorityStatus, RotationGoal, RotationPhase};
use copepod_rpc::caller_authorization;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    authority_state::AuthorityState, encryption::ServerEncryption, live_authority::LiveAuthority,
    start_check::StartCheck,
};

const ORDER_PATH: &str = "/copepod/v1/key-order";
const ANSWER_MAX: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum KeyOrder {
    Report,
    RotateDataKey,
    Adopt(Box<AuthorityState>),
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyReport {
    encryption: EncryptionStatus,
    authority: AuthorityState,
}

/// By the name of the server.
type KeyReports = BTreeMap<String, Result<KeyReport, String>>;

pub struct KeyManagement {
    /// Of this server.
    pub name: String,
    pub encryption: Arc<ServerEncryption>,
    pub start_check: Arc<StartCheck>,
    pub authority: Arc<LiveAuthority>,
    pub servers: Forwarder,
}

type Context = State<Arc<KeyManagement>>;

/// Returns the route at which this server takes the orders of the others.
pub fn order_router(keys: Arc<KeyManagement>) -> Router {
    let authorize = middleware::from_fn(caller_authorization::authorize_caller);
    Router::new().route(ORDER_PATH, post(take_order)).route_layer(authorize).with_state(keys)
}

/// Returns the routes for administrators.
pub fn router(keys: Arc<KeyManagement>) -> Router {
    Router::new()
        .route("/copepod/v1/encryption", get(encryption_status))
        .route("/copepod/v1/encryption/rotate", post(rotate_data_keys))
        .route("/copepod/v1/ca", get(authority_status))
        .route("/copepod/v1/ca/rotate", post(rotate_authority))
        .with_state(keys)
}

fn respond(answer: StatusResult<serde_json::Value>) -> Response {
    match answer {
        Ok(value) => Json(value).into_response(),
        Err(status) => {
            let code = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            (code, Json(status.to_value())).into_response()
        }
    }
}

fn conflict(why: String) -> Status {
    Status::new(409, "Conflict", why)
}

async fn take_order(State(keys): Context, order: bytes::Bytes) -> Response {
    let Ok(order) = serde_json::from_slice(&order) else { return StatusCode::BAD_REQUEST.into_response() };
    Json((keys.name.clone(), keys.obey(order).await)).into_response()
}

async fn encryption_status(State(keys): Context) -> Response {
    respond(Ok(encryption_of(keys.order_all(KeyOrder::Report).await)))
}

async fn rotate_data_keys(State(keys): Context) -> Response {
    respond(Ok(encryption_of(keys.order_all(KeyOrder::RotateDataKey).await)))
}

async fn authority_status(State(keys): Context) -> Response {
    respond(keys.authority_status(&keys.order_all(KeyOrder::Report).await).map(|status| json!(status)))
}

async fn rotate_authority(State(keys): Context, Json(goal): Json<RotationGoal>) -> Response {
    // It goes on when the client leaves.
    let rotation =
        task::isolated("CA rotation", async move { keys.rotate_authority(goal).await.map(|status| json!(status)) });
    respond(rotation.await.unwrap_or_else(|error| Err(Status::internal(error))))
}

fn encryption_of(reports: KeyReports) -> serde_json::Value {
    let shown = |report: Result<KeyReport, String>| match report {
        Ok(report) => json!(report.encryption),
        Err(why) => json!({ "error": why }),
    };
    reports.into_iter().map(|(name, report)| (name, shown(report))).collect()
}

impl KeyManagement {
    async fn rotate_authority(self: &Arc<Self>, goal: RotationGoal) -> StatusResult<AuthorityStatus> {
        // A server that is cut off may not know all members.
        let is_current = tokio::time::timeout(ANSWER_MAX, self.encryption.replica.linearizable_view()).await.is_ok();
        if !is_current {
            return Err(Status::unavailable("the cluster has no leader"));
        }
        let mut order = KeyOrder::Report;
        loop {
            let reports = self.order_all(order).await;
            let mut states = Vec::new();
            for (name, report) in &reports {
                let hint = "a CA rotation needs all servers; start or remove it, and run the command again";
                let report = report.as_ref().map_err(|why| conflict(format!("server {name}: {why}; {hint}")))?;
                states.push(report.authority.clone());
            }
            let status = self.authority_status(&reports)?;
            let next = AuthorityState::next_step(&states, goal, Timestamp::now()).map_err(Status::internal)?;
            let Some(next) = next else { return Ok(status) };
            let is_begun = states.iter().any(|state| state.phase == RotationPhase::Serving);
            if let Some(node) =
                status.waiting_nodes.first().filter(|_| next.phase == RotationPhase::Serving && !is_begun)
            {
                return Err(conflict(format!("node {node} does not have the new CA yet")));
            }
            order = KeyOrder::Adopt(Box::new(next));
        }
    }

    fn authority_status(&self, reports: &KeyReports) -> StatusResult<AuthorityStatus> {
        let own = self.authority.now();
        let states = reports.values().flatten().map(|report| &report.authority);
        let state = states.max_by_key(|state| state.generation).unwrap_or(&own.state);
        let signer = state.signer().map_err(Status::internal)?;
        let mut status = AuthorityStatus {
            phase: state.phase,
            bundle: signer.certificate_pem().to_owned(),
            signer: signer.fingerprint(),
            since: state.since,
            ..AuthorityStatus::default()
        };
        for (name, report) in reports {
            if !report.as_ref().is_ok_and(|report| report.authority.generation == state.generation) {
                status.servers_behind.push(name.clone());
            }
        }
        let (view, label) = (self.encryption.replica.view(), copepod_identity::bundle_label(&state.node_bundle()));
        let is_rotated = state.generation > 0 && state.phase != RotationPhase::Trusting;
        for node in view.objects(&NODES, None).filter(|_| is_rotated) {
            if node.meta.annotations.get(copepod_nodes::AUTHORITY_ANNOTATION) != Some(label.as_str()) {
                let is_ready = node.node_facts().health == NodeReadiness::Ready;
                let list = if is_ready { &mut status.waiting_nodes } else { &mut status.absent_nodes };
                list.push(node.key.name().to_owned());
            }
        }
        Ok(status)
    }

    async fn obey(self: &Arc<Self>, order: KeyOrder) -> Result<KeyReport, String> {
        let this = self.clone();
        let is_rotation = matches!(order, KeyOrder::RotateDataKey);
        let work = move || match order {
            KeyOrder::Report => Ok(()),
            KeyOrder::RotateDataKey => this.encryption.keys.rotate_data_key().map_err(|error| error.to_string()),
            KeyOrder::Adopt(state) => this.authority.adopt(*state).map_err(|error| error.to_string()),
        };
        task::blocking("key management", work).await.map_err(|error| error.to_string())??;
        // Before the status, as the check may change to a new key.
        let problem = self.start_check.key_problem(is_rotation).await;
        let encryption = self.encryption.clone();
        let status = task::blocking("encryption status", move || encryption.status()).await;
        let status = status.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        Ok(KeyReport {
            authority: self.authority.now().state.clone(),
            encryption: EncryptionStatus { problem, ..status },
        })
    }

    async fn order_all(self: &Arc<Self>, order: KeyOrder) -> KeyReports {
        let mut reports = KeyReports::from([(self.name.clone(), self.obey(order.clone()).await)]);
        let mut others = self.encryption.replica.members();
        others.retain(|member| member.name != self.name);
        let mut asked = Vec::new();
        for member in &others {
            asked.push(tokio::time::timeout(ANSWER_MAX, self.order(&member.address, &order)));
        }
        for (member, answer) in others.iter().zip(futures::future::join_all(asked).await) {
            let report = answer.ok().flatten().filter(|(name, _)| *name == member.name).map(|(_, report)| report);
            let silent = || Err("it is unreachable".to_owned());
            reports.insert(member.name.clone(), report.unwrap_or_else(silent));
        }
        reports
    }

    /// Gives an order to another server. A step of a CA rotation closes connections, which can lose the answer, so an
    /// order that is safe to repeat is sent a second time.
    async fn order(&self, address: &str, order: &KeyOrder) -> Option<(String, Result<KeyReport, String>)> {
        let answer = self.send_order(address, order).await;
        if answer.is_some() || matches!(order, KeyOrder::RotateDataKey) {
            return answer;
        }
        self.send_order(address, order).await
    }

    async fn send_order(&self, address: &str, order: &KeyOrder) -> Option<(String, Result<KeyReport, String>)> {
        let response = self.servers.post(address, ORDER_PATH, serde_json::to_vec(order).ok()?.into()).await?;
        serde_json::from_slice(&to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.ok()?).ok()
    }
}
