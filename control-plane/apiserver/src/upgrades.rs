//! `/copepod/v1/upgrade`: authorizes `copepod upgrade`, and brings its commands to the leader.

use std::time::Duration;

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{Status, StatusResult, User};
use copepod_store::LeaderLocation;
use http::Method;

use crate::{
    frontend::ApiFrontend,
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response, users,
    },
};

/// A leader that has lost power does not close its connections, and the client waits for 30 s.
const LEADER_ANSWER_MAX: Duration = Duration::from_secs(18);

/// An upgrade runs a binary as root on every machine, so no permission on another resource implies it.
pub fn access_request(method: &Method) -> AccessRequest<'static> {
    let verb = if method == Method::GET { "get" } else { "create" };
    AccessRequest::Object(RequestAttributes { verb, group: "copepod.io", resource: "upgrades", ..Default::default() })
}

pub async fn answer(front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
    let upgrades = front.config.upgrades.as_ref().ok_or_else(Status::no_such_path)?;
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let (method, uri, headers) = (&parts.method, &parts.uri, &parts.headers);
    if method == Method::GET {
        // Only the leader reaches nodes. Without one, the status is still worth having.
        let (asks_nodes, leader) = (uri.query() == Some("askNodes=true"), front.store.leader());
        if let (LeaderLocation::At(leader), Some(forwarder)) = (&leader, front.config.forwarder.as_ref())
            && asks_nodes
            && !is_forwarded
        {
            let no_body = Bytes::new();
            let request = LeaderRequest { user, method, uri, headers, body: &no_body, is_forwarded };
            let answer = tokio::time::timeout(LEADER_ANSWER_MAX, forwarder.ask(leader, &request)).await;
            if let Some(response) = answer.ok().flatten().filter(|it| it.status().is_success()) {
                return Ok(response);
            }
        }
        let status = upgrades.status(asks_nodes && leader == LeaderLocation::Here).await;
        return Ok(response::value(200, &status, Encoding::Json));
    }
    if method != Method::POST {
        return Err(Status::method_not_allowed("only GET and POST are supported here"));
    }
    let body = front.bodies.read(user, headers, body).await?;
    let for_leader = LeaderRequest { user, method, uri, headers, body: &body.bytes, is_forwarded };
    match leader_forwarding::forward_buffered(&*front.store, front.config.forwarder.as_ref(), &for_leader).await? {
        ForwardOutcome::Done(response) => Ok(response),
        ForwardOutcome::Here => Ok(response::value(200, &upgrades.command(body.bytes.clone()).await?, Encoding::Json)),
    }
}
