//! A stream that begins again with bytes that were read from it, and in which request lines are repaired.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::request_line::{RequestLines, line_length};

pub struct RewoundStream<S> {
    first: Bytes,
    stream: S,
    /// `None` unless HTTP/1 is spoken.
    pub lines: Option<RequestLines>,
}

impl<S> RewoundStream<S> {
    pub fn new(first: Bytes, stream: S) -> RewoundStream<S> {
        RewoundStream { first, stream, lines: None }
    }

    pub fn starts_with(&self, start: &[u8]) -> bool {
        self.first.starts_with(start)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RewoundStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while let Some(lines) = this.lines.as_ref().filter(|lines| lines.is_due()) {
            if !this.first.is_empty() {
                lines.begin();
            }
            if let Some(length) = line_length(&this.first) {
                if let Some(line) = lines.repair(&this.first[..length]) {
                    this.first = [&line, &this.first[length..]].concat().into();
                }
                break;
            }
            // The caller's buffer is the room for this read. Most lines are whole and in order, and stay there.
            let start = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
            let read = &buffer.filled()[start..];
            if read.is_empty() {
                break;
            }
            lines.begin();
            this.first = match line_length(read).filter(|_| this.first.is_empty()) {
                Some(length) => match lines.repair(&read[..length]) {
                    Some(line) => [&line, &read[length..]].concat().into(),
                    None => return Poll::Ready(Ok(())),
                },
                None => [&this.first, read].concat().into(),
            };
            buffer.set_filled(start);
        }
        if this.first.is_empty() {
            return Pin::new(&mut this.stream).poll_read(cx, buffer);
        }
        let length = this.first.len().min(buffer.remaining());
        buffer.put_slice(&this.first[..length]);
        this.first.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RewoundStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buffer)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
