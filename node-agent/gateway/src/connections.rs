//! A client's connection: which gateway and listener it is for, and what is spoken there.

mod original_destination;
mod recorded_stream;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use copepod_routes::ListenerProtocol;
use http::HeaderValue;
use hyper::service::service_fn;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use recorded_stream::RecordedStream;
use rustls::server::Acceptor;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use crate::{
    client_limit::ClientSeat,
    proxy::Proxy,
    streams,
    table::{ListenerGroup, RoutingTable, ServedListener, ServedPort},
    tls::{acme, clients},
};

/// Who has not sent the head of a request by then is not going to.
const HEAD_MAX: Duration = Duration::from_secs(30);
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Room for bodies that come before they are read: for clients that are far away, and not for all to fill.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1 << 20;

/// What requests need to know of their connection.
#[derive(Debug)]
pub struct ConnectionFacts {
    pub client: IpAddr,
    pub client_text: HeaderValue,
    pub port: u16,
    pub port_text: HeaderValue,
    /// In the table of ports.
    pub port_key: String,
    pub tls: Option<TlsFacts>,
    pub proxy: Arc<Proxy>,
    /// Held for as long as the connection is there, in whatever protocol.
    _held: (ClientSeat, mpsc::Sender<()>),
}

#[derive(Debug)]
pub struct TlsFacts {
    pub group: Arc<ListenerGroup>,
    pub listener: Arc<ServedListener>,
    /// As a header has it.
    client_certificate: Option<HeaderValue>,
}

impl ConnectionFacts {
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub fn client_certificate(&self) -> Option<&HeaderValue> {
        self.tls.as_ref()?.client_certificate.as_ref()
    }
}

impl Drop for ConnectionFacts {
    fn drop(&mut self) {
        self.proxy.metrics().n_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Serves a connection to its end. `drain` says that it should come soon.
pub async fn serve(
    stream: std::net::TcpStream,
    client: SocketAddr,
    port: u16,
    proxy: Arc<Proxy>,
    held: (ClientSeat, mpsc::Sender<()>),
    drain: watch::Receiver<bool>,
) {
    // From here on the thread that serves it hears of it.
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let _ = stream.set_nodelay(true);
    let table = proxy.table();
    let gateway = match table.has_addresses() {
        true => original_destination::of(&stream).and_then(|dialled| table.gateway_at(dialled.ip()).cloned()),
        false => None,
    };
    let port_key = format!("{}:{port}", gateway.as_deref().unwrap_or_default());
    // Another gateway has this port, and at this address nobody.
    let Some(served) = table.port(&port_key).cloned() else { return };
    proxy.metrics().n_connections.fetch_add(1, Ordering::Relaxed);
    let client = client.ip().to_canonical();
    let text = |text: String| HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""));
    let facts = ConnectionFacts {
        client,
        client_text: text(client.to_string()),
        port,
        port_text: HeaderValue::from(port),
        port_key,
        tls: None,
        proxy,
        _held: held,
    };
    let done = match (served.has_tls, served.is_stream) {
        // Boxed, so that a plain connection is not spread over the room of the others.
        (true, _) => Box::pin(serve_tls(stream, &served, table, facts, drain)).await,
        (false, true) => Box::pin(serve_stream(stream, &served, table, &facts)).await,
        (false, false) => {
            drop(table);
            serve_http(stream, facts, drain).await
        }
    };
    if let Err(error) = done {
        tracing::debug!(%error, %client, "a connection of the gateway");
    }
}

async fn serve_stream(
    stream: TcpStream,
    port: &ServedPort,
    table: Arc<RoutingTable>,
    facts: &ConnectionFacts,
) -> io::Result<()> {
    let group = port.patterns.matching("").next();
    let listeners = group.iter().flat_map(|group| &group.listeners);
    let mut listeners = listeners.filter(|listener| listener.protocol == ListenerProtocol::Tcp);
    let listener = listeners.find(|listener| table.stream(&listener.name, "").is_some());
    let listener = listener.map_or("", |listener| &listener.name);
    streams::lead(stream, Bytes::new(), (listener, ""), table, facts).await
}

async fn serve_tls(
    stream: TcpStream,
    port: &ServedPort,
    table: Arc<RoutingTable>,
    mut facts: ConnectionFacts,
    drain: watch::Receiver<bool>,
) -> io::Result<()> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), RecordedStream::new(stream));
    let mut start = timeout(HANDSHAKE_MAX, hello).await??;
    let name = start.client_hello().server_name().unwrap_or_default().to_ascii_lowercase();
    if acme::is_challenge(&start.client_hello())
        && let Some(proof) = table.challenge(&name)
    {
        let settings = acme::settings(&name, proof).map_err(io::Error::other)?;
        start.io.forget();
        return timeout(HANDSHAKE_MAX, async { start.into_stream(settings).await?.shutdown().await }).await?;
    }
    let Some((group, listener)) = table.find_listener(port, &name) else {
        return Err(io::Error::other(format!("no listener is for {name}")));
    };
    if listener.protocol == ListenerProtocol::TlsPassthrough {
        let (stream, first) = start.io.into_parts();
        return streams::lead(stream, first, (&listener.name, &name), table, &facts).await;
    }
    let settings = listener.tls.as_ref().ok_or_else(|| io::Error::other("the listener cannot speak TLS"))?;
    let certificates = table.certificates(&listener, &name);
    let certificate = clients::choose(&certificates, &start.client_hello()).unwrap_or(&facts.proxy.self_signed);
    let settings = clients::with_certificate(settings, certificate.clone());
    start.io.forget();
    let stream = timeout(HANDSHAKE_MAX, start.into_stream(settings)).await??;
    if listener.protocol == ListenerProtocol::Tls {
        return streams::lead(stream, Bytes::new(), (&listener.name, &name), table, &facts).await;
    }
    drop(table);
    facts.tls = Some(TlsFacts { client_certificate: shown_certificate(&stream, &listener), group, listener });
    serve_http(stream, facts, drain).await
}

async fn is_over(drain: &mut watch::Receiver<bool>) {
    let _ = drain.wait_for(|drain| *drain).await;
}

/// As RFC 9440 has it, for pods that want to know who asks.
fn shown_certificate(stream: &TlsStream<RecordedStream>, listener: &ServedListener) -> Option<HeaderValue> {
    listener.client_validation.as_ref()?;
    let certificate = stream.get_ref().1.peer_certificates()?.first()?;
    HeaderValue::try_from(format!(":{}:", BASE64_STANDARD.encode(certificate))).ok()
}

async fn serve_http<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    facts: ConnectionFacts,
    mut drain: watch::Receiver<bool>,
) -> io::Result<()> {
    let facts = Arc::new(facts);
    let answer = service_fn(move |request| {
        let facts = facts.clone();
        async move { Ok::<_, std::convert::Infallible>(facts.proxy.answer(request, &facts).await) }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HEAD_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .enable_connect_protocol();
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), answer);
    let is_draining = drain.clone();
    let over = is_over(&mut drain);
    tokio::pin!(connection, over);
    let mut is_heard = false;
    let done = std::future::poll_fn(|cx| {
        if let Poll::Ready(done) = connection.as_mut().poll(cx) {
            return Poll::Ready(Some(done));
        }
        // It wakes this task for as long as that lives, so it need not be asked again with each piece of each request.
        if !std::mem::replace(&mut is_heard, true) || is_draining.has_changed().unwrap_or(true) {
            return over.as_mut().poll(cx).map(|()| None);
        }
        Poll::Pending
    });
    let done = match done.await {
        Some(done) => done,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    done.map_err(io::Error::other)
}
