//! HTTP/1.1 with a client for as long as its requests are a head and at most a short body, which most are. Without a body that
//! costs a tenth fewer instructions than hyper does, and an idle connection holds no buffer.
//!
//! Nothing is refused here. At the first request that is in any way more (a long, slow or chunked body, an upgrade, another
//! version, a head in pieces, a mistake) the connection goes to hyper, with that request unread.

mod answer;
pub mod request;

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use http::Method;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    time::{Instant, sleep, timeout},
};

use super::{HEAD_MAX, drain::DrainSignal, http2::PREFACE, rewound_stream::RewoundStream};
use crate::{connection_facts::ConnectionFacts, pods::IncomingBody};

/// Enough for a head with cookies, and for the longest body that is read here.
const READ_BYTES: usize = 8 * 1024 + request::BODY_BYTES_MAX;

/// How long the rest of a body may take. A slower one is streamed, as its pod may respond before it ends.
const BODY_WAIT_MAX: Duration = Duration::from_millis(20);

struct Client<S> {
    stream: S,
    unread: Bytes,
}

/// Returns the connection if there is more to do on it.
pub async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    facts: &Arc<ConnectionFacts>,
    drain: &mut DrainSignal,
) -> io::Result<Option<RewoundStream<S>>> {
    let mut client = Client { stream, unread: Bytes::new() };
    // Load balancers also open connections ahead of their first request.
    let mut idle = pin!(sleep(facts.idle_timeout.max(HEAD_MAX)));
    loop {
        let has_more = poll_fn(|cx| match client.poll_unread(cx) {
            Poll::Pending if idle.as_mut().poll(cx).is_ready() || drain.poll(cx).is_ready() => Poll::Ready(Ok(false)),
            polled => polled,
        });
        if !has_more.await? {
            break;
        }
        let head = match request::read(&client.unread) {
            Some(head) if client.unread.len() >= head.body.end => Some(head),
            Some(head) => Box::pin(client.read_up_to(head.body.end, BODY_WAIT_MAX)).await?.then_some(head),
            None => None,
        };
        let Some(request::RequestHead { mut request, body, says_close }) = head else {
            // The start of HTTP/2 in pieces cannot be told from that of a POST.
            while client.unread.len() < PREFACE.len() && PREFACE.starts_with(&client.unread) {
                if !Box::pin(client.read_up_to(client.unread.len() + 1, HEAD_MAX)).await? {
                    return Ok(None);
                }
            }
            return Ok(Some(RewoundStream::new(client.unread, client.stream)));
        };
        *request.body_mut() = IncomingBody::Whole(client.unread.slice(body.clone()));
        client.unread = client.unread.slice(body.end..);
        let is_head = request.method() == Method::HEAD;
        let response = client.unless_gone(pin!(facts.proxy.answer(request, facts))).await?;
        if !answer::write(&mut client, response, is_head, says_close || drain.has_begun()).await? {
            break;
        }
        idle.as_mut().reset(Instant::now() + facts.idle_timeout);
    }
    client.stream.shutdown().await.map(|()| None)
}

impl<S: AsyncRead + Unpin> Client<S> {
    /// Ready with `false` when the client has nothing more to say.
    fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if self.unread.is_empty() {
            let mut room = [MaybeUninit::uninit(); READ_BYTES];
            let mut buffer = ReadBuf::uninit(&mut room);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
            self.unread = Bytes::copy_from_slice(buffer.filled());
        }
        Poll::Ready(Ok(!self.unread.is_empty()))
    }

    /// Returns whether so many bytes are unread in time.
    async fn read_up_to(&mut self, length: usize, wait_max: Duration) -> io::Result<bool> {
        let mut all = BytesMut::with_capacity(length);
        all.put_slice(&self.unread);
        let reading = async {
            while all.len() < length && self.stream.read_buf(&mut all).await? > 0 {}
            io::Result::Ok(())
        };
        timeout(wait_max, reading).await.unwrap_or(Ok(()))?;
        self.unread = all.freeze();
        Ok(self.unread.len() >= length)
    }

    /// No pod is kept busy for a client that has left.
    fn unless_gone<F: Future + Unpin>(&mut self, mut future: F) -> impl Future<Output = io::Result<F::Output>> {
        poll_fn(move |cx| match Pin::new(&mut future).poll(cx) {
            Poll::Ready(done) => Poll::Ready(Ok(done)),
            Poll::Pending if ready!(self.poll_unread(cx))? => Poll::Pending,
            Poll::Pending => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
        })
    }
}
