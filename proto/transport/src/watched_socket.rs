//! Gives up the connection to a dead machine within seconds, and keeps that to a program which is only slow.
//!
//! Keepalive probes cover an idle connection. With the first byte that is sent they stop, and this watches instead.
//! `TCP_USER_TIMEOUT` would not do: it counts from that byte, however long the other machine has been silent before. And
//! it ends a connection whose receive buffer stays full, although the other machine answers every probe.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use copepod_base::tcp::{self, Delivery};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep},
};

use crate::read_ahead::ReadAhead;

/// How long after a write the kernel is asked, at least. That is time for an acknowledgement, and one question for many
/// writes.
const FIRST_LOOK: Duration = Duration::from_millis(500);

/// Each question wakes the connection's task, so a connection that may be silent for long asks only this often in that time.
const LOOKS_PER_SILENCE: u32 = 10;

/// The kernel sends these probes, so they cost little even with thousands of connections.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub struct WatchedSocket {
    socket: TcpStream,
    read_ahead: ReadAhead,
    /// How long the other machine may be silent. Without it, the kernel decides alone.
    silence_max: Option<Duration>,
    /// Set while something that was written may be unacknowledged.
    look: Option<Pin<Box<Sleep>>>,
}

impl WatchedSocket {
    pub fn new(socket: TcpStream) -> WatchedSocket {
        WatchedSocket { socket, read_ahead: ReadAhead::default(), silence_max: None, look: None }
    }

    /// From now on, reads and writes fail with `TimedOut` once the other machine has been silent for this long. For an
    /// idle connection that is rounded down to seconds, and at least two.
    pub fn give_up_after(&mut self, silence_max: Duration) -> io::Result<()> {
        self.silence_max = Some(silence_max);
        let n_probes = (silence_max.div_duration_f64(PROBE_INTERVAL) as u32).saturating_sub(1).max(1);
        let keepalive = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL);
        let socket = SockRef::from(&self.socket);
        socket.set_tcp_keepalive(&keepalive.with_retries(n_probes))?;
        socket.set_tcp_user_timeout(None)
    }

    /// Takes over from a `TCP_USER_TIMEOUT` of this length, so that the other program may stop reading for any time. An idle
    /// connection keeps the intervals of its keepalive probes, and ends when one is not answered.
    pub fn tolerate_slow_reader(&mut self, silence_max: Duration) -> io::Result<()> {
        self.silence_max = Some(silence_max);
        let socket = SockRef::from(&self.socket);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_retries(1))?;
        socket.set_tcp_user_timeout(None)
    }

    fn note_write(&mut self, context: &mut Context<'_>) {
        if let (Some(silence_max), None) = (self.silence_max, &self.look) {
            let delay = FIRST_LOOK.max(silence_max / LOOKS_PER_SILENCE);
            // Polled once so that it wakes the connection's task.
            let _ = self.look.insert(Box::pin(tokio::time::sleep(delay))).as_mut().poll(context);
        }
    }

    /// Ready with the error with which the kernel gives up.
    fn poll_dead<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        while let Some((look, silence_max)) = self.look.as_mut().zip(self.silence_max) {
            ready!(look.as_mut().poll(context));
            match tcp::delivery(&self.socket)? {
                Delivery::Unanswered(silence) if silence >= silence_max => {
                    // Otherwise the kernel would go on retransmitting after the socket is closed.
                    let _ = SockRef::from(&self.socket).set_linger(Some(Duration::ZERO));
                    return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
                }
                Delivery::Unanswered(silence) => look.as_mut().reset(Instant::now() + (silence_max - silence)),
                Delivery::Queued => look.as_mut().reset(Instant::now() + FIRST_LOOK),
                Delivery::Acknowledged => self.look = None,
            }
        }
        Poll::Pending
    }

    fn or_dead<T>(&mut self, polled: Poll<io::Result<T>>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if polled.is_ready() { polled } else { self.poll_dead(context) }
    }
}

impl AsyncRead for WatchedSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let WatchedSocket { socket, read_ahead, .. } = &mut *self;
        let read = read_ahead.poll_read(socket, context, out);
        self.or_dead(read, context)
    }
}

impl AsyncWrite for WatchedSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.note_write(context);
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.or_dead(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.note_write(context);
        let written = Pin::new(&mut self.socket).poll_write_vectored(context, parts);
        self.or_dead(written, context)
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
    use socket2::SockFilter;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        time::timeout,
    };

    use super::*;

    const SILENCE_MAX: Duration = Duration::from_secs(1);

    /// More than the buffers of both ends hold.
    const MUCH: usize = 64 << 20;

    async fn connected() -> (WatchedSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut own = WatchedSocket::new(listener.accept().await.unwrap().0);
        // The API server sets one before it knows that the client is a node.
        SockRef::from(&own.socket).set_tcp_user_timeout(Some(SILENCE_MAX)).unwrap();
        own.give_up_after(SILENCE_MAX).unwrap();
        (own, other)
    }

    fn cut_power(socket: &TcpStream) {
        // `BPF_RET | BPF_K` with zero bytes drops every packet.
        SockRef::from(socket).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_machine_that_acknowledges_is_waited_for_and_one_that_does_not_is_given_up() {
        let (mut own, other) = connected().await;
        own.write_all(b"a").await.unwrap();
        assert!(timeout(3 * SILENCE_MAX, own.read_u8()).await.is_err(), "its program is only silent");

        cut_power(&other);
        own.write_all(b"b").await.unwrap();
        assert_eq!(own.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_idle_connection_to_a_dead_machine_is_given_up() {
        let (mut own, other) = connected().await;
        cut_power(&other);
        assert_eq!(own.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_program_that_does_not_read_for_a_while_gets_all_that_was_sent() {
        let (mut own, mut other) = connected().await;
        let reading = async {
            tokio::time::sleep(4 * SILENCE_MAX).await;
            tokio::io::copy(&mut other, &mut tokio::io::sink()).await
        };
        let writing = async {
            own.write_all(&vec![0; MUCH]).await?;
            own.shutdown().await
        };
        assert_eq!(tokio::try_join!(reading, writing).unwrap(), (MUCH as u64, ()));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_machine_that_dies_with_a_full_buffer_is_given_up() {
        let (mut own, other) = connected().await;
        let much = vec![0; MUCH];
        assert!(timeout(FIRST_LOOK, own.write_all(&much)).await.is_err(), "the buffers are full");
        cut_power(&other);
        // The kernel alone would take a quarter of an hour.
        let written = timeout(Duration::from_secs(60), own.write_all(&much)).await.unwrap();
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
