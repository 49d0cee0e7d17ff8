//! What keeps a member from acting on messages, or with a log, that are out of date.
//!
//! Every message carries the sender's cluster and generation. One from another cluster is dropped. The sender of an earlier
//! generation is told, and a member that meets a later one halts.
//!
//! Raft assumes that a disk forgets nothing. But a machine may be put back to a snapshot. The leader's messages show that,
//! because they name entries that this member has acknowledged or committed. Then it halts too. A copy from when the server was
//! alone leads by itself, and needs nobody's messages. It halts when it hears from a member that it has never added.

use bytes::Bytes;
use copepod_api::{ClusterGeneration, GenerationRelation};
use prost::Message as _;
use raft::{
    StateRole,
    prelude::{Message, MessageType},
};

use super::{RaftInput, RaftNode, addresses::ANYBODY};
use crate::{MembershipChangeError, ProposeError, RaftHalt, RaftMember, RaftRole, disk::ReplicaDisk};

/// The least interval between two log lines about dropped messages: a minute.
const WARNING_TICKS: u64 = 1200;

/// A field that is appended to Raft's own.
#[derive(Clone, PartialEq, prost::Message)]
struct GenerationField {
    #[prost(string, tag = "100")]
    generation: String,
}

/// The generation of this member's state.
#[derive(Default)]
pub struct GenerationFence {
    /// `None` on a server that joins, until it has the state.
    pub own: Option<ClusterGeneration>,
    /// `own` as an encoded `GenerationField`.
    field: Vec<u8>,
    warned_at: Option<u64>,
}

impl GenerationFence {
    pub fn of(own: ClusterGeneration) -> GenerationFence {
        let field = GenerationField { generation: own.to_string() }.encode_to_vec();
        GenerationFence { own: Some(own), field, warned_at: None }
    }

    pub fn encode(&self, message: &Message) -> Bytes {
        let mut bytes = Vec::with_capacity(message.encoded_len() + self.field.len());
        message.encode_raw(&mut bytes);
        bytes.extend_from_slice(&self.field);
        bytes.into()
    }
}

impl<D: ReplicaDisk> RaftNode<D> {
    /// Decodes a message of another member. `None` if it must not be acted on.
    pub(super) fn admit(&mut self, bytes: Bytes) -> Option<Message> {
        let decoded = Message::decode(bytes.clone());
        let message = decoded.inspect_err(|error| tracing::warn!(%error, "dropped a malformed Raft message")).ok()?;
        let theirs = GenerationField::decode(bytes).ok().and_then(|field| field.generation.parse().ok());
        // A server that joins has no generation until it has the state.
        let Some((theirs, own)): Option<(ClusterGeneration, _)> = theirs.zip(self.fence.own.as_ref()) else {
            return Some(message);
        };
        let relation = theirs.relation_to(own);
        if relation == GenerationRelation::Same {
            if let Some(RaftMember { address, .. }) = self.forgotten_sender(&message) {
                self.halt(RaftHalt::Outgrown { address });
                return None;
            }
            return Some(message);
        }
        let sender = Self::sender_of(&message);
        let witness = sender
            .as_ref()
            .map_or_else(|| "another server".to_owned(), |it| format!("server {} at {}", it.name, it.address));
        if relation == GenerationRelation::Later {
            self.halt(RaftHalt::Superseded { by: theirs, witness });
            return None;
        }
        if self.fence.warned_at.is_none_or(|at| self.n_ticks - at >= WARNING_TICKS) {
            self.fence.warned_at = Some(self.n_ticks);
            tracing::warn!(generation = %theirs, "ignoring {witness}: it is of another cluster, or from before a recovery or restore");
        }
        if let Some(sender) = sender.filter(|_| relation == GenerationRelation::Earlier) {
            self.introduce_to(&RaftMember { id: ANYBODY, ..sender });
        }
        None
    }

    /// Nobody joins without the only member, so it must know every id that has been given out.
    fn forgotten_sender(&self, message: &Message) -> Option<RaftMember> {
        let raft = &self.raw.raft;
        let is_alone = raft.state == StateRole::Leader && !raft.has_pending_conf() && self.is_only_member();
        is_alone.then(|| Self::sender_of(message)).flatten().filter(|sender| sender.id > self.membership.last_id)
    }

