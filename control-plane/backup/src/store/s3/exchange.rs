//! One HTTP request and its response. It may take as long as it needs, provided that bytes keep moving.

use std::{
    convert::Infallible,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use copepod_api::error_chain;
use copepod_transport::{pool::PooledClient, read_body};
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;

use crate::store::FILE_BYTES_MAX;

/// Failures or silence of this length count as an outage, which may have broken other connections too.
pub(super) const OUTAGE_MIN: Duration = Duration::from_secs(5);

const FRAME_BYTES: usize = 64 << 10;

/// A request body that notes when the connection takes more of it.
struct WatchedUpload {
    rest: Bytes,
    has_moved: Arc<AtomicBool>,
}

impl Body for WatchedUpload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.has_moved.store(true, Ordering::Relaxed);
        let length = self.rest.len().min(FRAME_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

/// Increments `n_outages` while the connection is stalled, because it may recover without an error.
pub(super) async fn exchange(
    client: &PooledClient,
    request: Request<Bytes>,
    idle_max: Duration,
    n_outages: &AtomicUsize,
) -> io::Result<Response<Bytes>> {
    let has_moved = Arc::new(AtomicBool::new(false));
    let request = request.map(|rest| WatchedUpload { rest, has_moved: has_moved.clone() });
    let mut exchange = pin!(async {
        let response = client.request(request).await.map_err(|error| io::Error::other(error_chain(&error)))?;
        let (head, body) = response.into_parts();
        let has_moved = has_moved.clone();
        let body = body.map_frame(move |frame| {
            has_moved.store(true, Ordering::Relaxed);
            frame
        });
        let body = read_body(body, FILE_BYTES_MAX as usize).await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(Response::from_parts(head, body))
    });

    let mut idle = Duration::ZERO;
    while idle < idle_max {
        match tokio::time::timeout(OUTAGE_MIN, &mut exchange).await {
            Ok(response) => return response,
            Err(_) if has_moved.swap(false, Ordering::Relaxed) => idle = Duration::ZERO,
            Err(_) => {
                idle += OUTAGE_MIN;
                n_outages.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
    Err(io::Error::new(io::ErrorKind::TimedOut, format!("no progress for {idle_max:?}")))
}
