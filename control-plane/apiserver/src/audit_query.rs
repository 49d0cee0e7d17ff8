//! `/copepod/v1/audit`: searches the audit logs of all servers. It needs the verb `post` on that path.

use std::sync::Arc;

use axum::{body::to_bytes, extract::Request, response::Response};
use copepod_api::{Status, StatusResult, User, audit::AuditQuery};
use copepod_audit::AuditLog;
use copepod_base::task;
use serde_json::{Value, json};

use crate::{
    frontend::ApiFrontend,
    requests::{leader_forwarding::LeaderRequest, negotiation::Encoding, response, users},
};

/// Twice what a server's search returns at most.
const ANSWER_BYTES_MAX: usize = 32 << 20;

/// What the API server needs to search audit logs.
#[derive(Clone)]
pub struct AuditSource {
    /// The name of this server.
    pub server: String,
    /// `None` if this server keeps no log.
    pub log: Option<Arc<AuditLog>>,
    /// The name and `host:port` of the other servers.
    pub peers: Arc<dyn Fn() -> Vec<(String, String)> + Send + Sync>,
}

/// Answers with an object that has an `AuditAnswer`, or an `error`, for each server's name.
pub async fn answer(front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
    let source = front.config.audit.clone().ok_or_else(Status::no_such_path)?;
    if request.method() != http::Method::POST {
        return Err(Status::method_not_allowed("only POST is supported here"));
    }
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(user, &parts.headers, body).await?;
    let query: AuditQuery =
        serde_json::from_slice(&body.bytes).map_err(|error| Status::bad_request(format!("invalid query: {error}")))?;
    let turn = front.history_readers.take(user).await?;
    let log = source.log;
    let own = task::blocking("audit query", move || {
        let _turn = turn;
        match log.map(|log| log.search(&query)) {
            Some(Ok(answer)) => json!(answer),
            Some(Err(error)) => json!({"error": format!("cannot read its audit log: {error}")}),
            None => json!({"error": "its audit log is turned off"}),
        }
    });

    let (method, uri, headers) = (&parts.method, &parts.uri, &parts.headers);
    let forwarded = LeaderRequest { user, method, uri, headers, body: &body.bytes, is_forwarded };
    let peers = if is_forwarded { Vec::new() } else { (source.peers)() };
    let mut asked = Vec::new();
    for (name, address) in &peers {
        asked.push(ask(front, name, address, &forwarded));
    }
    let mut answers = json!({});
    for ((name, _), answer) in peers.iter().zip(futures::future::join_all(asked).await) {
        answers[name] = answer.unwrap_or_else(|| json!({"error": "it is unreachable"}));
    }
    answers[&source.server] = own.await.map_err(Status::internal)?;
    Ok(response::value(200, &answers, Encoding::Json))
}

async fn ask(front: &ApiFrontend, name: &str, address: &str, request: &LeaderRequest<'_>) -> Option<Value> {
    let response = front.config.forwarder.as_ref()?.ask(address, request).await?;
    let bytes = to_bytes(response.into_body(), ANSWER_BYTES_MAX).await.ok()?;
    serde_json::from_slice::<Value>(&bytes).ok()?.get_mut(name).filter(|it| it.is_object()).map(Value::take)
}
