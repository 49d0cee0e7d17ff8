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
use copepod_api::{ClusterLevel, Status, StatusResult};
use copepod_apiserver::Forwarder;
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{
    caller_authorization,
    encryption::{EncryptionStatus, ServerEncryption},
};

const ORDER_PATH: &str = "/copepod/v1/key-order";
const ANSWER_MAX: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum KeyOrder {
    Report,
    RotateDataKey,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyReport {
    encryption: EncryptionStatus,
}

/// By the name of the server.
type KeyReports = BTreeMap<String, Result<KeyReport, String>>;

pub struct KeyManagement {
    /// Of this server.
    pub name: String,
    pub encryption: Arc<ServerEncryption>,
    pub servers: Forwarder,
}

type Context = State<Arc<KeyManagement>>;

pub fn router(keys: KeyManagement) -> Router {
    Router::new()
        .route(ORDER_PATH, post(take_order))
        .route("/copepod/v1/encryption", get(encryption_status))
        .route("/copepod/v1/encryption/rotate", post(rotate_data_keys))
        .route_layer(middleware::from_fn(caller_authorization::authorize_caller))
        .with_state(Arc::new(keys))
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
    respond(match keys.require_level("encryption at rest") {
        Ok(()) => Ok(encryption_of(keys.order_all(KeyOrder::RotateDataKey).await)),
        Err(status) => Err(status),
    })
}

fn encryption_of(reports: KeyReports) -> serde_json::Value {
    let shown = |report: Result<KeyReport, String>| match report {
        Ok(report) => json!(report.encryption),
        Err(why) => json!({ "error": why }),
    };
    reports.into_iter().map(|(name, report)| (name, shown(report))).collect()
}

impl KeyManagement {
    fn require_level(&self, what: &str) -> StatusResult<()> {
        self.encryption.replica.view().level().require(ClusterLevel::TWO, what).map_err(conflict)
    }

    async fn obey(self: &Arc<Self>, order: KeyOrder) -> Result<KeyReport, String> {
        let this = self.clone();
        let work = move || -> Result<KeyReport, String> {
            match order {
                KeyOrder::Report => (),
                KeyOrder::RotateDataKey => this.encryption.keys.rotate_data_key().map_err(|error| error.to_string())?,
            }
            Ok(KeyReport { encryption: this.encryption.status().map_err(|error| error.to_string())? })
        };
        tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.to_string()))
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
            let silent = || Err("it is unreachable, or runs an older version".to_owned());
            reports.insert(member.name.clone(), report.unwrap_or_else(silent));
        }
        reports
    }

    async fn order(&self, address: &str, order: &KeyOrder) -> Option<(String, Result<KeyReport, String>)> {
        let response = self.servers.post(address, ORDER_PATH, serde_json::to_vec(order).ok()?.into()).await?;
        serde_json::from_slice(&to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.ok()?).ok()
    }
}
