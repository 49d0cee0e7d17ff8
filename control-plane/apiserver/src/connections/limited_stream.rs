//! A client's TLS stream with its limits on time and on unauthenticated input.
//!
//! All bytes of a connection pass through here, also after HTTP has upgraded it to another protocol. So this is where
//! everything ends that a certificate began: watches, logs, commands and sessions of agents would otherwise outlive it
//! by days. A client that is not authenticated yet is made to wait here when it sends too much (`unauthenticated`).

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

use crate::connections::{
    cut_off::CutOff,
    unauthenticated::{self, UnauthenticatedClient},
};

pub struct LimitedStream<S> {
    stream: S,
    /// When the connection is cut off, if ever.
    end: Option<Pin<Box<Sleep>>>,
    /// Cuts it off earlier, when its client's access is withdrawn.
    pub cut_off: Arc<CutOff>,
    /// The client while it is not authenticated, and how many bytes are still read before its request is answered.
    client: Option<(Arc<UnauthenticatedClient>, usize)>,
}

impl<S> LimitedStream<S> {
    pub async fn new(stream: S, end: Option<Instant>, client: Option<Arc<UnauthenticatedClient>>) -> LimitedStream<S> {
        let mut end = end.map(|at| Box::pin(tokio::time::sleep_until(at)));
        if let Some(end) = &mut end {
            // Polled once so that the timer is registered, even if the client sends without a pause and no read ever
            // waits.
            let _ = futures::poll!(end.as_mut());
        }
        LimitedStream {
            stream,
            end,
            cut_off: Arc::default(),
            client: client.map(|client| (client, unauthenticated::UNAUTHENTICATED_BYTES_MAX)),
        }
    }

    fn is_cut_off(&self) -> bool {
        self.cut_off.is_cut() || self.end.as_ref().is_some_and(|end| end.is_elapsed())
    }

    /// Whether the client may send anything at the moment.
    fn poll_allowed(&mut self, context: &Context<'_>) -> Poll<()> {
        let Some((client, left)) = &mut self.client else { return Poll::Ready(()) };
        if client.is_authenticated() {
            self.client = None;
        } else if *left == 0 {
            ready!(client.poll_read_allowed(context));
            *left = unauthenticated::UNAUTHENTICATED_BYTES_MAX;
        }
        Poll::Ready(())
    }
}

/// Not one of the errors that tell the server a machine is dead (`nodes/src/health/connection_loss.rs`): the agent
/// reconnects with its new certificate.
fn expiry_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the client's credential has expired or was revoked")
}

impl<S: AsyncRead + Unpin> AsyncRead for LimitedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let line = &mut *self;
        if line.is_cut_off() {
            return Poll::Ready(Err(expiry_error()));
        }
        let n_before = out.filled().len();
        if line.poll_allowed(context).is_ready()
            && let Poll::Ready(read) = Pin::new(&mut line.stream).poll_read(context, out)
        {
            if let Some((_, left)) = &mut line.client {
                *left = left.saturating_sub(out.filled().len() - n_before);
            }
            return Poll::Ready(read);
        }
        if line.cut_off.poll_is_cut(context) {
            return Poll::Ready(Err(expiry_error()));
        }
        match &mut line.end {
            Some(end) => end.as_mut().poll(context).map(|()| Err(expiry_error())),
            None => Poll::Pending,
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LimitedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_cut_off() {
            return Poll::Ready(Err(expiry_error()));
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_cut_off() {
            return Poll::Ready(Err(expiry_error()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::connections::unauthenticated::UnauthenticatedClients;

    #[tokio::test]
    async fn a_stranger_is_read_up_to_a_bound_and_the_rest_once_it_is_known() {
        let visit = UnauthenticatedClients::new(1).enter();
        let asking = visit.client.begin_request().unwrap();
        let (near, mut far) = duplex(1 << 20);
        let mut line = LimitedStream::new(near, None, Some(visit.client.clone())).await;
        far.write_all(&[7; 1 << 20]).await.unwrap();
        let mut read = vec![0; 1 << 20];
        let mut n_read = 0;
        while let Some(more) = line.read(&mut read[n_read..][..4096]).now_or_never() {
            n_read += more.unwrap();
        }
        assert!(
            (unauthenticated::UNAUTHENTICATED_BYTES_MAX..unauthenticated::UNAUTHENTICATED_BYTES_MAX + 4096)
                .contains(&n_read),
            "{n_read}"
        );
        let (rest, ()) = tokio::join!(line.read_exact(&mut read[n_read..]), async { asking.mark_authenticated() });
        rest.unwrap();
        assert_eq!(read, [7; 1 << 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn at_its_end_a_line_carries_nothing_more_whoever_waits_or_does_not() {
        let (near, mut far) = duplex(64);
        let end = Instant::now() + Duration::from_secs(3600);
        let mut line = LimitedStream::new(near, Some(end), None).await;
        far.write_all(b"word").await.unwrap();
        let mut word = [0; 4];
        line.read_exact(&mut word).await.unwrap();
        let cut = line.read_u8().await.unwrap_err();
        assert_eq!((cut.kind(), Instant::now() >= end), (io::ErrorKind::ConnectionAborted, true));
        far.write_all(b"word").await.unwrap();
        assert!(line.read_exact(&mut word).await.is_err() && line.write_all(b"word").await.is_err());
    }
}