    /// Adds to a heartbeat the term of the entry that it reports as committed.
    pub(super) fn attach_commit_term(&self, message: &mut Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            message.commit_term = self.raw.raft.raft_log.term(message.commit).unwrap_or(0);
        }
    }

    /// Whether a leader's message shows that this log is not what this member has acknowledged, or not the cluster's.
    pub(super) fn is_contradicted_by(&self, message: &Message) -> bool {
        let log = &self.raw.raft.raft_log;
        // A term of zero is one that is not known.
        let differs = |index: u64, term: u64| term != 0 && log.term(index).is_ok_and(|own| own != 0 && own != term);
        match message.get_msg_type() {
            // A leader reports only entries as committed that this member has acknowledged.
            MessageType::MsgHeartbeat => {
                message.commit > log.last_index() || differs(message.commit, message.commit_term)
            }
            // The leader of this term or a later one has every entry that is committed here.
            MessageType::MsgAppend if message.term >= self.raw.raft.term => {
                let named = message.entries.iter().map(|entry| (entry.index, entry.term));
                let named = std::iter::once((message.index, message.log_term)).chain(named);
                named.take_while(|(index, _)| *index <= log.committed).any(|(index, term)| differs(index, term))
            }
            _ => false,
        }
    }

    /// Ends this member's part in the cluster, now and for every later start with this log.
    pub(super) fn halt(&mut self, halt: RaftHalt) {
        if self.is_halted {
            return;
        }
        self.is_halted = true;
        self.published.set_sole(false);
        self.role.send_replace(RaftRole::default());
        let proposed = self.proposed.drain(..).map(|(_, proposal)| proposal);
        for proposal in self.proposals.drain(..).chain(proposed) {
            let _ = proposal.answer.send(Err(ProposeError::Lost));
        }
        if let Err(error) = halt.write(self.shared.borrow_mut().log.disk()) {
            tracing::warn!(%error, "failed to record that the Raft log must not be used");
        }
        self.published.halt.send_replace(Some(halt));
    }

    pub(super) fn take_while_halted(&mut self, input: RaftInput) {
        match input {
            RaftInput::Propose { answer, .. } => drop(answer.send(Err(ProposeError::Stopping))),
            RaftInput::AddMember { answer, .. } | RaftInput::RemoveMember { answer, .. } => {
                drop(answer.send(Err(MembershipChangeError::Stopping)));
            }
            // A read that is dropped is sent again at once.
            RaftInput::Read { answer } => self.reads.waiting.push(answer),
            _ => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::Timestamp;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{
        DamagePolicy, Founder, OpenError, raft_node::wired_nodes::WiredNodes, recover_on_disk, tests::disk::FakeDisk,
    };

    fn halt_of(machines: &mut WiredNodes, address: &str) -> Option<RaftHalt> {
        machines.at(address).published.halt.borrow().clone()
    }

    /// Commits an empty entry.
    fn write(machines: &mut WiredNodes, leader: &str) {
        machines.at(leader).raw.propose(Vec::new(), Vec::new()).unwrap();
        machines.run(5);
    }

    #[test]
    fn a_member_that_returns_from_an_older_copy_halts_for_good() {
        let mut machines = WiredNodes::of_three();
        let older = machines.disks[1].tear(1 << 20);
        write(&mut machines, "a1");
        machines.start_on(older.clone(), 2, "s2", "a2").unwrap();
        machines.run(10);
        assert_eq!(halt_of(&mut machines, "a2"), Some(RaftHalt::Outdated));
        assert!(matches!(machines.start_on(older, 2, "s2", "a2"), Err(OpenError::Halted(RaftHalt::Outdated))));
        assert_eq!([halt_of(&mut machines, "a1"), halt_of(&mut machines, "a3")], [None, None]);
    }

    #[test]
    fn a_copy_from_when_the_first_server_was_alone_halts_and_learns_whom_to_ask() {
        let mut machines = WiredNodes::default();
        machines.start(1, "a1");
        machines.run(40);
        let older = machines.disks[0].tear(1 << 20);
        machines.add_two();
        machines.nodes.remove("a1");
        machines.run(100);
        machines.start_on(older.clone(), 1, "s1", "a1").unwrap();
        // It leads in the same term as the others' leader, and so ignores that one's heartbeats.
        let terms = ["a1", "a2"].map(|address| machines.at(address).raw.raft.term);
        assert_eq!(terms[0], terms[1]);
        machines.run(20);
        let halt = halt_of(&mut machines, "a1").unwrap();
        assert!(matches!(&halt, RaftHalt::Outgrown { address } if ["a2", "a3"].contains(&&**address)), "{halt}");
        assert!(matches!(machines.start_on(older, 1, "s1", "a1"), Err(OpenError::Halted(kept)) if kept == halt));
        assert_eq!([halt_of(&mut machines, "a2"), halt_of(&mut machines, "a3")], [None, None]);
    }

    #[test]
    fn an_older_copy_of_a_member_that_has_rejoined_is_outdated_and_not_removed() {
        let mut machines = WiredNodes::of_three();
        machines.nodes.remove("a2");
        machines.at("a1").take(RaftInput::RemoveMember { id: 2, answer: oneshot::channel().0 });
        machines.run(10);
        machines.at("a1").take(RaftInput::AddMember {
            name: "s2".into(),
            address: "a2".into(),
            answer: oneshot::channel().0,
        });
        machines.run(10);
        machines.start(2, "a2");
        machines.run(60);
        assert_eq!(halt_of(&mut machines, "a2"), Some(RaftHalt::Outdated));
    }

    #[test]
    fn a_member_halts_if_the_majority_has_gone_back_behind_what_it_has_committed() {
        let mut machines = WiredNodes::of_three();
        let older = [1, 2].map(|index| machines.disks[index].tear(1 << 20));
        (0..3).for_each(|_| write(&mut machines, "a1"));
        let first = machines.nodes.remove("a1").unwrap();
        for (id, disk) in (2..).zip(older) {
            machines.start_on(disk, id, &format!("s{id}"), &format!("a{id}")).unwrap();
        }
        machines.run(100);
        machines.nodes.insert("a1".to_owned(), first);
        machines.at("a1").raw.raft.become_follower(2, 0);
        machines.run(60);
        assert_eq!(halt_of(&mut machines, "a1"), Some(RaftHalt::Outdated));
    }

    #[test]
    fn former_servers_halt_when_they_meet_the_recovered_one() {
        let mut machines = WiredNodes::of_three();
        machines.nodes.clear();
        let disk = FakeDisk::default();
        let founder = Founder { name: "s1".to_owned(), address: "a1".to_owned() };
        let empty = || Ok(disk.clone());
        let recovered =
            recover_on_disk(&machines.disks[0], empty, founder, DamagePolicy::Refuse, Timestamp::UNIX_EPOCH).unwrap();
        machines.start_on(disk, recovered.id, "s1", "a1").unwrap();
        machines.start(2, "a2");
        machines.start(3, "a3");
        machines.run(100);
        let superseded = RaftHalt::Superseded { by: recovered.generation, witness: "server s1 at a1".to_owned() };
        for former in ["a2", "a3"] {
            assert_eq!(halt_of(&mut machines, former).as_ref(), Some(&superseded));
        }
        assert_eq!(halt_of(&mut machines, "a1"), None);
        assert_eq!(machines.at("a1").raw.raft.state, StateRole::Leader);
    }

    #[test]
    fn a_message_of_another_cluster_changes_nothing() {
        let mut machines = WiredNodes::of_three();
        let mut heartbeat = Message { from: 1, to: 2, term: 99, ..Message::default() };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        let foreign = GenerationFence::of("other.0".parse().unwrap()).encode(&heartbeat);
        machines.at("a2").take(RaftInput::Messages(vec![foreign]));
        assert!(machines.at("a2").raw.raft.term < 99);
        let of_joining_server = heartbeat.encode_to_vec().into();
        machines.at("a2").take(RaftInput::Messages(vec![of_joining_server]));
        assert_eq!(machines.at("a2").raw.raft.term, 99);
    }
}
