//! `/copepod/v1/reboot`: authorizes `copepod reboot`, and brings its commands to the leader.

use axum::{extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{Status, StatusResult, User};
use http::Method;

use crate::{
    frontend::ApiFrontend,
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response, users,
    },
};

/// A reboot also stops what runs outside the cluster, so no permission on Nodes implies it.
pub fn access_request(method: &Method) -> AccessRequest<'static> {
    let verb = if method == Method::GET { "get" } else { "create" };
    AccessRequest::Object(RequestAttributes { verb, group: "copepod.io", resource: "reboots", ..Default::default() })
}

pub async fn answer(front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
    let endpoint = front.config.upgrades.as_ref().ok_or_else(Status::no_such_path)?;
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let http::request::Parts { method, uri, headers, .. } = &parts;

    if method == Method::GET {
        return Ok(response::value(200, &endpoint.reboot_status().await?, Encoding::Json));
    }
    if method != Method::POST {
        return Err(Status::method_not_allowed("only GET and POST are supported here"));
    }

    let body = front.bodies.read(user, headers, body).await?;
    let for_leader = LeaderRequest { user, method, uri, headers, body: &body.bytes, is_forwarded };
    match leader_forwarding::forward_buffered(&*front.store, front.config.forwarder.as_ref(), &for_leader).await? {
        ForwardOutcome::Done(response) => Ok(response),
        ForwardOutcome::Here => Ok(response::value(
            200,
            &endpoint.reboot_command(body.bytes.clone(), user.name.to_string()).await?,
            Encoding::Json,
        )),
    }
}
