//! Connections to pods, with or without TLS.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::client::TlsStream;

use super::{PodBackend, PodError, balancing::Endpoint};
use crate::batched_stream::BatchedStream;

/// A pod on a living node takes a connection within milliseconds.
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// With TLS it has to calculate.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// A machine that is gone does not say so.
const SILENCE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub enum PodStream {
    Plain(BatchedStream),
    Tls(Box<TlsStream<BatchedStream>>),
}

impl PodStream {
    pub async fn connect(backend: &PodBackend, endpoint: &Endpoint) -> Result<PodStream, PodError> {
        let tls = backend.tls()?;
        let connected = match timeout(CONNECT_MAX, TcpStream::connect(endpoint.address)).await {
            Ok(connected) => connected,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let stream = connected.map_err(|error| {
            endpoint.has_failed();
            PodError::unreached(format!("{}: {error}", endpoint.address))
        })?;
        let _ = stream.set_nodelay(true);
        let socket = SockRef::from(&stream);
        let _ = socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE_MAX));
        let _ = socket.set_tcp_user_timeout(Some(SILENCE_MAX));
        let stream = BatchedStream::new(stream);
        let Some(tls) = tls else { return Ok(PodStream::Plain(stream)) };
        let secured = match timeout(HANDSHAKE_MAX, tls.connect(stream)).await {
            Ok(secured) => secured,
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        let secured =
            secured.map_err(|error| PodError::unreached(format!("TLS with {}: {error}", endpoint.address)))?;
        Ok(PodStream::Tls(Box::new(secured)))
    }

    /// It grows when the pod may have heard something.
    pub fn n_taken(&self) -> u64 {
        match self {
            PodStream::Plain(stream) => stream.n_taken(),
            PodStream::Tls(stream) => stream.get_ref().0.n_taken(),
        }
    }
}

impl AsyncRead for PodStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PodStream::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            PodStream::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for PodStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            PodStream::Plain(stream) => Pin::new(stream).poll_write(cx, buffer),
            PodStream::Tls(stream) => Pin::new(stream).poll_write(cx, buffer),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            PodStream::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, buffers),
            PodStream::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, buffers),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PodStream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            PodStream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            PodStream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            PodStream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
