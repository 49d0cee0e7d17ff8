//! The members of the Raft cluster: where they are, and how they are added, promoted and removed.

use std::sync::Arc;

use raft::{
    StateRole,
    prelude::{ConfChangeType, ConfChangeV2, Entry, Message, MessageType},
};

use super::{ELECTION_TICKS, MemberAnswer, RaftNode, addresses::ANYBODY};
use crate::{
    RaftHalt, RaftMember,
    disk::ReplicaDisk,
    errors::MembershipChangeError,
    log::LogError,
    membership::{conf_change, read_member, write_member},
};

/// A learner becomes a voter when it lacks no more than this many entries.
const LEARNER_LAG_MAX: u64 = 100;

/// A member counts as offline when it was silent for this long: sixteen unanswered heartbeats, and longer than any
/// election.
const SILENT_TICKS: u64 = 4 * ELECTION_TICKS as u64;

/// The prefix of a message context that carries the sender's name and address. Raft's own contexts are numbers and one
/// word, so none of them begins like this.
const SENDER_CONTEXT_PREFIX: &[u8] = b"from:";

/// The context of a message that tells its receiver that it was removed from the cluster.
const REMOVED_CONTEXT: &[u8] = b"removed";

/// The same if the receiver has rejoined since with another id, and so is an older copy of that member.
const REPLACED_CONTEXT: &[u8] = b"replaced";

/// How many servers outside the membership are remembered; the oldest make room for new ones. More than a cluster has.
const CONTACTS_MAX: usize = 32;

impl<D: ReplicaDisk> RaftNode<D> {
    /// The name and address that a message carries.
    pub(super) fn sender_of(message: &Message) -> Option<RaftMember> {
        if message.to == ANYBODY {
            return Self::announced_member(message);
        }
        read_member(message.context.strip_prefix(SENDER_CONTEXT_PREFIX).filter(|_| may_carry_sender(message))?).ok()
    }

    /// Remembers the sender's address if the log does not contain it yet. A server that was offline for long may get
    /// vote requests from servers that joined meanwhile, and must be able to answer them before it has the entries that
    /// name them.
    pub(super) fn learn_sender_address(&mut self, message: &mut Message) {
        let Some(introduction) =
            message.context.strip_prefix(SENDER_CONTEXT_PREFIX).filter(|_| may_carry_sender(message))
        else {
            return;
        };
        let is_known = self.member(message.from).is_some();
        let is_wanted = !is_known || message.get_msg_type() != MessageType::MsgAppend;
        let introduced = is_wanted.then(|| read_member(introduction));
        message.context.clear();
        let Some(Ok(member)) = introduced else { return };
        if is_known {
            return self.consider_address(&member, None);
        }
        if member.id == message.from {
            if self.contacts.len() >= CONTACTS_MAX {
                self.contacts.remove(0);
            }
            self.contacts.push(member);
        }
    }

    /// Whether a server was a member and has been removed. Ids are assigned in order and never reused. So if this state
    /// has seen the id, or a later one, and does not list the member, it has seen the removal. A state that lags behind
    /// cannot tell, and the answer is false.
    pub(super) fn was_removed(&self, id: u64) -> bool {
        id <= self.membership.last_id && !self.membership.members.contains_key(&id)
    }

    /// Tells the sender if it was removed from the cluster while it was offline; otherwise it would request votes for
    /// ever.
    pub(super) fn reject_former_member(&mut self, message: &Message) {
        let Some(sender) = Self::sender_of(message).filter(|_| self.was_removed(message.from)) else { return };
        let is_replaced = self.membership.named(&sender.name).is_some_and(|member| member.address == sender.address);
        let context = if is_replaced { REPLACED_CONTEXT } else { REMOVED_CONTEXT };
        let mut notice =
            Message { from: self.id, to: message.from, reject: true, context: context.to_vec(), ..Message::default() };
        notice.set_msg_type(MessageType::MsgRequestPreVoteResponse);
        self.effects.send(&sender, vec![self.fence.encode(&notice)]);
    }

    /// Handles the message that this server was removed. Returns whether it is one. The log stays as it is; the
    /// published members are those without this server, and whoever runs the server then stops it.
    pub(super) fn handle_removal_notice(&mut self, message: &Message) -> bool {
        if message.context == REPLACED_CONTEXT {
            self.halt(RaftHalt::Outdated);
            return true;
        }
        if message.context != REMOVED_CONTEXT {
            return false;
        }
        let others = self.membership.members.values().filter(|member| member.id != self.id);
        self.members.send_replace(Arc::new(others.cloned().collect()));
        true
    }

    /// Adds this server's name and address to a message.
    pub(super) fn attach_sender_address(&self, message: &mut Message) {
        if may_carry_sender(message) && message.context.is_empty() && self.membership.members.contains_key(&self.id) {
            message.context = [SENDER_CONTEXT_PREFIX, &write_member(&self.addresses.own)].concat();
        }
    }

    pub(super) fn member(&self, id: u64) -> Option<&RaftMember> {
        let known = self.membership.members.get(&id).or_else(|| self.contacts.iter().find(|member| member.id == id))?;
        Some(self.addresses.moved.get(&id).unwrap_or(known))
    }

