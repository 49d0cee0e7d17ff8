//! What requests and streams know of the client's connection.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::sync::mpsc;

use crate::{
    auth_files::ShownCertificates,
    client_headers::ClientHeaders,
    client_limit::ClientSeat,
    proxy::Proxy,
    table::{ListenerGroup, ServedListener},
};

/// What requests need to know of their connection.
#[derive(Debug)]
pub struct ConnectionFacts {
    pub client: IpAddr,
    /// That the client has dialled.
    pub port: u16,
    /// A load balancer has ended the client's TLS, as the PROXY protocol tells by port 443.
    pub is_offloaded: bool,
    /// How long an HTTP/1 connection stays open between requests.
    pub idle_timeout: Duration,
    /// `None` until it is known that HTTP is spoken.
    pub headers: Option<Arc<ClientHeaders>>,
    /// In the table of ports.
    pub port_key: String,
    pub tls: Option<TlsFacts>,
    pub proxy: Arc<Proxy>,
    /// Held for as long as the connection is there, in whatever protocol.
    pub(crate) _held: (ClientSeat, mpsc::Sender<()>),
}

#[derive(Debug)]
pub struct TlsFacts {
    pub group: Arc<ListenerGroup>,
    pub listener: Arc<ServedListener>,
    /// `None` unless the rule of an Ingress's host has had the client asked for them.
    pub certificates: Option<Box<ShownCertificates>>,
}

impl ConnectionFacts {
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub fn is_https(&self) -> bool {
        self.is_tls() || self.is_offloaded
    }
}

impl Drop for ConnectionFacts {
    fn drop(&mut self) {
        self.proxy.metrics().n_connections.fetch_sub(1, Ordering::Relaxed);
    }
}
