//! A client for URLs, which opens connections and keeps them for further requests.

use std::time::Duration;

use http::{Request, Uri};
use hyper_rustls::HttpsConnector;
pub use hyper_util::client::legacy::{Error, ResponseFuture};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use tokio::net::TcpStream;
use tower::{BoxError, ServiceExt, util::BoxCloneSyncService};

use crate::{Body, BoxBody, box_body};

/// Leads to the host of a URL, directly or through a proxy.
pub type TcpConnector = BoxCloneSyncService<Uri, TokioIo<TcpStream>, BoxError>;

/// Connects to the host itself. `timeout` is for that alone, without TLS.
pub fn direct(timeout: Option<Duration>) -> TcpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    // Else a request behind another one waits 40 ms for the server's acknowledgement.
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(timeout);
    TcpConnector::new(tcp.map_err(BoxError::from))
}

#[derive(Clone)]
pub struct PooledClient(Client<HttpsConnector<TcpConnector>, BoxBody>);

impl PooledClient {
    pub fn new(connector: HttpsConnector<TcpConnector>) -> PooledClient {
        PooledClient(Client::builder(TokioExecutor::new()).build(connector))
    }

    pub fn request(&self, request: Request<impl Body>) -> ResponseFuture {
        self.request_boxed(request.map(box_body))
    }

    fn request_boxed(&self, request: Request<BoxBody>) -> ResponseFuture {
        self.0.request(request)
    }
}
