//! Relays an administrator's connection to another server, so that a client needs only one address.
//!
//! A forwarded request would lose the caller's client certificate. So this server only copies bytes, and the client runs
//! TLS with the other server through them. That server authenticates and audits the caller itself. The target is a
//! member's name, never an address. No server requests a relay, so there are no loops.

use std::{io, time::Duration};

use axum::{
    extract::{Path, Request, State},
    response::{IntoResponse, Response},
};
use copepod_api::Status;
use copepod_base::task;
use copepod_rpc::refusal;
use http::{
    StatusCode,
    header::{CONNECTION, UPGRADE},
};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::timeout};

use super::MembersApiState;

const PROTOCOL: &str = "copepod-relay";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Ends a relay to a machine that has lost power, and therefore closes no connection.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(5)).with_interval(Duration::from_secs(3)).with_retries(5);

/// Upgrades the request's connection to one with the named server. It needs no quorum.
pub(super) async fn open(State(context): MembersApiState, Path(name): Path<String>, mut request: Request) -> Response {
    let is_requested = request.headers().get(UPGRADE).is_some_and(|protocol| protocol == PROTOCOL);
    let Some(client) = request.extensions_mut().remove::<OnUpgrade>().filter(|_| is_requested) else {
        return refusal(&Status::bad_request(format!("this path requires HTTP/1.1 with `Upgrade: {PROTOCOL}`")));
    };

    let members = context.replica.members();
    let Some(member) = members.iter().find(|member| member.name == name) else {
        return refusal(&Status::new(404, "NotFound", format!("server {name:?} not found")));
    };
    let server = match connect(&member.address).await {
        Ok(server) => server,
        Err(error) => {
            let message = format!("server {} cannot connect to {name} at {}: {error}", context.name, member.address);
            return refusal(&Status::unavailable(message));
        }
    };

    let relay = context.relays.track_future(async move {
        if let Err(error) = copy_until_closed(client, server).await {
            tracing::debug!(server = %name, %error, "a relayed connection broke");
        }
    });
    task::isolated("relayed connection", relay);

    (StatusCode::SWITCHING_PROTOCOLS, [(CONNECTION, "Upgrade"), (UPGRADE, PROTOCOL)]).into_response()
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
    Ok(stream)
}

/// Copies in both directions until either side closes. A frozen server would never close its half.
async fn copy_until_closed(client: OnUpgrade, mut server: TcpStream) -> io::Result<()> {
    let client = TokioIo::new(client.await.map_err(io::Error::other)?);
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_server, mut to_server) = server.split();

    tokio::select! {
        copied = tokio::io::copy(&mut from_client, &mut to_server) => copied.map(drop),
        copied = tokio::io::copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}
