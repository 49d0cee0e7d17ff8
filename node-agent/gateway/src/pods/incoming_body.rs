//! The body of a request as the client's connection provides it.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

#[derive(Debug)]
pub enum IncomingBody {
    /// It was read with the head. Most are empty.
    Whole(Bytes),
    Streamed(Incoming),
}

impl Default for IncomingBody {
    fn default() -> IncomingBody {
        IncomingBody::Whole(Bytes::new())
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.get_mut() {
            IncomingBody::Whole(data) => Poll::Ready((!data.is_empty()).then(|| Ok(Frame::data(std::mem::take(data))))),
            IncomingBody::Streamed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            IncomingBody::Whole(data) => data.is_empty(),
            IncomingBody::Streamed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            IncomingBody::Whole(data) => SizeHint::with_exact(data.len() as u64),
            IncomingBody::Streamed(body) => body.size_hint(),
        }
    }
}
