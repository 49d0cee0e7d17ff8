//! The body of a request as the client's connection provides it.

use std::{
    error::Error,
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use copepod_base::task;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::{
    client_patience::{self, PauseTimer},
    spool::Spool,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFailure {
    TooLarge,
    /// The client has left, or what it sends is no body.
    Broken,
    Stalled,
    /// It was buffered, and cannot be read back.
    Lost,
}

impl fmt::Display for BodyFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BodyFailure::TooLarge => "the body is larger than the route allows",
            BodyFailure::Broken => "the client has not sent all of the body",
            BodyFailure::Stalled => "the client has stopped sending the body",
            BodyFailure::Lost => "the gateway failed to read the body back from its disk",
        })
    }
}

impl Error for BodyFailure {}

type PolledFrame = Poll<Option<Result<Frame<Bytes>, BodyFailure>>>;

#[derive(Debug)]
pub enum IncomingBody {
    /// It was read with the head. Most are empty.
    Whole(Bytes),
    Streamed(Box<StreamedBody>),
    /// It was read before a pod was asked.
    Spooled(Box<Spool>),
}

#[derive(Debug)]
pub struct StreamedBody {
    /// `None` after its end or its failure.
    rest: Option<Incoming>,
    is_http2: bool,
    /// `None` if the client may be silent for as long as it likes.
    pauses: Option<PauseTimer>,
    failure: Option<BodyFailure>,
}

impl Default for IncomingBody {
    fn default() -> IncomingBody {
        IncomingBody::Whole(Bytes::new())
    }
}

impl IncomingBody {
    pub fn streamed(body: Incoming, is_http2: bool, pause_max: Duration) -> IncomingBody {
        if body.is_end_stream() {
            return IncomingBody::default();
        }
        let pauses = Some(PauseTimer::new(pause_max));
        IncomingBody::Streamed(Box::new(StreamedBody { rest: Some(body), is_http2, pauses, failure: None }))
    }

    /// A body without a length may be one half of a conversation. One with a length has no reason to pause.
    pub fn allow_pauses(&mut self) {
        if self.size_hint().exact().is_none()
            && let IncomingBody::Streamed(body) = self
        {
            body.pauses = None;
        }
    }
}

impl StreamedBody {
    fn poll(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(rest) = &mut self.rest else { return Poll::Ready(self.failure.map(Err)) };
        self.failure = match Pin::new(&mut *rest).poll_frame(cx) {
            Poll::Pending => {
                let Some(pauses) = &mut self.pauses else { return Poll::Pending };
                ready!(pauses.poll_too_long(cx));
                Some(BodyFailure::Stalled)
            }
            Poll::Ready(Some(Ok(frame))) => {
                self.pauses.iter_mut().for_each(PauseTimer::end_pause);
                return Poll::Ready(Some(Ok(frame)));
            }
            Poll::Ready(Some(Err(_))) => Some(BodyFailure::Broken),
            // hyper takes a stream that was reset with NO_ERROR for a complete one.
            Poll::Ready(None) => (self.is_http2 && !rest.is_end_stream()).then_some(BodyFailure::Broken),
        };
        self.rest = None;
        Poll::Ready(self.failure.map(Err))
    }
}

impl Drop for StreamedBody {
    /// A stream that nobody reads is reset, and clients that are still sending then report that instead of the response.
    fn drop(&mut self) {
        if let Some(rest) = self.rest.take().filter(|rest| self.is_http2 && !rest.is_end_stream())
            && tokio::runtime::Handle::try_current().is_ok()
        {
            task::isolated("unwanted upload", client_patience::discard_body(rest));
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyFailure;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let data = match self.get_mut() {
            IncomingBody::Whole(data) => std::mem::take(data),
            IncomingBody::Streamed(body) => return body.poll(cx),
            IncomingBody::Spooled(spool) => ready!(spool.poll_read(cx)).map_err(|error| {
                tracing::warn!(%error, "failed to read a buffered request body");
                BodyFailure::Lost
            })?,
        };
        Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            IncomingBody::Whole(data) => data.is_empty(),
            IncomingBody::Streamed(body) => body.rest.as_ref().map_or(body.failure.is_none(), Body::is_end_stream),
            IncomingBody::Spooled(spool) => spool.n_unread() == 0,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            IncomingBody::Whole(data) => SizeHint::with_exact(data.len() as u64),
            IncomingBody::Streamed(body) => body.rest.as_ref().map(Body::size_hint).unwrap_or_default(),
            IncomingBody::Spooled(spool) => SizeHint::with_exact(spool.n_unread()),
        }
    }
}
