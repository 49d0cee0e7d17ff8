//! Reads a response as fast as its pod sends it, so that a slow client keeps no worker busy.

use std::{
    future::poll_fn,
    io,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use copepod_base::task;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::sync::mpsc;

use super::buffering;
use crate::{pods::RequestGuard, spool::Spool};

/// A shorter response fits into the client's socket.
const BYTES_MIN: u64 = 16 * 1024;

/// `Ok(None)` is the end.
type Piece = io::Result<Option<Frame<Bytes>>>;

pub struct BufferedResponse {
    pieces: mpsc::Receiver<Piece>,
    n_left: Option<u64>,
    pub is_ended: bool,
}

/// As with nginx, a pod declines with `X-Accel-Buffering: no`.
pub fn is_worthwhile(headers: &HeaderMap, body: &impl Body) -> bool {
    !body.is_end_stream()
        && body.size_hint().exact().is_none_or(|length| length >= BYTES_MIN)
        && !buffering::is_stream(headers)
        && headers.get("x-accel-buffering").is_none_or(|value| value != "no")
}

impl BufferedResponse {
    /// `guard` is dropped when the pod has sent all.
    pub fn start<B>(body: B, guard: RequestGuard, spool: Spool) -> BufferedResponse
    where
        B: Body<Data = Bytes, Error = io::Error> + Send + Unpin + 'static,
    {
        let (client, pieces) = mpsc::channel(1);
        let n_left = body.size_hint().exact();
        task::isolated("response buffer", pass_on(body, guard, spool, client));
        BufferedResponse { pieces, n_left, is_ended: false }
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        let frame = ready!(self.pieces.poll_recv(cx)).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))??;
        match frame.as_ref().and_then(Frame::data_ref) {
            Some(data) => self.n_left = self.n_left.map(|n_left| n_left.saturating_sub(data.len() as u64)),
            None => self.is_ended = true,
        }
        Poll::Ready(frame.map(Ok))
    }

    pub fn size_hint(&self) -> SizeHint {
        self.n_left.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// Nothing is held back from a client that reads. While the spool has no room, the pod waits.
async fn pass_on<B>(mut body: B, guard: RequestGuard, mut spool: Spool, client: mpsc::Sender<Piece>)
where
    B: Body<Data = Bytes, Error = io::Error> + Unpin,
{
    let mut guard = Some(guard);
    // What comes after the spool's content: data that did not fit, or the end.
    let mut next: Option<Piece> = None;
    loop {
        tokio::select! {
            biased;
            () = client.closed() => return,
            Ok(permit) = client.reserve(), if spool.n_unread() > 0 || next.is_some() => {
                let piece = match next.take_if(|_| spool.n_unread() == 0) {
                    Some(piece) => piece,
                    None => poll_fn(|cx| spool.poll_read(cx)).await.map(|data| Some(Frame::data(data))),
                };
                let is_last = !matches!(&piece, Ok(Some(frame)) if frame.is_data());
                permit.send(piece);
                if is_last {
                    return;
                }
            }
            frame = body.frame(), if next.is_none() => {
                let piece = frame.transpose();
                match piece.as_ref().ok().and_then(|frame| frame.as_ref()?.data_ref()) {
                    Some(data) if spool.append(data).await.is_ok() => continue,
                    Some(_) => (),
                    None => drop(guard.take()),
                }
                next = Some(piece);
            }
        }
    }
}
