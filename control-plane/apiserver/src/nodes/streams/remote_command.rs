//! Copies the streams of a command between a client and a tunnel.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use bytes::Bytes;
use copepod_api::Status;
use copepod_transport::{STREAM_MESSAGE_BYTES, page_offset};
use futures::{
    SinkExt, StreamExt,
    stream::{SplitSink, SplitStream},
};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::websocket::{ChannelMessage, ChannelProtocol};
use crate::{
    nodes::spdy::{SpdySession, SpdyStream},
    tunnels::{ChannelFrame, ENDS, ERROR, ExecQuery, RESIZE, STDERR, STDIN, STDOUT, TunnelChannels},
};

/// How long a client may take to receive the exit status and close.
const FAREWELL_MAX: Duration = Duration::from_secs(10);

/// The streams that a client asked for.
#[derive(Clone, Copy, Debug)]
pub struct CommandStreams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

impl CommandStreams {
    pub fn of(query: &ExecQuery) -> CommandStreams {
        CommandStreams { stdin: query.stdin, stdout: query.stdout, stderr: query.stderr, tty: query.tty }
    }

    fn wants(self, channel: u8) -> bool {
        match channel {
            STDOUT => self.stdout,
            STDERR => self.stderr,
            _ => false,
        }
    }
}

/// Copies both directions until the command ends or the client disconnects.
pub async fn over_websocket(socket: WebSocket, link: TunnelChannels, streams: CommandStreams) {
    let protocol = socket.protocol().and_then(|name| name.to_str().ok()).unwrap_or_default();
    let dialect = ChannelProtocol::named(protocol);
    let (mut to_client, mut from_client) = socket.split();
    let TunnelChannels { mut from_node, mut to_node } = link;
    // An empty message tells the client that it is connected.
    let lowest = [(STDOUT, streams.stdout), (STDERR, streams.stderr)].into_iter().find(|(_, wanted)| *wanted);
    let hello = ChannelFrame { channel: lowest.map_or(ERROR, |(channel, _)| channel), data: Bytes::new() };
    if to_client.send(dialect.write(&hello)).await.is_err() {
        return;
    }
    let up = async {
        while let Some(message) = from_node.next().await {
            let frame = message.unwrap_or_else(|status| status_frame(&status));
            if frame.channel == ERROR {
                return Some(frame.data);
            }
            if streams.wants(frame.channel) && to_client.send(dialect.write(&frame)).await.is_err() {
                return None;
            }
        }
        Some(status_frame(&Status::internal("the node closed the stream without a status")).data)
    };
    let down = down(&mut from_client, &mut to_node, dialect, streams);
    let last = tokio::select! {
        last = up => last,
        () = down => None,
    };
    if let Some(last) = last {
        let _ = tokio::time::timeout(FAREWELL_MAX, farewell(&mut to_client, &mut from_client, dialect, last)).await;
    }
}

async fn down(
    from_client: &mut SplitStream<WebSocket>,
    to_node: &mut (impl futures::Sink<ChannelFrame> + Unpin),
    dialect: ChannelProtocol,
    streams: CommandStreams,
) {
    while let Some(Ok(message)) = from_client.next().await {
        let sent = match dialect.read(message) {
            Ok(Some(ChannelMessage::Piece(frame))) if frame.channel == STDIN && streams.stdin => {
                send(to_node, frame).await
            }
            Ok(Some(ChannelMessage::Piece(frame))) if frame.channel == RESIZE && streams.tty => {
                send(to_node, frame).await
            }
            Ok(Some(ChannelMessage::End(STDIN))) => {
                send(to_node, ChannelFrame { channel: ENDS, data: Bytes::new() }).await
            }
            Ok(Some(ChannelMessage::Everything)) => return,
            // Data on a channel that was not requested is ignored.
            Ok(_) => true,
            Err(why) => {
                tracing::debug!(why, "a client's stream is broken off");
                return;
            }
        };
        if !sent {
            return;
        }
    }
}

/// Sends a frame in pieces, because the queues on the way count frames.
pub async fn send(to_node: &mut (impl futures::Sink<ChannelFrame> + Unpin), mut frame: ChannelFrame) -> bool {
    loop {
        // This copy is faster than gRPC's would be from the start of the WebSocket's buffer.
        let data = page_offset::concat(&[&frame.data.split_to(frame.data.len().min(STREAM_MESSAGE_BYTES))]);
        if to_node.send(ChannelFrame { channel: frame.channel, data }).await.is_err() {
            return false;
        }
        if frame.data.is_empty() {
            return true;
        }
    }
}

/// The protocols over SPDY, and their versions.
pub const SPDY_PROTOCOLS: [(&str, u8); 4] =
    [("v4.channel.k8s.io", 4), ("v3.channel.k8s.io", 3), ("v2.channel.k8s.io", 2), ("channel.k8s.io", 1)];

/// How long a client may take to open its streams.
const STREAMS_OPEN_MAX: Duration = Duration::from_secs(30);

/// The size of a read from a stream.
const READ_BYTES: usize = 16 << 10;

