//! The framing of messages: envelopes, lists and watch events.

use serde_json::Value;

use super::{
    MAGIC, encoder,
    message_types::ProtobufKind,
    wire_format::{put_bytes, put_head, put_message},
};

/// Encodes an object as the body of a response.
pub fn encode_object(known: &ProtobufKind, object: &Value) -> Vec<u8> {
    let mut raw = Vec::new();
    if let Some(object) = object.as_object() {
        encoder::message(&mut raw, known.message, object);
    }
    let mut out = envelope_header(&known.api_version, &known.kind, raw.len());
    out.reserve(raw.len() + TAIL.len());
    out.extend_from_slice(&raw);
    out.extend_from_slice(TAIL);
    out
}

/// The part of a body before a message of this length.
fn envelope_header(api_version: &str, kind: &str, length: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(MAGIC.len() + api_version.len() + kind.len() + 24);
    out.extend_from_slice(MAGIC);
    put_message(&mut out, 1, |out| {
        put_bytes(out, 1, api_version.as_bytes());
        put_bytes(out, 2, kind.as_bytes());
    });
    put_head(&mut out, 2, length);
    out
}

/// Empty `contentEncoding` and `contentType`: the message is plain protobuf.
const TAIL: &[u8] = &[3 << 3 | 2, 0, 4 << 3 | 2, 0];

/// Appends one item of a list.
pub fn encode_list_item(out: &mut Vec<u8>, item: &ProtobufKind, object: &Value) {
    put_message(out, 2, |out| {
        if let Some(object) = object.as_object() {
            encoder::message(out, item.message, object);
        }
    });
}

/// What comes before and after the items of a list, which are `items_len` bytes together. Its `kind` is that of the items
/// with `List` appended.
pub fn encode_list_frame(item: &ProtobufKind, metadata: &Value, items_len: usize) -> [Vec<u8>; 2] {
    let mut own = Vec::new();
    put_message(&mut own, 1, |out| {
        if let Some(metadata) = metadata.as_object() {
            encoder::message(out, "meta.ListMeta", metadata);
        }
    });
    let mut head = envelope_header(&item.api_version, &format!("{}List", item.kind), own.len() + items_len);
    head.extend_from_slice(&own);
    [head, TAIL.to_vec()]
}

/// Encodes one watch event: its length in four bytes, then a `meta.WatchEvent` with the object's body.
pub fn encode_watch_event(out: &mut Vec<u8>, event: &str, known: &ProtobufKind, object: &Value) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    put_bytes(out, 1, event.as_bytes());
    let body = encode_object(known, object);
    put_message(out, 2, |out| put_bytes(out, 1, &body));
    let length = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}
