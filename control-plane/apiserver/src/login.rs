//! `/copepod/v1/login`, for callers who have no credentials yet.
//!
//! | request | response |
//! |---|---|
//! | GET | the CA bundle, the OIDC issuers, the default namespace of a User's token, and for authenticated callers the servers' addresses |
//! | POST `{invitation, device}` | a token, once |
//! | POST `{issuer, form}`, and `formerToken` for a renewal | the response of the issuer's token or device authorization endpoint |

use std::{net::SocketAddr, time::Duration};

use axum::{extract::Request, response::Response};
use copepod_api::{
    Key, Patch, Status, StatusResult, User,
    json::{list, text},
    resource::{CONFIG_MAPS, ENDPOINT_SLICES},
};
use copepod_identity::UserToken;
use http::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    audit::{self, AuditNotes},
    auth::{authentication, revocations, tokens},
    callers,
    frontend::ApiFrontend,
    objects::{read, write},
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response, users,
    },
};

/// Limits of a request's body. Refresh tokens and ID tokens have some kilobytes each.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_WAIT_MAX: Duration = Duration::from_secs(5);

/// Enough for a hostname.
const DEVICE_LENGTH_MAX: usize = 64;

#[derive(Deserialize)]
#[serde(untagged)]
enum LoginRequest {
    Invitation {
        invitation: String,
        device: String,
    },
    Oidc {
        issuer: String,
        form: Map<String, Value>,
        #[serde(default, rename = "formerToken")]
        former_token: String,
    },
}

/// `seat` is the request's share of the server.
pub async fn answer(front: &ApiFrontend, request: Request, user: User, seat: impl Send) -> StatusResult<Response> {
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    if parts.method == Method::GET {
        let token = authentication::bearer(&parts.headers).and_then(UserToken::parse);
        return Ok(response::value(200, &describe(front, &user, token).await, Encoding::Json));
    } else if parts.method != Method::POST {
        return Err(Status::method_not_allowed("only GET and POST are supported here"));
    }
    let invalid = || Status::bad_request("expected JSON with invitation and device, or with issuer and form");
    let body = tokio::time::timeout(BODY_WAIT_MAX, axum::body::to_bytes(body, BODY_BYTES_MAX)).await;
    let body = body.ok().and_then(Result::ok).ok_or_else(invalid)?;
    let answer = match serde_json::from_slice::<LoginRequest>(&body).map_err(|_| invalid())? {
        LoginRequest::Oidc { issuer, form, former_token } => {
            // Waiting for a provider has a limit of its own.
            drop(seat);
            front.config.oidc.relay(&issuer, &form, &former_token).await?
        }
        LoginRequest::Invitation { invitation, device } => {
            let invited =
                UserToken::parse(&invitation).map(|token| User { name: token.user.into(), ..User::default() });
            invited
                .iter()
                .for_each(|user| AuditNotes::current().object(&Key::new(tokens::user::USERS, "", user.name.clone())));
            let for_leader = LeaderRequest::new(&user, &parts, &body, is_forwarded);
            let forwarder = front.config.forwarder.as_ref();
            if let ForwardOutcome::Done(response) =
                leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?
            {
                invited.iter().filter(|_| response.status().is_success()).for_each(audit::note_user);
                return Ok(response);
            }
            let answer = redeem(front, &invitation, &device).await?;
            invited.iter().for_each(audit::note_user);
            answer
        }
    };
    Ok(response::value(200, &answer, Encoding::Json))
}

async fn describe(front: &ApiFrontend, user: &User, token: Option<UserToken>) -> Value {
    let issuers = front.config.oidc.offers().await;
    let view = front.store.view();
    let bundle = view.object(&Key::new(CONFIG_MAPS, "kube-system", "kube-root-ca.crt"));
    let credential = token.and_then(|token| tokens::user::find(&view, &token));
    let is_authenticated = &*user.name != users::ANONYMOUS;
    let servers = view.object(&Key::new(ENDPOINT_SLICES, "default", "kubernetes")).filter(|_| is_authenticated);

    json!({
        "ca": bundle.map(|bundle| &bundle.value()["data"]["ca.crt"]), "issuers": issuers,
        "namespace": credential.map(|(_, credential)| &credential["namespace"]),
        "servers": servers.map(|slice| server_addresses(slice.value())),
    })
}

/// Returns the `host:port` of each server in the EndpointSlice of the Service `kubernetes`.
fn server_addresses(slice: &Value) -> Vec<String> {
    let Some(port) = slice["ports"][0]["port"].as_u64().and_then(|port| u16::try_from(port).ok()) else {
        return Vec::new();
    };

    list(&slice["endpoints"])
        .iter()
        .filter_map(|endpoint| text(&endpoint["addresses"][0]).parse().ok())
        .map(|address| SocketAddr::new(address, port).to_string())
        .collect()
}

/// Replaces the invitation in its User with a new token.
async fn redeem(front: &ApiFrontend, invitation: &str, device: &str) -> StatusResult<Value> {
    let used = || {
        let why = "the invitation has been used, has expired or was removed; ask an administrator for a new one";
        Status::new(401, "Unauthorized", why)
    };
    let invitation = UserToken::parse(invitation).filter(|token| token.is_invitation).ok_or_else(used)?;
    let view = read::view(&*front.store, None).await?;
    let (_, invited) = tokens::user::find(&view, &invitation).ok_or_else(used)?;
    revocations::check(&view, &User { name: invitation.user.as_str().into(), ..User::default() })?;
    let token = UserToken::mint(&invitation.user, false);
    let device: String = device.chars().filter(|letter| !letter.is_control()).take(DEVICE_LENGTH_MAX).collect();
    let mut credential = json!({"hash": token.hash(), "device": device});
    if let Some(namespace) = invited.get("namespace") {
        credential["namespace"] = namespace.clone();
    }
    // The removal fails if another request has used the invitation in the meantime.
    let patch = json!([
        {"op": "remove", "path": format!("/spec/credentials/{}", invitation.id())},
        {"op": "add", "path": format!("/spec/credentials/{}", token.id()), "value": credential},
    ]);
    let written = write::submit(&*front.store, vec![callers::patch_user(&token.user, "", Patch::Json(patch))]).await;
    written.map_err(|status| match tokens::user::find(&front.store.view(), &invitation) {
        Some(_) => status,
        None => used(),
    })?;
    Ok(json!({"user": token.user, "token": token.text, "namespace": invited["namespace"]}))
}
