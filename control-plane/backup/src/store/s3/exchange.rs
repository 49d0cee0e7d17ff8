//! One HTTP request and its response. It may take as long as it needs, provided that bytes keep moving.

use std::{
    convert::Infallible,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use copepod_transport::pool::PooledClient;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};

use crate::store::FILE_BYTES_MAX;

/// Also the time that the last buffered bytes of an upload have to reach the store.
const IDLE_MAX: Duration = Duration::from_secs(120);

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

pub(super) async fn exchange(client: &PooledClient, request: Request<Bytes>) -> io::Result<Response<Bytes>> {
    let has_moved = Arc::new(AtomicBool::new(false));
    let request = request.map(|rest| WatchedUpload { rest, has_moved: has_moved.clone() });
    let mut exchange = pin!(async {
        let response = client.request(request).await.map_err(|error| {
            let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |&error| error.source());
            io::Error::other(causes.last().map(ToString::to_string).unwrap_or_default())
        })?;
        let (head, body) = response.into_parts();
        let body = body.map_frame(|frame| {
            has_moved.store(true, Ordering::Relaxed);
            frame
        });
        let body = Limited::new(body, FILE_BYTES_MAX as usize).collect().await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(Response::from_parts(head, body.to_bytes()))
    });
    loop {
        match tokio::time::timeout(IDLE_MAX, &mut exchange).await {
            Ok(response) => return response,
            Err(_) if has_moved.swap(false, Ordering::Relaxed) => (),
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no progress for {IDLE_MAX:?}"))),
        }
    }
}
