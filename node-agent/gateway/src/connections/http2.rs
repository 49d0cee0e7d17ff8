//! HTTP/2 with a client.
//!
//! A client can stall one stream by granting it no window, which the kernel does not see. hyper then stops polling the response's
//! body, so the task of each stream watches whether that body is waited for, or waits itself.

use std::{
    cell::Cell,
    convert::Infallible,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use copepod_base::task;
use http::{Method, Request};
use http_body::{Body, Frame, SizeHint};
use hyper::{body::Incoming, rt::Executor, server::conn::http2::Builder, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{HEAD_MAX, drain::DrainSignal};
use crate::{
    client_patience::PauseTimer,
    connection_facts::ConnectionFacts,
    pods::IncomingBody,
    requests::{AnswerBody, is_grpc},
};

/// What a client sends first (RFC 9113, section 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Room for bodies that come before they are read: for clients that are far away, and not for all to fill.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1 << 20;

/// Twice what nginx takes by default.
const HEAD_BYTES_MAX: u32 = 64 * 1024;

thread_local! {
    /// Set while a stream's task runs, if it polls the body: whether it has got something to send.
    static AWAITS_CLIENT: Cell<Option<bool>> = const { Cell::new(None) };
}

pub async fn serve<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    facts: Arc<ConnectionFacts>,
    mut drain: DrainSignal,
) -> io::Result<()> {
    let pause_max = facts.proxy.client_pause_max;
    let answer = service_fn(move |request: Request<Incoming>| {
        let facts = facts.clone();
        let is_head = request.method() == Method::HEAD;
        let request = Box::new(request.map(|body| IncomingBody::streamed(body, true, pause_max)));
        // Boxed, or it would be copied on each step into the task of a stream.
        Box::pin(async move {
            let response = facts.proxy.answer(request, &facts).await;
            let may_wait = is_grpc(response.headers());
            Ok::<_, Infallible>(response.map(|body| WatchedBody { body, may_wait, is_head }))
        })
    });
    let mut builder = Builder::new(StreamExecutor { pause_max });
    builder
        .timer(TokioTimer::new())
        .keep_alive_interval(HEAD_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEAD_BYTES_MAX)
        .enable_connect_protocol();
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), answer));
    let done = match drain.unless_due(connection.as_mut()).await {
        Some(done) => done,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    done.map_err(io::Error::other)
}

#[derive(Clone)]
struct StreamExecutor {
    pause_max: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        task::isolated("client stream", unless_stalled(stream, PauseTimer::new(self.pause_max)));
    }
}

/// A stream that is dropped is reset, and lets go of its pod.
async fn unless_stalled(stream: impl Future<Output = ()>, mut pauses: PauseTimer) {
    let mut stream = pin!(stream);
    let mut awaits_client = false;
    poll_fn(|cx| {
        AWAITS_CLIENT.set(None);
        if stream.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        if let Some(awaits) = AWAITS_CLIENT.get() {
            awaits_client = awaits;
            pauses.end_pause();
        }
        if awaits_client { pauses.poll_too_long(cx) } else { Poll::Pending }
    })
    .await;
}

struct WatchedBody {
    body: AnswerBody,
    /// With gRPC, to withhold the window is how a receiver slows its sender down.
    may_wait: bool,
    /// The response to HEAD must end with its headers, which hyper ensures only for HTTP/1.
    is_head: bool,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        AWAITS_CLIENT.set(Some(polled.is_ready() && !self.may_wait));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.is_head || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
