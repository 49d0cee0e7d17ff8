//! Kubernetes' protocols over WebSocket: a message is a byte with the channel's number, and data. In the base64
//! variants the channel is a digit, and the data is encoded.

use axum::extract::ws::{Message, WebSocketUpgrade};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use copepod_api::{Status, StatusResult};
use copepod_transport::{WEBSOCKET_READ_BYTES, page_offset};
use http::{HeaderMap, header::SEC_WEBSOCKET_PROTOCOL};

use crate::tunnels::ChannelFrame;

/// The size of a message. Clients send much shorter ones.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The protocols of remote commands, in order of preference.
pub const REMOTE_COMMAND: &[&str] = &[
    "v5.channel.k8s.io",
    "v5.base64.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "channel.k8s.io",
    "base64.channel.k8s.io",
];

/// SPDY frames inside WebSocket messages.
pub const SPDY_TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";

/// The protocols of port-forwarding, in order of preference.
pub const PORT_FORWARD: &[&str] = &[SPDY_TUNNEL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io"];

/// In v5: closes the channel whose number follows.
const CLOSE: u8 = 255;

/// Negotiates the protocol. A client that names none speaks the oldest.
pub fn negotiate_protocol(
    upgrade: WebSocketUpgrade,
    headers: &HeaderMap,
    ours: &'static [&'static str],
) -> StatusResult<WebSocketUpgrade> {
    let upgrade = upgrade
        .protocols(ours.iter().copied())
        .max_message_size(MESSAGE_BYTES_MAX)
        .read_buffer_size(WEBSOCKET_READ_BYTES);
    if headers.contains_key(SEC_WEBSOCKET_PROTOCOL) && upgrade.selected_protocol().is_none() {
        return Err(Status::bad_request(format!(
            "none of the protocols is supported; choose one of {}",
            ours.join(", ")
        )));
    }
    Ok(upgrade)
}

/// How frames are encoded as messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelProtocol {
    is_base64: bool,
    /// Before version 4, errors are plain text.
    pub version: u8,
}

impl ChannelProtocol {
    pub fn named(protocol: &str) -> ChannelProtocol {
        let version = match protocol.split('.').next() {
            Some("v5") => 5,
            Some("v4") => 4,
            _ => 1,
        };
        ChannelProtocol { is_base64: protocol.contains("base64"), version }
    }

    pub fn write(self, frame: &ChannelFrame) -> Message {
        if self.is_base64 {
            let mut text = String::with_capacity(1 + frame.data.len().div_ceil(3) * 4);
            text.push(char::from(b'0' + frame.channel));
            BASE64.encode_string(&frame.data, &mut text);
            return Message::Text(text.into());
        }
        Message::Binary(page_offset::concat(&[&[frame.channel], &frame.data]))
    }

    /// Decodes a message; `None` for WebSocket's own control messages.
    pub fn read(self, message: Message) -> Result<Option<ChannelMessage>, &'static str> {
        let bytes = match message {
            Message::Binary(bytes) if !self.is_base64 => bytes,
            Message::Text(text) if self.is_base64 => Bytes::from(text),
            // Some clients send the other message type with the same bytes.
            Message::Binary(bytes) => bytes,
            Message::Text(text) => Bytes::from(text),
            Message::Ping(_) | Message::Pong(_) => return Ok(None),
            Message::Close(_) => return Ok(Some(ChannelMessage::Everything)),
        };
        let Some(first) = bytes.first().copied() else { return Err("message has no channel") };
        let data = bytes.slice(1..);
        if self.is_base64 {
            let channel = first.checked_sub(b'0').filter(|channel| *channel < 10).ok_or("channel is not a digit")?;
            let data = BASE64.decode(&data).map_err(|_| "message is not valid base64")?;
            return Ok(Some(ChannelMessage::Piece(ChannelFrame { channel, data: data.into() })));
        }
        if self.version >= 5 && first == CLOSE {
            let [channel] = data[..] else { return Err("close message must name one channel") };
            return Ok(Some(ChannelMessage::End(channel)));
        }
        Ok(Some(ChannelMessage::Piece(ChannelFrame { channel: first, data })))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum ChannelMessage {
    Piece(ChannelFrame),
    /// No more data on this channel.
    End(u8),
    /// No more data at all.
    Everything,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(channel: u8, data: &'static str) -> ChannelFrame {
        ChannelFrame { channel, data: Bytes::from_static(data.as_bytes()) }
    }

    #[test]
    fn a_frame_is_read_as_it_was_written() {
        for protocol in REMOTE_COMMAND {
            let dialect = ChannelProtocol::named(protocol);
            for frame in [frame(1, "some output\n"), frame(4, ""), frame(3, "é")] {
                assert_eq!(dialect.read(dialect.write(&frame)), Ok(Some(ChannelMessage::Piece(frame))), "{protocol}");
            }
        }
        let written = ChannelProtocol::named("base64.channel.k8s.io").write(&frame(1, "hello"));
        assert_eq!(written, Message::Text("1aGVsbG8=".into()));
    }

    #[test]
    fn only_version_five_can_end_one_channel() {
        let message = || Message::Binary(Bytes::from_static(&[255, 0]));
        assert_eq!(ChannelProtocol::named("v5.channel.k8s.io").read(message()), Ok(Some(ChannelMessage::End(0))));
        assert_eq!(
            ChannelProtocol::named("v4.channel.k8s.io").read(message()),
            Ok(Some(ChannelMessage::Piece(ChannelFrame { channel: 255, data: Bytes::from_static(&[0]) })))
        );
    }

    #[test]
    fn messages_that_mean_nothing_are_refused() {
        let (plain, encoded) =
            (ChannelProtocol::named("v5.channel.k8s.io"), ChannelProtocol::named("v4.base64.channel.k8s.io"));
        let binary = |bytes: &'static [u8]| Message::Binary(Bytes::from_static(bytes));
        assert!(plain.read(binary(&[])).is_err());
        assert!(plain.read(binary(&[255])).is_err());
        assert!(plain.read(binary(&[255, 0, 0])).is_err());
        assert!(encoded.read(Message::Text("".into())).is_err());
        assert!(encoded.read(Message::Text("xaGVsbG8=".into())).is_err());
        assert!(encoded.read(Message::Text("0?".into())).is_err());
        assert_eq!(plain.read(Message::Ping(Bytes::new())), Ok(None));
    }
}
