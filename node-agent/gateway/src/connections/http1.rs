//! HTTP/1 with a client, for all that `short_requests.rs` leaves.

use std::{
    convert::Infallible,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use http::{HeaderValue, Request, StatusCode, Version, header::CONNECTION};
use http_body::Body;
use hyper::{body::Incoming, server::conn::http1::Builder, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use super::{HEAD_MAX, drain::DrainSignal, request_line::RequestLines, rewound_stream::RewoundStream};
use crate::{batched_stream::BatchedStream, client_patience, connection_facts::ConnectionFacts, pods::IncomingBody};

/// As in nginx.
const HEADERS_MAX: usize = 1000;

/// How a connection has to end depends on its last request.
#[derive(Default)]
struct LastRequest {
    has_body: AtomicBool,
    /// Its response may end with the connection.
    is_http10: AtomicBool,
}

/// `socket` is the one below `stream`.
pub async fn serve<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    mut stream: RewoundStream<S>,
    mut socket: BatchedStream,
    facts: &Arc<ConnectionFacts>,
    mut drain: DrainSignal,
) -> io::Result<()> {
    let lines = RequestLines::default();
    stream.lines = Some(lines.clone());
    let last = &LastRequest::default();
    let draining = drain.flag();
    let answer = service_fn(|mut request: Request<Incoming>| {
        lines.finish(&mut request);
        last.has_body.store(!request.body().is_end_stream(), Ordering::Relaxed);
        last.is_http10.store(request.version() == Version::HTTP_10, Ordering::Relaxed);
        let is_last = request.version() == Version::HTTP_11 && *draining.borrow();
        let request = Box::new(request.map(|body| IncomingBody::streamed(body, false, facts.proxy.client_pause_max)));
        Box::pin(async move {
            let mut response = facts.proxy.answer(request, facts).await;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                last.has_body.store(false, Ordering::Relaxed);
            } else if is_last {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        })
    });
    let mut builder = Builder::new();
    builder.timer(lines.clone()).header_read_timeout(facts.idle_timeout).max_headers(HEADERS_MAX);
    let done = {
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), answer).with_upgrades());
        match drain.unless_due(connection.as_mut()).await {
            Some(done) => done,
            None => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        }
    };
    let failure = done.as_ref().err();
    if failure.is_some_and(hyper::Error::is_user) && last.is_http10.load(Ordering::Relaxed) {
        // An orderly end would pass for that of the response.
        socket.reset_on_close();
    } else if last.has_body.load(Ordering::Relaxed) || failure.is_some_and(hyper::Error::is_parse) {
        // A socket that is closed with unread data is reset, and the client loses the response.
        let _ = timeout(HEAD_MAX, socket.shutdown()).await;
        client_patience::discard_stream(&mut socket).await;
    }
    done.map_err(io::Error::other)
}