    pub(super) fn apply_change(&mut self, entry: &Entry, change: &ConfChangeV2) {
        // This server may have got another member beside it. `publish_role` sets the flag again if it has not.
        self.published.set_sole(false);
        let state = match self.raw.apply_conf_change(change) {
            Ok(state) => state,
            Err(error) => return tracing::error!(%error, "failed to apply a membership change"),
        };
        self.membership.apply(change, &state);
        self.has_new_members = true;
        if self.raw.raft.state == StateRole::Leader && !state.voters.contains(&self.id) {
            // Raft would go on counting this leader's own vote, which it has just lost. So it steps down, and the
            // others elect one of themselves.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }
        {
            let mut shared = self.shared.borrow_mut();
            shared.conf_state = state;
            // A new member rejects a snapshot whose members do not include it.
            shared.ready = None;
        }
        self.publish_members();
        if let Some((index, member, answer)) = self.member_change.take() {
            if index == entry.index {
                let _ = answer.send(Ok(member));
            } else {
                self.member_change = Some((index, member, answer));
            }
        }
    }

    /// Writes at once that a membership change is committed. Otherwise a restarted server could take an older set of
    /// members for the current one, and be elected by it.
    pub(super) fn persist_membership(&mut self) -> Result<(), LogError> {
        if std::mem::take(&mut self.has_new_members)
            && let Err(error) = self.shared.borrow_mut().log.append(&mut Vec::new(), None, true)
        {
            self.has_new_members = true;
            return if error.is_full() { Ok(()) } else { Err(error) };
        }
        Ok(())
    }

    pub(super) fn publish_members(&self) {
        self.members.send_replace(Arc::new(self.membership.members.values().cloned().collect()));
    }

    pub(super) fn add_member(&mut self, name: String, address: String, answer: MemberAnswer) {
        if self.raw.raft.state != StateRole::Leader {
            return drop(answer.send(Err(MembershipChangeError::NotLeader)));
        }
        // A server that joins has an empty disk. If it was a member of this name before, it has lost the record of its
        // votes. So it counts as another server and gets an id of its own.
        if let Some(known) = self.membership.named(&name) {
            let is_alive = known.id == self.id || self.is_responding(known.id);
            let error =
                if is_alive { MembershipChangeError::Alive(name) } else { MembershipChangeError::Silent(known.id) };
            return drop(answer.send(Err(error)));
        }
        let id = self.membership.last_id + 1;
        self.change(ConfChangeType::AddLearnerNode, RaftMember { id, name, address, learner: true }, answer);
    }

    pub(super) fn is_responding(&self, id: u64) -> bool {
        self.heard.get(&id).is_some_and(|at| self.n_ticks - at <= SILENT_TICKS)
    }

    pub(super) fn remove_member(&mut self, id: u64, answer: MemberAnswer) {
        if self.raw.raft.state != StateRole::Leader {
            return drop(answer.send(Err(MembershipChangeError::NotLeader)));
        }
        let Some(member) = self.membership.members.get(&id).cloned() else {
            return drop(answer.send(Err(MembershipChangeError::Unknown(id))));
        };
        let voters = self.membership.members.values().filter(|member| !member.learner).count();
        if !member.learner && voters == 1 {
            return drop(answer.send(Err(MembershipChangeError::LastVoter)));
        }
        let left = self.membership.members.values().filter(|other| !other.learner && other.id != id);
        let silent: Vec<&str> = left
            .filter(|other| other.id != self.id && !self.is_responding(other.id))
            .map(|other| other.name.as_str())
            .collect();
        let n_left = voters - usize::from(!member.learner);
        if !member.learner && n_left - silent.len() < n_left / 2 + 1 {
            let error = MembershipChangeError::NoMajority { name: member.name, silent: silent.join(", ") };
            return drop(answer.send(Err(error)));
        }
        self.change(ConfChangeType::RemoveNode, member, answer);
    }

    /// Proposes a membership change. Only the leader can, and only one change at a time.
    fn change(&mut self, kind: ConfChangeType, member: RaftMember, answer: MemberAnswer) {
        if self.member_change.is_some() || self.raw.raft.has_pending_conf() {
            return drop(answer.send(Err(MembershipChangeError::Busy)));
        }
        match self.raw.propose_conf_change(Vec::new(), conf_change(kind, &member)) {
            Ok(()) => self.member_change = Some((self.raw.raft.raft_log.last_index(), member, answer)),
            Err(_) => drop(answer.send(Err(MembershipChangeError::Busy))),
        }
    }

    /// Makes a voter of a learner that has caught up. Called on each tick.
    pub(super) fn promote_learner(&mut self) {
        if self.raw.raft.state != StateRole::Leader || self.raw.raft.has_pending_conf() {
            return;
        }
        let last = self.raw.raft.raft_log.last_index();
        let caught_up = self.membership.members.values().find(|member| {
            let progress = self.raw.raft.prs().get(member.id);
            member.learner
                && progress.is_some_and(|progress| progress.matched > 0 && progress.matched + LEARNER_LAG_MAX >= last)
        });
        if let Some(member) = caught_up {
            let voter = RaftMember { learner: false, ..member.clone() };
            tracing::info!(server = voter.name, "the learner has caught up; promoting it to voter");
            let _ = self.raw.propose_conf_change(Vec::new(), conf_change(ConfChangeType::AddNode, &voter));
        }
    }

    pub(super) fn transfer(&mut self, to: Option<u64>) {
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        let progress = self.raw.raft.prs();
        let best = self
            .membership
            .members
            .values()
            .filter(|member| member.id != self.id && !member.learner && to.is_none_or(|to| member.id == to))
            .filter_map(|member| progress.get(member.id).map(|progress| (progress.matched, member.id)))
            .max();
        if let Some((_, id)) = best {
            self.raw.transfer_leader(id);
        }
    }
}

/// Whether a message may carry its sender's address: only those that expect an answer. Where Raft uses the context
/// itself, another message of these types follows soon.
fn may_carry_sender(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
    )
}
