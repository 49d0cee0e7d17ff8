//! Reads a busy socket in large steps.
//!
//! rustls asks for as little as 4 KiB at a time, so a large transfer spends much of its time in system calls. A permanent
//! buffer would cost a server too much memory for its thousands of idle connections. This one exists only while it has
//! data, and only after a read has shown that more is waiting.

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};

/// The largest block that the allocator keeps for reuse.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Default)]
pub struct ReadAhead {
    unread: Bytes,
    /// The last read of the socket returned at least as much as the caller had asked for.
    is_busy: bool,
}

impl ReadAhead {
    pub fn poll_read(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let n_wanted = out.remaining();
        if self.unread.is_empty() {
            if !std::mem::take(&mut self.is_busy) || n_wanted >= BUFFER_BYTES {
                ready!(Pin::new(socket).poll_read(context, out))?;
                self.is_busy = out.remaining() == 0;
                return Poll::Ready(Ok(()));
            }

            let mut buffer = Vec::with_capacity(BUFFER_BYTES);
            self.is_busy = ready!(pin!(socket.read_buf(&mut buffer)).poll(context))? >= n_wanted;
            self.unread = buffer.into();
        }

        let n_bytes = n_wanted.min(self.unread.len());
        out.put_slice(&self.unread[..n_bytes]);
        self.unread.advance(n_bytes);
        if self.unread.is_empty() {
            // This frees the buffer.
            self.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    struct CountedReads<'a> {
        rest: &'a [u8],
        n_reads: usize,
    }

    impl AsyncRead for CountedReads<'_> {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            self.n_reads += 1;
            Pin::new(&mut self.rest).poll_read(cx, out)
        }
    }

    #[test]
    fn small_reads_of_a_long_stream_return_all_of_it_with_few_reads_of_the_socket() {
        let sent: Vec<u8> = (0..1_000_000).map(|number| (number % 251) as u8).collect();
        let mut socket = CountedReads { rest: &sent, n_reads: 0 };
        let mut reader = ReadAhead::default();

        let mut received = Vec::new();
        for n_wanted in [4096, 1, 16_406, 100_000, 4096, 4096].into_iter().cycle() {
            let mut part = vec![0; n_wanted];
            let mut out = ReadBuf::new(&mut part);
            let read = reader.poll_read(&mut socket, &mut Context::from_waker(Waker::noop()), &mut out);
            assert!(matches!(read, Poll::Ready(Ok(()))));
            if out.filled().is_empty() {
                break;
            }
            received.extend_from_slice(out.filled());
        }

        assert!(received == sent);
        assert!(socket.n_reads <= sent.len() / BUFFER_BYTES + 3, "{} reads", socket.n_reads);
    }
}
