//! Members whose address changes. A member is its id, and its address is only where it was last found.
//!
//! The log has an address for each member, but correcting it needs a quorum, and a quorum needs the addresses. So a
//! server that hears no leader, or whose address is not the log's, *announces* it to every address that it knows.
//! Receivers answer with their own address and pass the announcement on once. So one known address is enough for all to
//! find each other. They use a new address at once, and the leader writes it to the log.
//!
//! A copy of a server's disk would announce its address, too, and then vote beside the original. So a receiver first
//! asks at the address that it has. If the member answers from there, the newcomer is told that it is a duplicate.

use std::collections::BTreeMap;

use raft::{
    StateRole,
    prelude::{ConfChangeType, Message},
};

use super::RaftNode;
use crate::{
    RaftMember,
    codec::{BinaryReader, BinaryWriter, Malformed},
    disk::ReplicaDisk,
    membership::{conf_change, read_member, write_member},
};

/// The receiver in a message that carries an announcement. No member has this id.
pub const ANYBODY: u64 = 0;

/// The interval of announcements, and the time that a member has to answer at its former address: half a second.
const ANNOUNCE_TICKS: u64 = 10;

/// After this time an address that was announced only once has to be checked again.
const CLAIM_TICKS: u64 = 10 * ANNOUNCE_TICKS;

/// The kinds of announcements. This one is to be passed on and answered.
const SEARCH: u8 = 1;
/// To be answered.
const QUESTION: u8 = 2;
const ANSWER: u8 = 3;
/// The member in it is the running original of the receiver.
const DUPLICATE: u8 = 4;

pub struct MemberAddresses {
    /// This server, at its present address.
    pub own: RaftMember,
    pub seed: Option<String>,
    /// Members that are not where the log says.
    pub moved: BTreeMap<u64, RaftMember>,
    /// New addresses that wait for the answer from the former one, with the tick of the question.
    claims: BTreeMap<u64, (String, u64)>,
}

impl MemberAddresses {
    pub fn of(id: u64, name: String, address: String) -> MemberAddresses {
        let own = RaftMember { id, name, address, learner: false };
        MemberAddresses { own, seed: None, moved: BTreeMap::new(), claims: BTreeMap::new() }
    }
}

struct Announcement {
    kind: u8,
    /// An answer repeats that of its question.
    number: u64,
    /// Empty from a server that is joining.
    cluster: String,
    member: RaftMember,
}

impl Announcement {
    fn encode(&self) -> Message {
        let mut out = BinaryWriter::default();
        out.u8(self.kind);
        out.number(self.number);
        out.text(&self.cluster);
        out.bytes(&write_member(&self.member));
        Message { to: ANYBODY, context: out.0, ..Message::default() }
    }

    fn decode(message: &Message) -> Result<Announcement, Malformed> {
        let mut from = BinaryReader::new(message.context.clone().into());
        let (kind, number, cluster) = (from.u8()?, from.number()?, from.text()?);
        Ok(Announcement { kind, number, cluster, member: read_member(&from.bytes()?)? })
    }
}

impl<D: ReplicaDisk> RaftNode<D> {
    pub(super) fn tick_addresses(&mut self) {
        let (members, now) = (&self.membership.members, self.n_ticks);
        self.addresses.moved.retain(|id, moved| members.get(id).is_none_or(|member| member.address != moved.address));
        self.addresses.claims.retain(|_, (_, asked)| now - *asked < CLAIM_TICKS);
        self.record_address();
        if !self.n_ticks.is_multiple_of(ANNOUNCE_TICKS) {
            return;
        }
        self.introduce_to_silent();
        let own = self.addresses.own.clone();
        let is_recorded = self.membership.members.get(&self.id).is_some_and(|member| member.address == own.address);
        let is_led = self.raw.raft.state == StateRole::Leader || self.is_responding(self.raw.raft.leader_id);
        if is_recorded && is_led {
            return;
        }
        let seed = self.addresses.seed.clone();
        let seed = seed.map(|address| RaftMember { id: ANYBODY, name: address.clone(), address, learner: false });
        for to in self.other_members().into_iter().chain(seed) {
            self.announce(&to, SEARCH, 0, own.clone());
        }
    }

    /// Heartbeats carry no address, and a member that has gone back to an older disk may not know the leader's.
    fn introduce_to_silent(&mut self) {
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        for member in self.other_members() {
            if self.membership.members.contains_key(&member.id) && !self.is_responding(member.id) {
                self.introduce_to(&member);
            }
        }
    }

    /// The leader writes one changed address to the log. Adding a member again changes nothing else.
    fn record_address(&mut self) {
        if self.raw.raft.state != StateRole::Leader || self.raw.raft.has_pending_conf() {
            return;
        }
        let changed = self.membership.members.values().find_map(|member| {
            let now = if member.id == self.id { &self.addresses.own } else { self.addresses.moved.get(&member.id)? };
            (now.address != member.address).then(|| RaftMember { address: now.address.clone(), ..member.clone() })
        });
        let Some(member) = changed else { return };
        let kind = if member.learner { ConfChangeType::AddLearnerNode } else { ConfChangeType::AddNode };
        if self.raw.propose_conf_change(Vec::new(), conf_change(kind, &member)).is_ok() {
            tracing::info!(server = member.name, address = member.address, "recording the new address of a server");
        }
    }

