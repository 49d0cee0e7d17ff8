//! Sends Raft's heartbeats and their responses as patches of the previous ones.
//!
//! Both ends of a stream remember its last short message, the *base*. The receiver restores the exact bytes, so Raft
//! and the checks of the generation see no difference. A new stream starts without a base.

use bytes::Bytes;
use copepod_proto::{
    byte_patch::{self, InvalidBytePatch},
    peers::RaftMessage,
};

/// The longest message that becomes the base. Both ends must agree on it, so it is part of the protocol.
const BASE_BYTES_MAX: usize = 128;

/// How often patches carry the sender's time of day, which is longer than a typical patch.
const CLOCK_INTERVAL_MILLISECONDS: u64 = 500;

/// The sending end of one stream.
#[derive(Default)]
pub(super) struct BatchEncoder {
    base: Bytes,
    last_sent_clock: i64,
}

impl BatchEncoder {
    /// Encodes the next batch.
    pub fn encode(&mut self, messages: Vec<Bytes>, unix_milliseconds: i64) -> RaftMessage {
        let mut batch = RaftMessage { messages, ..RaftMessage::default() };
        if let Some(message) = next_base(&batch.messages) {
            let base = std::mem::replace(&mut self.base, message.clone());
            if let Some(patch) = byte_patch::diff(&base, message) {
                batch = RaftMessage { patch: Some(patch.into()), ..RaftMessage::default() };
            }
        }

        let is_clock_due = unix_milliseconds.abs_diff(self.last_sent_clock) >= CLOCK_INTERVAL_MILLISECONDS;
        if is_clock_due || batch.patch.is_none() {
            batch.unix_milliseconds = unix_milliseconds;
            self.last_sent_clock = unix_milliseconds;
        }
        batch
    }
}

/// The receiving end of one stream.
#[derive(Default)]
pub(super) struct BatchDecoder {
    /// A copy, because a received message would keep the stream's whole buffer alive.
    base: Option<Vec<u8>>,
}

impl BatchDecoder {
    pub fn decode(&mut self, batch: RaftMessage) -> Result<Vec<Bytes>, InvalidBytePatch> {
        let mut messages = batch.messages;
        if let Some(patch) = batch.patch {
            let base = self.base.as_deref().ok_or(InvalidBytePatch)?;
            messages = vec![byte_patch::apply(base, &patch)?.into()];
        }

        if let Some(message) = next_base(&messages) {
            self.base = Some(message.to_vec());
        }
        Ok(messages)
    }
}

fn next_base(messages: &[Bytes]) -> Option<&Bytes> {
    match messages {
        [message] if message.len() <= BASE_BYTES_MAX => Some(message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn heartbeat(age: u8) -> Bytes {
        format!("a heartbeat with the age {age}").into()
    }

    #[test]
    fn heartbeats_are_patched_and_every_batch_arrives_unchanged() {
        let append = Bytes::from(vec![7; BASE_BYTES_MAX + 1]);
        let steps = [
            (vec![heartbeat(1)], false),
            (vec![heartbeat(2)], true),
            (vec![heartbeat(2)], true),
            (vec![heartbeat(3)], true),
            (vec![append.clone()], false),
            (vec![append], false),
            (vec![heartbeat(4), heartbeat(5)], false),
            (vec![heartbeat(3)], true),
            (vec![heartbeat(10)], false),
            (vec![heartbeat(11)], true),
        ];

        let mut encoder = BatchEncoder::default();
        let mut decoder = BatchDecoder::default();
        for (messages, is_patched) in steps {
            let sent = encoder.encode(messages.clone(), 1).encode_to_vec();
            assert_eq!(sent.len() <= 4, is_patched, "{messages:?}");
            assert_eq!(decoder.decode(RaftMessage::decode(sent.as_slice()).unwrap()), Ok(messages));
        }
    }

    #[test]
    fn the_clock_is_sent_periodically_and_after_a_step_back() {
        let mut encoder = BatchEncoder::default();
        let clocks = [9000, 9400, 9500, 9600, 2000];
        let sent = clocks.map(|now| encoder.encode(vec![heartbeat(1)], now).unix_milliseconds);
        assert_eq!(sent, [9000, 0, 9500, 0, 2000]);
    }

    #[test]
    fn a_patch_at_the_start_of_a_stream_is_rejected() {
        let batch = RaftMessage { patch: Some(Bytes::new()), ..RaftMessage::default() };
        assert_eq!(BatchDecoder::default().decode(batch), Err(InvalidBytePatch));
    }
}
