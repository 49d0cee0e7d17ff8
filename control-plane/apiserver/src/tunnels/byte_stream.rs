//! Adapts tunnels and WebSockets to byte streams.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use axum::extract::ws::{Message, WebSocket};
use bytes::Bytes;
use copepod_transport::Stream;
use futures::{Sink, SinkExt, StreamExt, future::ready as now};
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

use crate::tunnels::{ChannelFrame, ENDS, ERROR, STDIN, TunnelChannels};

impl TunnelChannels {
    /// The connection that a tunnel carries.
    pub fn into_connection(self) -> impl Stream {
        let bytes = self.from_node.scan(false, |is_over, frame| {
            let piece = match frame {
                _ if *is_over => None,
                Ok(ChannelFrame { channel: ENDS, .. }) => None,
                Ok(ChannelFrame { channel: ERROR, data }) => {
                    Some(Err(io::Error::other(String::from_utf8_lossy(&data).into_owned())))
                }
                Ok(frame) => Some(Ok(frame.data)),
                Err(status) => Some(Err(io::Error::other(status.message().to_owned()))),
            };
            *is_over = !matches!(piece, Some(Ok(_)));
            now(piece)
        });
        let sink = ClosingSink { inner: self.to_node, end: Some(ChannelFrame { channel: ENDS, data: Bytes::new() }) };
        tokio::io::join(StreamReader::new(Box::pin(bytes)), SinkWriter::new(CopyToBytes::new(sink)))
    }
}

/// A sink that sends an end frame when it is closed, while the other direction stays open.
struct ClosingSink<S> {
    inner: S,
    end: Option<ChannelFrame>,
}

impl<S: Sink<ChannelFrame> + Unpin> Sink<Bytes> for ClosingSink<S> {
    type Error = io::Error;

    fn poll_ready(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_ready_unpin(context).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn start_send(mut self: Pin<&mut Self>, data: Bytes) -> io::Result<()> {
        let frame = ChannelFrame { channel: STDIN, data };
        self.inner.start_send_unpin(frame).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_flush_unpin(context).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.end.is_some() {
            ready!(self.as_mut().poll_ready(context))?;
            if let Some(end) = self.end.take() {
                self.inner.start_send_unpin(end).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
            }
        }
        self.poll_flush(context)
    }
}

/// The data of a WebSocket's binary messages as one stream of bytes.
pub fn of_websocket(socket: WebSocket) -> impl Stream {
    let (to_client, from_client) = socket.split();
    let bytes = from_client.filter_map(|message| {
        now(match message {
            Ok(Message::Binary(bytes)) => Some(Ok(bytes)),
            Ok(Message::Text(_)) => Some(Err(io::Error::other("unexpected text message in a binary stream"))),
            Ok(_) => None,
            Err(error) => Some(Err(io::Error::other(error))),
        })
    });
    let sink = to_client.with(|bytes: Bytes| now(Ok::<_, axum::Error>(Message::Binary(bytes))));
    let sink = sink.sink_map_err(io::Error::other);
    tokio::io::join(StreamReader::new(bytes), SinkWriter::new(CopyToBytes::new(sink)))
}
