//! The bodies of a stream to a pod: the request's, as fast as the pod takes it, and the answer's.

use std::{
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use copepod_base::task;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, header};
use http_body::{Body, Frame, SizeHint};
use tokio::task::AbortHandle;

use super::StreamGuard;
use crate::pods::{PodError, RequestBody};

/// The task that sends the rest of a request. It ends with this, and so does the stream.
pub struct Upload(Option<AbortHandle>);

impl Drop for Upload {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

pub fn upload(mut body: RequestBody, mut stream: SendStream<Bytes>) -> Upload {
    // Most bodies have come with their head, and need no task.
    if body.is_end_stream() || poll_upload(&mut body, &mut stream, &mut Context::from_waker(Waker::noop())).is_ready() {
        return Upload(None);
    }
    let rest = std::future::poll_fn(move |cx| poll_upload(&mut body, &mut stream, cx));
    Upload(Some(task::isolated("request upload", rest).abort_handle()))
}

/// Whoever waits for the answer hears of all that can go wrong here.
fn poll_upload(body: &mut RequestBody, stream: &mut SendStream<Bytes>, cx: &mut Context<'_>) -> Poll<()> {
    loop {
        // h2 takes any amount. Only when it has room for one byte more has it sent the last piece.
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            let Some(Ok(_)) = ready!(stream.poll_capacity(cx)) else { return Poll::Ready(()) };
        }
        stream.reserve_capacity(0);
        let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else { return stream.poll_reset(cx).map(drop) };
        let (sent, is_last) = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => {
                let is_last = body.is_end_stream();
                (stream.send_data(data, is_last), is_last)
            }
            Some(Ok(Err(last))) => (stream.send_trailers(last.into_trailers().unwrap_or_default()), true),
            None => (stream.send_data(Bytes::new(), true), true),
            Some(Err(_)) => {
                stream.send_reset(Reason::CANCEL);
                return Poll::Ready(());
            }
        };
        if is_last || sent.is_err() {
            return Poll::Ready(());
        }
    }
}

/// The body of an answer.
pub struct Http2Body {
    stream: RecvStream,
    /// If the pod has said a length. h2 holds it to that.
    n_left: Option<u64>,
    upload: Upload,
    _guard: StreamGuard,
}

impl Http2Body {
    pub(super) fn new(headers: &HeaderMap, stream: RecvStream, upload: Upload, guard: StreamGuard) -> Http2Body {
        let n_left = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        Http2Body { stream, n_left, upload, _guard: guard }
    }
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        // A pod that has said all may still read.
        if self.upload.0.is_some() && self.stream.is_end_stream() {
            self.upload.0 = None;
        }
    }
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = PodError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, PodError>>> {
        let frame = match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => {
                let _ = self.stream.flow_control().release_capacity(data.len());
                self.n_left = self.n_left.map(|n_left| n_left.saturating_sub(data.len() as u64));
                Ok(Some(Frame::data(data)))
            }
            Some(Err(error)) => Err(error),
            None => ready!(self.stream.poll_trailers(cx)).map(|trailers| trailers.map(Frame::trailers)),
        };
        // A reset before the end is a failure, also one with NO_ERROR. h2 does not report one that comes after the end.
        Poll::Ready(frame.map_err(PodError::broken).transpose())
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.n_left.map(SizeHint::with_exact).unwrap_or_default()
    }
}
