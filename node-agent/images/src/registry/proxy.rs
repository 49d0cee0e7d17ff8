//! Connects to registries, through a proxy if the environment names one.
//!
//! `HTTPS_PROXY`, `ALL_PROXY` and `NO_PROXY` mean what they mean for curl. Unencrypted connections do not use the
//! proxy: they go to loopback or to a mirror nearby, and a proxy should not read them.

use std::{
    error::Error,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use copepod_transport::pool::{self, TcpConnector};
use http::Uri;
use hyper_util::{
    client::{legacy::connect::proxy::Tunnel, proxy::matcher::Matcher},
    rt::TokioIo,
};
use tokio::net::TcpStream;
use tower::Service;

use crate::registry::hosts::is_loopback;

/// A registry on another continent accepts a connection within a second or two. After this time it is better to try a
/// mirror.
const CONNECT_MAX: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;
type Connecting = Pin<Box<dyn Future<Output = Result<TokioIo<TcpStream>, Failure>> + Send>>;

#[derive(Clone)]
pub(crate) struct ProxyConnector {
    direct: TcpConnector,
    matcher: std::sync::Arc<Matcher>,
}

impl ProxyConnector {
    pub fn new(connect_timeout: Option<Duration>) -> ProxyConnector {
        let direct = pool::direct(Some(connect_timeout.unwrap_or(CONNECT_MAX)));
        ProxyConnector { direct, matcher: Matcher::from_env().into() }
    }
}

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<TcpStream>;
    type Error = Failure;
    type Future = Connecting;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        self.direct.poll_ready(context)
    }

    fn call(&mut self, target: Uri) -> Connecting {
        let direct = target.scheme_str() != Some("https") || target.host().is_none_or(is_loopback);
        let proxy = if direct { None } else { self.matcher.intercept(&target) };
        let Some(proxy) = proxy else { return self.direct.call(target) };
        let through = proxy.uri().clone();
        if through.scheme_str() != Some("http") {
            let failure = format!("unsupported proxy {through}: only http:// proxies are supported");
            return Box::pin(async move { Err(failure.into()) });
        }
        let mut tunnel = Tunnel::new(through.clone(), self.direct.clone());
        if let Some(login) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(login.clone());
        }
        let connecting = tunnel.call(target);
        Box::pin(async move { connecting.await.map_err(|error| format!("the proxy {through}: {error}").into()) })
    }
}
