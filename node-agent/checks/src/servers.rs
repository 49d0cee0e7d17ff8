//! Whether the servers that the machine is to join can be reached. No credential is sent.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use copepod_api::{Timestamp, time::SignedDuration};
use copepod_identity::{BACKDATED_BY, SERVER_NAME, pinned_client_config};
use copepod_linux::server_connection;
use copepod_transport::{http1, tls::ServerTrust};
use futures::future::select_ok;
use http::{Request, header};
use http_body_util::Empty;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{CheckOutcome, MachineCheck, threads::in_thread};

const NAME: &str = "servers";

/// For all steps together, so that the whole check stays below five seconds.
const ANSWER_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct ServersToReach {
    /// `HOST:PORT`. One that answers is enough.
    pub addresses: Vec<String>,
    /// The fingerprint of the cluster's CA, from a join token.
    pub fingerprint: Option<String>,
}

#[derive(Default)]
pub struct ServersOutcome {
    pub check: Option<MachineCheck>,
    /// How far this machine's clock is ahead of the server's.
    pub clock_offset: Option<SignedDuration>,
}

pub async fn check(servers: Option<&ServersToReach>) -> ServersOutcome {
    let Some(servers) = servers.filter(|servers| !servers.addresses.is_empty()) else {
        return ServersOutcome::default();
    };
    let deadline = Instant::now() + ANSWER_MAX;
    let attempts = servers.addresses.iter().map(|address| Box::pin(reach(address, servers, deadline)));
    match select_ok(attempts).await {
        Ok((outcome, _)) => outcome,
        Err(failure) => ServersOutcome { check: Some(failure), clock_offset: None },
    }
}

async fn reach(address: &str, servers: &ServersToReach, deadline: Instant) -> Result<ServersOutcome, MachineCheck> {
    let unreachable = |found, fix: &str| MachineCheck {
        outcome: CheckOutcome::Unreachable,
        ..MachineCheck::failed(NAME, found, fix)
    };
    let name = address.to_owned();
    let resolved = within(deadline, async { in_thread(move || name.to_socket_addrs()).await? }).await;
    let sockets: Vec<SocketAddr> = resolved
        .map_err(|error| {
            let fix = "correct the name or /etc/resolv.conf, or use the server's IP address";
            unreachable(format!("cannot resolve {address}: {error}"), fix)
        })?
        .collect();
    let stream = within(deadline, server_connection::connect(&sockets, None)).await.map_err(|error| {
        let fix = match error.kind() {
            io::ErrorKind::ConnectionRefused => "start the server, or correct its address and port",
            io::ErrorKind::NetworkUnreachable => "add a route to the server, or correct its address",
            _ => "check that the server is on, and open its TCP port in its firewall and security group",
        };
        unreachable(format!("cannot connect to {address}: {error}"), fix)
    })?;
    let clock_offset = within(deadline, clock_offset(stream)).await.map_err(|error| {
        let found = format!("{address} accepts connections, but does not answer over HTTPS: {error}");
        unreachable(found, "correct the port; a load balancer in front of servers must pass TCP through")
    })?;
    // With a clock that is far off, every certificate is refused.
    let can_verify = clock_offset.is_none_or(|offset| offset.unsigned_abs() < BACKDATED_BY);
    if let Some(config) =
        servers.fingerprint.as_deref().filter(|_| can_verify).and_then(|it| pinned_client_config(it).ok())
        && let Ok(stream) = within(deadline, server_connection::connect(&sockets, None)).await
        && let Err(error) = within(deadline, handshake(config, stream)).await
        && error.kind() == io::ErrorKind::InvalidData
    {
        let found = format!("{address} is not a server of the cluster that issued the token: {error}");
        let fix = "correct the address, or run `copepod token create` on that server";
        return Err(MachineCheck::failed(NAME, found, fix));
    }
    Ok(ServersOutcome { check: Some(MachineCheck::passed(NAME, format!("{address} answers"))), clock_offset })
}

async fn within<T>(deadline: Instant, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout_at(deadline, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

async fn handshake(config: ClientConfig, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

/// The certificate is not verified, because that needs the right time.
async fn clock_offset(stream: TcpStream) -> io::Result<Option<SignedDuration>> {
    let stream = handshake(ServerTrust::any().config(), stream).await?;
    let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
    let request = Request::get("/version").header(header::HOST, SERVER_NAME).body(Empty::<Bytes>::new());
    let response = sender.send_request(request.map_err(io::Error::other)?);
    let driven = async {
        // The end of the connection ends the request too, with its response or an error.
        let _ = connection.await;
        std::future::pending().await
    };
    let response = tokio::select! {
        response = response => response.map_err(io::Error::other)?,
        never = driven => never,
    };
    let date = response.headers().get(header::DATE).and_then(|date| date.to_str().ok());
    let date: Option<SystemTime> = date.and_then(|date| httpdate::parse_http_date(date).ok());
    Ok(date.and_then(|date| Timestamp::try_from(date).ok()).map(|date| Timestamp::now().duration_since(date)))
}
