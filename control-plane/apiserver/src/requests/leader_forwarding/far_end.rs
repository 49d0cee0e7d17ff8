//! Breaks a forwarded stream when the server at its far end is gone.
//!
//! A machine that loses power or is cut off closes no connection, and the kernel of a frozen process even answers
//! keepalives. But the other servers notice, and elect another leader. A server that has merely handed over keeps its
//! streams, so that a change of leader ends no shell.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use copepod_store::ClusterStore;
use futures::{FutureExt, future::BoxFuture};
use http::Request;
use http_body_util::Full;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Forwarder, is_replaced};
use crate::requests::stalls;

/// How often a former leader is asked whether it is ready.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// It answers from memory.
const PROBE_MAX: Duration = Duration::from_secs(4);

/// A connection to a server, which fails when that server or this one is not ready any more.
pub struct FarEnd<S> {
    stream: S,
    /// `None` once it has returned.
    until_gone: Option<BoxFuture<'static, ()>>,
}

impl<S> FarEnd<S> {
    pub fn new(stream: S, server: String, store: Arc<dyn ClusterStore>, forwarder: Forwarder) -> FarEnd<S> {
        let until_gone = async move {
            let until_failed = async {
                while !is_replaced(&*store, &server) || is_ready(&forwarder, &server).await {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                }
            };
            tokio::select! {
                () = until_failed => (),
                () = stalls::until_stalled(&*store) => (),
            }
        };
        FarEnd { stream, until_gone: Some(until_gone.boxed()) }
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.until_gone.as_mut().is_some_and(|until_gone| until_gone.poll_unpin(context).is_pending()) {
            return Ok(());
        }
        self.until_gone = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the leader is gone"))
    }
}

async fn is_ready(forwarder: &Forwarder, server: &str) -> bool {
    let Ok(probe) = Request::get(format!("https://{server}/readyz")).body(Full::default()) else { return false };
    let answered = tokio::time::timeout(PROBE_MAX, forwarder.client.request(probe)).await;
    matches!(answered, Ok(Ok(response)) if response.status().is_success())
}

impl<S: AsyncRead + Unpin> AsyncRead for FarEnd<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, out)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FarEnd<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
