//! `/copepod/v1/namespaces/PARENT/previews/NAME`: creates or renews a preview in one transaction, on the leader.

mod opening;
mod unstored;

use axum::{extract::Request, response::Response};
use copepod_api::{Status, StatusResult, Timestamp, User, previews::PreviewRequest};
use http::Method;
pub use opening::PreviewName;
use serde_json::json;

use crate::{
    audit::AuditNotes,
    frontend::ApiFrontend,
    objects::{read, write},
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        query::Query,
        response, users,
    },
};

/// Answers a user who may create this preview.
pub async fn answer(front: &ApiFrontend, request: Request, user: &User, name: &PreviewName) -> StatusResult<Response> {
    if request.method() != Method::POST {
        return Err(Status::method_not_allowed("only POST is supported here"));
    }
    let is_dry_run = match Query::of(request.uri())?.text("dryRun") {
        None => false,
        Some("All") => true,
        Some(other) => return Err(Status::bad_request(format!("dryRun must be All, not {other:?}"))),
    };

    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(user, &parts.headers, body).await?;
    let for_leader = LeaderRequest::new(user, &parts, &body.bytes, is_forwarded);
    let forwarder = front.config.forwarder.as_ref();
    if let ForwardOutcome::Done(response) =
        leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?
    {
        return Ok(response);
    }

    let asked: PreviewRequest = serde_json::from_slice(&body.bytes)
        .map_err(|error| Status::bad_request(format!("failed to read the request body: {error}")))?;

    let _turn = front.preview_opening.lock().await;
    let view = read::view(&*front.store, None).await?;
    let password = copepod_identity::random_uuid();
    let (opened, mut requests) = opening::plan(&view, name, &asked, &password, Timestamp::now())?;

    AuditNotes::current().objects(&view, requests.iter().map(|request| request.target.key()));
    requests.iter_mut().for_each(|request| request.options.dry_run = is_dry_run);
    write::submit(&*front.store, requests).await?;
    Ok(response::value(200, &json!(opened), Encoding::Json))
}
