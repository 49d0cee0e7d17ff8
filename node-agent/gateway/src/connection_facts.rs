//! What requests and streams know of the client's connection.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
};

use tokio::sync::mpsc;

use crate::{
    client_headers::ClientHeaders,
    client_limit::ClientSeat,
    proxy::Proxy,
    table::{ListenerGroup, ServedListener},
};

/// What requests need to know of their connection.
#[derive(Debug)]
pub struct ConnectionFacts {
    pub client: IpAddr,
    pub port: u16,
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
}

impl ConnectionFacts {
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }
}

impl Drop for ConnectionFacts {
    fn drop(&mut self) {
        self.proxy.metrics().n_connections.fetch_sub(1, Ordering::Relaxed);
    }
}
