//! Connections to the other servers: mutual TLS with this server's certificate, one per peer, made when first used.

use std::{sync::Arc, time::Duration};

use copepod_transport::grpc;
use dashmap::DashMap;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// Raft gives up on a peer long before this. It only ends a connection to a machine that is gone, so that a new one is
/// made.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct PeerConnections {
    tls: ClientTlsConfig,
    channels: Arc<DashMap<String, Channel>>,
}

impl PeerConnections {
    pub fn new(authority_pem: &str, certificate_pem: &str, key_pem: &str) -> PeerConnections {
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(authority_pem))
            .identity(Identity::from_pem(certificate_pem, key_pem))
            .domain_name(copepod_identity::SERVER_NAME);
        PeerConnections { tls, channels: Arc::default() }
    }

    /// Never waits: the connection is made with the first call, and made again when it breaks.
    pub fn channel(&self, address: &str) -> Channel {
        if let Some(channel) = self.channels.get(address) {
            return channel.clone();
        }
        let channel = self.dial(address);
        self.channels.insert(address.to_owned(), channel.clone());
        channel
    }

    fn dial(&self, address: &str) -> Channel {
        let endpoint = Endpoint::from_shared(format!("https://{address}"))
            .unwrap_or_else(|_| Endpoint::from_static("https://invalid.invalid"))
            .connect_timeout(KEEP_ALIVE)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true);
        // Without TLS the peer refuses the connection, which is right for an unusable certificate. The cause is in the
        // log.
        let endpoint = endpoint.clone().tls_config(self.tls.clone()).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to load this server's certificate for connections to other servers");
            endpoint
        });
        let address = address.to_owned();
        grpc::connect_lazy(&endpoint, move || grpc::dial_tcp(address.clone()))
    }
}
