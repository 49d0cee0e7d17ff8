//! Kubernetes' protobuf encoding: encoder and decoder.
//!
//! Clients written in Go prefer it. Controllers read and watch in protobuf, and kubectl's `create` and `drain` write in
//! it and do not fall back to JSON. Here, objects are JSON, and protobuf is another encoding of it: `message_types`
//! maps field numbers to fields, `decoder` converts requests to JSON, and `encoder` converts responses to protobuf.
//!
//! A body is an envelope: four magic bytes, then `runtime.Unknown` with the object's type and its message.

mod decoder;
mod encoder;
mod envelope;
mod message_types;
#[cfg(test)]
mod tests;
pub mod wire_format;

pub use decoder::decode;
pub use envelope::{encode_list_frame, encode_list_item, encode_object, encode_watch_event};
pub use message_types::{ProtobufKind, has_message, protobuf_kind};

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// The first bytes of every body.
const MAGIC: &[u8] = b"k8s\0";