/// The same over SPDY, where each channel is a stream that the client opens.
pub async fn over_spdy(mut session: SpdySession, link: TunnelChannels, streams: CommandStreams, version: u8) {
    let opened = tokio::time::timeout(STREAMS_OPEN_MAX, OpenedStreams::all(&mut session, streams, version)).await;
    let Ok(Some(opened)) = opened else { return };
    let OpenedStreams { errors: Some(mut errors), stdin, mut stdout, mut stderr, resize } = opened else { return };
    let TunnelChannels { mut from_node, to_node } = link;
    let up = async {
        while let Some(message) = from_node.next().await {
            let frame = message.unwrap_or_else(|status| status_frame(&status));
            let stream = match frame.channel {
                ERROR => return frame.data,
                STDOUT => stdout.as_mut(),
                STDERR => stderr.as_mut(),
                _ => None,
            };
            if let Some(stream) = stream {
                // A client that has closed one stream may still read the others.
                let _ = stream.write_all(&frame.data).await;
            }
        }
        status_frame(&Status::internal("the node closed the stream without a status")).data
    };
    let to_node = tokio::sync::Mutex::new(to_node);
    let down = async {
        tokio::join!(copy_to_node(stdin, STDIN, &to_node), copy_to_node(resize, RESIZE, &to_node));
        std::future::pending::<()>().await;
    };
    let last = tokio::select! {
        last = up => last,
        () = down => return,
        // No further streams are accepted; this ends when the client disconnects.
        () = async { while session.accept().await.is_some() {} } => return,
    };
    let farewell = async {
        for stream in [&mut stdout, &mut stderr].into_iter().flatten() {
            let _ = stream.shutdown().await;
        }
        let _ = errors.write_all(&final_status(version, last)).await;
        let _ = errors.shutdown().await;
        session.close().await;
    };
    let _ = tokio::time::timeout(FAREWELL_MAX, farewell).await;
}

/// The streams of a command, as the client opens them.
#[derive(Default)]
struct OpenedStreams {
    errors: Option<SpdyStream>,
    stdin: Option<SpdyStream>,
    stdout: Option<SpdyStream>,
    stderr: Option<SpdyStream>,
    resize: Option<SpdyStream>,
}

impl OpenedStreams {
    /// Waits until the client has opened all requested streams.
    async fn all(session: &mut SpdySession, streams: CommandStreams, version: u8) -> Option<OpenedStreams> {
        let mut opened = OpenedStreams::default();
        let wants_resize = streams.tty && version >= 3;
        let is_whole = |opened: &OpenedStreams| {
            opened.errors.is_some()
                && opened.stdin.is_some() == streams.stdin
                && opened.stdout.is_some() == streams.stdout
                && opened.stderr.is_some() == streams.stderr
                && opened.resize.is_some() == wants_resize
        };
        while !is_whole(&opened) {
            let stream = session.accept().await?;
            let place = match stream.header("streamtype") {
                "error" => &mut opened.errors,
                "stdin" if streams.stdin => &mut opened.stdin,
                "stdout" if streams.stdout => &mut opened.stdout,
                "stderr" if streams.stderr => &mut opened.stderr,
                "resize" if wants_resize => &mut opened.resize,
                // A stream that is dropped is reset.
                _ => continue,
            };
            *place = Some(stream);
        }
        Some(opened)
    }
}

/// Copies a stream of the client to a channel of the tunnel, and its end too if it is stdin.
async fn copy_to_node<S: futures::Sink<ChannelFrame> + Unpin>(
    stream: Option<SpdyStream>,
    channel: u8,
    to_node: &tokio::sync::Mutex<S>,
) {
    let Some(mut stream) = stream else { return };
    let mut part = vec![0; READ_BYTES];
    while let Ok(n_bytes @ 1..) = stream.read(&mut part).await {
        let data = Bytes::copy_from_slice(&part[..n_bytes]);
        if to_node.lock().await.send(ChannelFrame { channel, data }).await.is_err() {
            return;
        }
    }
    if channel == STDIN {
        let _ = to_node.lock().await.send(ChannelFrame { channel: ENDS, data: Bytes::new() }).await;
    }
}

/// Sends the exit status, and waits until the client has received it.
async fn farewell(
    to_client: &mut SplitSink<WebSocket, Message>,
    from_client: &mut SplitStream<WebSocket>,
    dialect: ChannelProtocol,
    status: Bytes,
) {
    let data = final_status(dialect.version, status);
    if !data.is_empty() {
        let _ = to_client.send(dialect.write(&ChannelFrame { channel: ERROR, data })).await;
    }
    let close = CloseFrame { code: close_code::NORMAL, reason: "".into() };
    let _ = to_client.send(Message::Close(Some(close))).await;
    while let Some(Ok(_)) = from_client.next().await {}
}

/// From version 4 on the Status itself; before that its message as text, and nothing on success.
pub fn final_status(version: u8, status: Bytes) -> Bytes {
    if version >= 4 {
        return status;
    }
    let Ok(status) = serde_json::from_slice::<serde_json::Value>(&status) else {
        return Bytes::from_static(b"the node has not said how the command ended");
    };
    match (status["status"].as_str(), status["message"].as_str()) {
        (Some("Failure"), Some(message)) => Bytes::from(message.to_owned()),
        _ => Bytes::new(),
    }
}

fn status_frame(status: &Status) -> ChannelFrame {
    ChannelFrame { channel: ERROR, data: status.to_value().to_string().into() }
}
