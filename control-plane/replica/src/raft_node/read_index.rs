//! Linearizable reads (Raft's ReadIndex): a read asks the leader for its commit index, and waits until this server has
//! applied it.

use std::collections::VecDeque;

use copepod_store::View;
use tokio::sync::oneshot;

use super::RaftNode;
use crate::disk::ReplicaDisk;

/// A ReadIndex request without an answer is repeated after this many ticks: leadership may have moved.
const RETRY_TICKS: u32 = 6;

/// Reads that wait for the leader's commit index. One request covers all that wait.
#[derive(Default)]
pub struct PendingReads {
    /// The number of the last request. The leader takes two requests with the same number for one, even from different
    /// servers, so each process starts at a random number.
    number: u64,
    pub waiting: Vec<oneshot::Sender<View>>,
    in_flight: VecDeque<(u64, Vec<oneshot::Sender<View>>)>,
    /// Confirmed by the leader. The reads are answered once this index is applied here.
    confirmed: Vec<(u64, Vec<oneshot::Sender<View>>)>,
    ticks_since_request: u32,
}

impl PendingReads {
    pub fn beginning_at(random: u64) -> PendingReads {
        PendingReads { number: random >> 1, ..PendingReads::default() }
    }
}

impl<D: ReplicaDisk> RaftNode<D> {
    /// Repeats the request if no answer has come.
    pub(super) fn tick_reads(&mut self) {
        self.reads.ticks_since_request += 1;
        if self.reads.ticks_since_request >= RETRY_TICKS && !self.reads.in_flight.is_empty() {
            self.send_request();
        }
    }

    /// Requests the commit index for all reads that wait. Each request costs a message to every other server and back.
    /// So reads that come while one is in flight wait and share the next one. After a tick without an answer the
    /// request may be lost, and the next read sends another.
    pub(super) fn request_read_index(&mut self) {
        self.reads.in_flight.retain_mut(|(_, waiting)| {
            waiting.retain(|answer| !answer.is_closed());
            !waiting.is_empty()
        });
        let is_in_flight = !self.reads.in_flight.is_empty() && self.reads.ticks_since_request == 0;
        if self.reads.waiting.is_empty() || is_in_flight {
            return;
        }
        let waiting = std::mem::take(&mut self.reads.waiting);
        self.reads.in_flight.push_back((self.reads.number + 1, waiting));
        self.send_request();
    }

    fn send_request(&mut self) {
        self.reads.number += 1;
        self.reads.ticks_since_request = 0;
        self.raw.read_index(self.reads.number.to_le_bytes().to_vec());
    }

    pub(super) fn confirm_reads(&mut self, context: &[u8], index: u64) {
        let Ok(number) = context.try_into().map(u64::from_le_bytes) else { return };
        if number > self.reads.number {
            // This server sent the request before it was restarted.
            return;
        }
        // An answer confirms all earlier requests too.
        while self.reads.in_flight.front().is_some_and(|(request, _)| *request <= number) {
            let Some((_, waiting)) = self.reads.in_flight.pop_front() else { return };
            self.reads.confirmed.push((index, waiting));
        }
    }

    pub(super) fn answer_reads(&mut self) {
        let applied = self.applied.0;
        for (_, waiting) in self.reads.confirmed.extract_if(.., |(index, _)| *index <= applied) {
            for answer in waiting {
                let _ = answer.send(self.view.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{any::Any, io::Read, path::PathBuf};

    use bytes::Bytes;
    use raft::prelude::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Message, MessageType};

    use super::*;
    use crate::{
        RaftMember, ReplicaConfig,
        raft_node::{RaftEffects, RaftInput, SnapshotWork},
        tests::disk::FakeDisk,
    };

    /// Drops everything.
    struct Nowhere;

    impl RaftEffects for Nowhere {
        fn send(&mut self, _: &RaftMember, _: Vec<Bytes>) {}
        fn send_snapshot(&mut self, _: &RaftMember, _: Bytes, _: Box<dyn Read + Send>) {}
        fn write_snapshot(&mut self, _: SnapshotWork) {}
        fn drop_in_background(&mut self, _: Box<dyn Any + Send>) {}
    }

    fn read(machine: &mut RaftNode<FakeDisk>) -> oneshot::Receiver<View> {
        let (answer, answered) = oneshot::channel();
        machine.take(RaftInput::Read { answer });
        machine.process_ready().unwrap();
        answered
    }

    #[test]
    fn reads_that_come_while_others_are_asked_for_are_asked_for_together() {
        let (name, address) = ("s1".to_owned(), "s1:1".to_owned());
        let config = ReplicaConfig {
            id: 1,
            data_dir: PathBuf::from("/fake"),
            name,
            address,
            start: crate::ReplicaStart::Found,
            contacts: Vec::new(),
        };
        let (mut machine, _shown) =
            RaftNode::open(config, FakeDisk::default(), Box::new(Nowhere), Box::new(|| 0)).unwrap();
        // Alone it elects itself, and need not ask anybody.
        while read(&mut machine).try_recv().is_err() {
            machine.tick();
        }

        // Another voter, which has not answered yet.
        let mut second = ConfChangeSingle { node_id: 2, ..ConfChangeSingle::default() };
        second.set_change_type(ConfChangeType::AddNode);
        machine.raw.apply_conf_change(&ConfChangeV2 { changes: vec![second], ..ConfChangeV2::default() }).unwrap();
        let before = machine.reads.number;
        let mut answers: Vec<_> = (0..5).map(|_| read(&mut machine)).collect();
        assert_eq!(machine.reads.number, before + 1, "one question");
        machine.tick();
        machine.process_ready().unwrap();
        assert_eq!(machine.reads.number, before + 2, "one for the four who came meanwhile");
        assert!(answers.iter_mut().all(|answer| answer.try_recv().is_err()));

        let term = machine.raw.raft.term;
        let context = machine.reads.number.to_le_bytes().to_vec();
        let mut heard = Message { from: 2, to: 1, term, context, ..Message::default() };
        heard.set_msg_type(MessageType::MsgHeartbeatResponse);
        machine.raw.step(heard).unwrap();
        machine.process_ready().unwrap();
        assert!(answers.iter_mut().all(|answer| answer.try_recv().is_ok()));
    }
}
