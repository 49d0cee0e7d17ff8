//! A client for URLs, which opens connections and keeps them for further requests.

use std::{net::SocketAddr, time::Duration};

use http::{Request, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
pub use hyper_util::client::legacy::{Error, ResponseFuture};
use hyper_util::{
    client::{
        legacy::{Client, connect::HttpConnector},
        proxy::matcher::Matcher,
    },
    rt::{TokioExecutor, TokioIo},
};
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tower::{BoxError, ServiceExt, service_fn, util::MapErr};

pub use crate::proxy::TcpConnector;
use crate::{Body, BoxBody, box_body, proxy, tls::TlsFailure};

/// A server on another continent accepts a connection within a second or two.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the host itself. `timeout` is for that alone, without TLS.
pub fn direct(timeout: Option<Duration>) -> TcpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // Else a request behind another one waits 40 ms for the server's acknowledgement.
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(timeout);
    TcpConnector::new(tcp.map_err(BoxError::from))
}

type ExplainingConnector = MapErr<HttpsConnector<TcpConnector>, fn(BoxError) -> BoxError>;

fn explain(error: BoxError) -> BoxError {
    TlsFailure::within(&*error).map_or(error, BoxError::from)
}

#[derive(Clone)]
pub struct PooledClient(Client<ExplainingConnector, BoxBody>);

impl PooledClient {
    /// A client for services outside the cluster, which follows the proxy variables. `connect_timeout` overrides the
    /// default of ten seconds.
    pub fn external(tls: ClientConfig, connect_timeout: Option<Duration>) -> PooledClient {
        let tcp = proxy::connector(direct(connect_timeout.or(Some(CONNECT_TIMEOUT))), Matcher::from_env());
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        PooledClient::new(https.wrap_connector(tcp))
    }

    /// A client that connects only to these addresses, whatever the host of a URL resolves to, and through no proxy.
    pub fn pinned(tls: ClientConfig, addresses: Vec<SocketAddr>) -> PooledClient {
        let tcp = TcpConnector::new(service_fn(move |_: Uri| {
            let addresses = addresses.clone();
            async move { Ok::<_, BoxError>(TokioIo::new(TcpStream::connect(&addresses[..]).await?)) }
        }));
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        PooledClient::new(https.wrap_connector(tcp))
    }

    pub fn new(connector: HttpsConnector<TcpConnector>) -> PooledClient {
        PooledClient(Client::builder(TokioExecutor::new()).build(ExplainingConnector::new(connector, explain)))
    }

    pub fn request(&self, request: Request<impl Body>) -> ResponseFuture {
        self.request_boxed(request.map(box_body))
    }

    fn request_boxed(&self, request: Request<BoxBody>) -> ResponseFuture {
        self.0.request(request)
    }
}