    fn other_members(&self) -> Vec<RaftMember> {
        let contacts = self.contacts.iter().map(|contact| contact.id);
        let contacts = contacts.filter(|id| !self.membership.members.contains_key(id) && !self.was_removed(*id));
        let ids = self.membership.members.keys().copied().chain(contacts).filter(|id| *id != self.id);
        ids.filter_map(|id| self.member(id).cloned()).collect()
    }

    fn announce(&mut self, to: &RaftMember, kind: u8, number: u64, member: RaftMember) {
        let announcement = Announcement { kind, number, cluster: self.cluster.clone(), member };
        self.effects.send(to, vec![self.fence.encode(&announcement.encode())]);
    }

    /// Sends a server this one's name and address, which asks for no answer.
    pub(super) fn introduce_to(&mut self, server: &RaftMember) {
        self.announce(server, ANSWER, 0, self.addresses.own.clone());
    }

    /// The member that an announcement is about.
    pub(super) fn announced_member(message: &Message) -> Option<RaftMember> {
        Announcement::decode(message).ok().map(|announcement| announcement.member)
    }

    pub(super) fn handle_announcement(&mut self, message: &Message) {
        let Ok(Announcement { kind, number, cluster, member }) = Announcement::decode(message) else { return };
        let is_foreign = cluster != self.cluster && !cluster.is_empty() && !self.cluster.is_empty();
        if is_foreign || self.was_removed(member.id) {
            return;
        }
        let own = self.addresses.own.clone();
        if member.id == self.id {
            if kind == DUPLICATE && member.address != own.address {
                self.published.original.send_replace(Some(member.address));
            }
            return;
        }
        self.consider_address(&member, (kind == ANSWER).then_some(number));
        if kind == SEARCH {
            for to in self.other_members().iter().filter(|other| other.id != member.id) {
                self.announce(to, QUESTION, 0, member.clone());
            }
        }
        if kind == SEARCH || kind == QUESTION {
            // Unless it is known there, as anybody: the member's own connection must stay with the original.
            let is_known_there = self.member(member.id).is_some_and(|known| known.address == member.address);
            let to = RaftMember { id: if is_known_there { member.id } else { ANYBODY }, ..member };
            self.announce(&to, ANSWER, number, own);
        }
    }

    /// Takes note of the address that a member has given for itself. `answers` is the number of the question, if any.
    pub(super) fn consider_address(&mut self, member: &RaftMember, answers: Option<u64>) {
        let Some(known) = self.member(member.id).cloned() else { return };
        let claim = self.addresses.claims.get(&member.id).cloned();
        if known.address == member.address {
            if let Some((address, _)) = claim.filter(|(_, asked)| answers == Some(*asked)) {
                tracing::warn!(server = known.name, address, "ignoring a duplicate of a running server");
                self.addresses.claims.remove(&member.id);
                self.announce(&RaftMember { id: ANYBODY, address, ..known.clone() }, DUPLICATE, 0, known);
            }
            return;
        }
        match claim.filter(|(address, _)| *address == member.address) {
            Some((address, asked)) if self.n_ticks - asked >= ANNOUNCE_TICKS => {
                tracing::info!(server = known.name, from = known.address, to = address, "a server has a new address");
                self.addresses.claims.remove(&member.id);
                self.addresses.moved.insert(member.id, RaftMember { address, ..known });
            }
            Some(_) => (),
            None => {
                // Zero is the number of searches.
                let number = self.n_ticks;
                if number > 0 {
                    self.addresses.claims.insert(member.id, (member.address.clone(), number));
                    self.announce(&known, QUESTION, number, self.addresses.own.clone());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{RaftInput, raft_node::wired_nodes::WiredNodes};

    #[test]
    fn one_member_or_all_are_followed_to_new_addresses() {
        let mut machines = WiredNodes::of_three();
        machines.nodes.remove("a3");
        machines.start(3, "b3");
        machines.run(60);
        assert_eq!(machines.recorded("b3"), "a1 a2 b3");

        machines.nodes.clear();
        // One takes the address of another.
        [(1, "c1"), (2, "b3"), (3, "c3")].into_iter().for_each(|(id, address)| machines.start(id, address));
        ["b3", "c3"].into_iter().for_each(|address| machines.at(address).take(RaftInput::Seed("c1".to_owned())));
        machines.run(100);
        assert_eq!(machines.recorded("c3"), "c1 b3 c3");
    }

    #[test]
    fn a_copy_of_a_running_member_is_told_and_not_followed() {
        let mut machines = WiredNodes::of_three();
        machines.start(2, "copy");
        machines.run(100);
        assert_eq!(machines.recorded("a1"), "a1 a2 a3");
        assert_eq!(machines.at("copy").published.original.borrow().as_deref(), Some("a2"));
        assert_eq!(*machines.at("a2").published.original.borrow(), None);
    }
}
