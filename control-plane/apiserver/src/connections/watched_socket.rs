//! Gives up the connection to a dead machine on time, even if something is sent to it.
//!
//! The kernel probes only an idle connection. With the first byte that is sent it stops probing, and counts its timeout
//! from that byte. So a message to a node that died three seconds ago would put off the verdict by three seconds.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use copepod_base::tcp;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep},
};

/// How long after a write the kernel is asked. That is time for an acknowledgement, and one question for many writes.
const FIRST_LOOK: Duration = Duration::from_millis(500);

pub struct WatchedSocket {
    pub socket: TcpStream,
    /// How long the other machine may be silent. Without it, the kernel decides alone.
    pub silence_max: Option<Duration>,
    /// Set while something that was written may be unacknowledged.
    look: Option<Pin<Box<Sleep>>>,
}

impl WatchedSocket {
    pub fn new(socket: TcpStream) -> WatchedSocket {
        WatchedSocket { socket, silence_max: None, look: None }
    }

    fn note_write(&mut self, context: &mut Context<'_>) {
        if self.silence_max.is_some() && self.look.is_none() {
            // Polled once so that it wakes the connection's task.
            let _ = self.look.insert(Box::pin(tokio::time::sleep(FIRST_LOOK))).as_mut().poll(context);
        }
    }

    fn poll_dead(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while let Some((look, silence_max)) = self.look.as_mut().zip(self.silence_max) {
            ready!(look.as_mut().poll(context));
            match tcp::unanswered_for(&self.socket) {
                Ok(Some(silence)) if silence >= silence_max => return Poll::Ready(()),
                Ok(Some(silence)) => look.as_mut().reset(Instant::now() + (silence_max - silence)),
                // The kernel's own timeout still holds.
                Ok(None) | Err(_) => self.look = None,
            }
        }
        Poll::Pending
    }
}

impl AsyncRead for WatchedSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.socket).poll_read(context, out) {
            // The error with which the kernel gives up.
            Poll::Pending => self.poll_dead(context).map(|()| Err(io::ErrorKind::TimedOut.into())),
            read => read,
        }
    }
}

impl AsyncWrite for WatchedSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.note_write(context);
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.note_write(context);
        Pin::new(&mut self.socket).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use socket2::{SockFilter, SockRef};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn a_machine_that_acknowledges_is_waited_for_and_one_that_does_not_is_given_up() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut own = WatchedSocket::new(listener.accept().await.unwrap().0);
        own.silence_max = Some(Duration::from_millis(100));
        own.write_all(b"a").await.unwrap();
        assert!(tokio::time::timeout(2 * FIRST_LOOK, own.read_u8()).await.is_err(), "its program is only silent");

        // `BPF_RET | BPF_K` with zero bytes drops every packet.
        SockRef::from(&other).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
        own.write_all(b"b").await.unwrap();
        assert_eq!(own.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
