//! A long response keeps its seat while it is sent.
//!
//! What a client does not read waits in memory, so long responses in flight are limited like requests. A client that
//! reads slowly loses its seat in the end; otherwise a few such clients could block all others of their level.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use copepod_base::task;
use http_body::{Frame, SizeHint};

use super::Seat;

/// As long as a request may take in Kubernetes.
const SEND_MAX: Duration = Duration::from_secs(60);

/// The body of a response, with the seat that it holds.
struct BodyWithSeat {
    body: Body,
    seat: Arc<Mutex<Option<Seat>>>,
}

/// Keeps the seat until the response is sent, or for `SEND_MAX`.
pub fn hold_until_sent(seat: Seat, response: Response) -> Response {
    let seat = Arc::new(Mutex::new(Some(seat)));
    let weak = Arc::downgrade(&seat);
    task::isolated("seat release", async move {
        tokio::time::sleep(SEND_MAX).await;
        if let Some(seat) = weak.upgrade() {
            seat.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
    });
    response.map(|body| Body::new(BodyWithSeat { body, seat }))
}

impl http_body::Body for BodyWithSeat {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(None) = polled {
            self.seat.lock().unwrap_or_else(PoisonError::into_inner).take();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
