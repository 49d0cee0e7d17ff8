//! Proxies requests to extension API servers. `extensions/aggregation.rs` finds them and connects to them.

use axum::{body::Body, extract::Request, response::Response};
use copepod_api::{Status, StatusResult, User};
use copepod_base::task;
use copepod_transport::http1;
use http::StatusCode;

use crate::{
    extensions::aggregation::{api_services::RemoteApiServer, connect},
    frontend::ApiFrontend,
    nodes::proxy,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        users,
    },
};

/// Proxies a request to the extension API server on behalf of the user.
pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    remote: &RemoteApiServer,
) -> StatusResult<Response> {
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    if !remote.is_available {
        return Err(Status::unavailable("service unavailable"));
    }
    let place = front.stream_limiter.take()?;
    let view = read::view(&*front.store, None).await?;
    let failed = |why: String| Status::unavailable(format!("error trying to reach service: {why}"));
    let connection = connect(&view, &*front.tunnels, remote);
    let handshake = http1::handshake(connection.await.map_err(failed)?).await;
    let (mut sender, connection) = handshake.map_err(|error| failed(error.to_string()))?;
    task::isolated("extension connection", async move {
        let _ = connection.await;
        drop(place);
    });
    let path = request.uri().path().to_owned();
    let (mut passed_on, client) = proxy::forwarded_request(request, "", &path, &remote.host())?;
    users::write_user_headers(user, passed_on.headers_mut())?;
    let mut answered = sender.send_request(passed_on).await.map_err(|error| failed(error.to_string()))?;
    if answered.status() == StatusCode::SWITCHING_PROTOCOLS {
        http1::splice(client, hyper::upgrade::on(&mut answered));
        return Ok(answered.map(Body::new));
    }
    let mut response = answered.map(Body::new);
    proxy::remove_hop_by_hop_headers(response.headers_mut(), false);
    Ok(response)
}
