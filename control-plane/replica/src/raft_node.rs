//! `RaftNode`, one server's part in Raft: take inputs, let Raft decide, write once, apply, answer.
//!
//! It has no thread, no clock and no randomness of its own. Ticks, inputs, the disk and random numbers are arguments;
//! messages and slow work go out through `RaftEffects`. `raft_thread` runs it on a thread. The simulator runs several
//! in one thread, from a seed.
//!
//! This file has the node's state, and takes its inputs. A write then passes through `proposals`, `ready` and `applying`.

mod addresses;
mod applying;
mod election_timing;
mod fences;
mod full_disk;
mod membership_changes;
mod progress;
mod proposals;
mod read_index;
mod ready;
mod snapshots;
mod startup;
mod sync_times;
#[cfg(test)]
mod wired_nodes;

use std::{
    any::Any,
    cell::RefCell,
    collections::{BTreeMap, VecDeque},
    io::Read,
    rc::Rc,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use copepod_api::{Revision, Timestamp, request::txn::TxnOrigin};
use copepod_store::{View, WatchEvent};
use raft::{
    RawNode, StateRole,
    prelude::{Message, MessageType},
};
use tokio::sync::{oneshot, watch};

use crate::{
    ProposeError, RaftHalt, RaftMember, RaftRole,
    cursor::PublishedState,
    disk::{ReplicaDisk, SnapshotDraft, SnapshotStore},
    errors::MembershipChangeError,
    interface::SnapshotDelivery,
    log::LogError,
    membership::RaftMembership,
    raft_storage::{RaftStorage, RaftStorageState},
    snapshot::{SnapshotFile, SnapshotState},
};

use addresses::MemberAddresses;
use fences::GenerationFence;
use proposals::Proposal;
use read_index::PendingReads;
use ready::LogWrite;
pub use snapshots::{SnapshotWork, require_log, required_snapshot, write_snapshot};

/// The interval of Raft's clock. When the leader is silent, followers start an election after a random time between
/// `ELECTION_TICKS` and twice as many: 0.4 to 0.8 s. Heartbeats may wait behind an fdatasync. That takes a tenth of the
/// lower bound even while a snapshot of a gigabyte is written. A follower that times out too early does no harm: it
/// asks for pre-votes first, and the others answer that the leader is alive. `election_timing` lengthens the
/// timeouts where they are too short.
pub const TICK: Duration = Duration::from_millis(50);
const ELECTION_TICKS: usize = 8;

/// The size of the proposals that Raft gets at once: about what one message carries to a follower.
const PROPOSALS_BYTES_MAX: usize = 1024 * 1024;

/// I/O and slow work that a `RaftNode` starts and never waits for.
///
/// The node calls these methods from `take`, `tick` and `process_ready`, so they must return at once. Results come back
/// as inputs for `take`.
pub trait RaftEffects {
    /// Sends messages to one member. They may be lost, repeated and reordered.
    fn send(&mut self, to: &RaftMember, messages: Vec<Bytes>);
    /// Sends a snapshot message with its data. The result must come back as `RaftInput::snapshot_sent`.
    fn send_snapshot(&mut self, to: &RaftMember, message: Bytes, data: Box<dyn Read + Send>);
    /// Writes a snapshot on another thread, because it takes longer than an election may. The result of
    /// `SnapshotWork::carry_out` must come back as an input.
    fn write_snapshot(&mut self, work: SnapshotWork);
    /// Drops something large on another thread, because freeing it takes longer than an election may.
    fn drop_in_background(&mut self, what: Box<dyn Any + Send>);
    /// Tells a `TxnObserver`, if there is one.
    fn applied(&mut self, _before: &View, _after: &View, _origin: Option<TxnOrigin>, _events: &[WatchEvent]) {}
}

/// Random numbers, for election timeouts and the id of a new cluster.
pub type RaftRng = Box<dyn FnMut() -> u64>;

/// How far `process_ready` came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadyOutcome {
    Done,
    /// The disk is full. Nothing is lost; call again in a while.
    DiskFull,
}

/// What a `RaftNode` is given: requests of this server, messages of other members, and results of `RaftEffects`.
pub enum RaftInput {
    Propose {
        term: u64,
        data: Vec<u8>,
        origin: Option<TxnOrigin>,
        base: View,
        next: (View, Vec<WatchEvent>),
        answer: ProposalAnswer,
    },
    Read {
        answer: oneshot::Sender<View>,
    },
    Messages(Vec<Bytes>),
    Snapshot {
        message: Bytes,
        incoming: Box<IncomingSnapshot>,
    },
    AddMember {
        name: String,
        address: String,
        answer: MemberAnswer,
    },
    RemoveMember {
        id: u64,
        answer: MemberAnswer,
    },
    /// An address at which some member may be.
    Seed(String),
    /// Somebody other than a member has shown that this replica must halt.
    Halt(RaftHalt),
    /// Hands leadership to a member, or to the one that has most of the log.
    Transfer {
        to: Option<u64>,
    },
    /// The result of writing a snapshot in the background: the file and its size in bytes.
    Written {
        written: std::io::Result<(SnapshotFile, u64)>,
    },
    SnapshotSent {
        to: u64,
        sent: SnapshotDelivery,
    },
    Stop {
        answer: oneshot::Sender<()>,
    },
}

/// A snapshot from the leader: the decoded state, and the draft file that already holds it, with its size.
pub struct IncomingSnapshot {
    pub state: SnapshotState,
    pub draft: Box<dyn SnapshotDraft>,
    pub n_bytes: u64,
}

impl RaftInput {
    pub fn snapshot_sent(to: u64, sent: SnapshotDelivery) -> RaftInput {
        RaftInput::SnapshotSent { to, sent }
    }
}

type ProposalAnswer = oneshot::Sender<Result<Revision, ProposeError>>;
type MemberAnswer = oneshot::Sender<Result<RaftMember, MembershipChangeError>>;

/// What a `RaftNode` publishes for its handles (`Replica`).
pub struct RaftObservers {
    pub published: Arc<PublishedState>,
    pub role: watch::Receiver<RaftRole>,
    /// For withdrawing the role while the node is blocked.
    pub role_sender: Weak<watch::Sender<RaftRole>>,
    pub members: watch::Receiver<Arc<Vec<RaftMember>>>,
    pub cluster_id: watch::Receiver<String>,
    pub snapshot_store: Arc<dyn SnapshotStore>,
}

/// One server's Raft node. One thread owns it and runs this loop, as `raft_thread` does:
///
/// ```ignore
/// let (mut node, observers) = RaftNode::open(config, disk, effects, rng)?;
/// loop {
///     node.process_ready()?; // sends, writes once, applies, answers; `DiskFull`: wait a little, then go on
///     node.begin_round(began.elapsed());
///     for input in queue.try_iter() {
///         node.take(input); // proposals, reads, messages: many of them share the next write
///     }
///     if last_tick.elapsed() >= TICK {
///         last_tick = Instant::now();
///         node.tick();
///     }
/// }
/// ```
///
/// In between, `RaftEffects` must not call the node: results go into the queue. After an error of `process_ready` call
/// nothing more; drop the node, and open a new one on the same disk. Never open two nodes on one disk.
pub struct RaftNode<D: ReplicaDisk> {
    raw: RawNode<RaftStorage<D>>,
    shared: Rc<RefCell<RaftStorageState<D>>>,
    effects: Box<dyn RaftEffects>,
    rng: RaftRng,
    id: u64,

    view: View,
    applied: (u64, u64),
    membership: RaftMembership,
    contacts: Vec<RaftMember>,
    addresses: MemberAddresses,
    /// The cluster's id and generation, as snapshots have them.
    cluster: String,
    fence: GenerationFence,
    is_halted: bool,
    published: Arc<PublishedState>,
    role: Arc<watch::Sender<RaftRole>>,
    members: watch::Sender<Arc<Vec<RaftMember>>>,
    cluster_id: watch::Sender<String>,

    /// Proposals that Raft has not got yet, and their size in bytes.
    proposed: Vec<(Vec<u8>, Proposal)>,
    proposed_bytes: usize,
    proposals: VecDeque<Proposal>,
    /// Applied and not published yet: events, the times of their transactions, and the answers to send once they are.
    events: Vec<WatchEvent>,
    times: Vec<(Revision, Timestamp)>,
    answers: Vec<(ProposalAnswer, Result<Revision, ProposeError>)>,
    /// An index and its term. The log may hold proposals up to there whose callers got an error and that are committed
    /// in the end. Until they are applied, this server does not report that it leads, so nothing new is decided.
    refused_to: (u64, u64),
    reads: PendingReads,
    member_change: Option<(u64, RaftMember, MemberAnswer)>,
    /// The snapshot that Raft has accepted and that is not installed yet.
    incoming: Option<IncomingSnapshot>,
    snapshot_store: Arc<dyn SnapshotStore>,
    keys: copepod_encryption::DataKeys,
    /// The id of the data key that all files were last found to have.
    files_key: u64,
    /// A snapshot is being written.
    is_writing: bool,
    /// Ticks until a snapshot may be written again.
    snapshot_pause: u32,
    /// The size of the newest snapshot.
    snapshot_bytes: u64,
    /// The write for which the disk had no space, and the inputs that came since and that nobody will send again.
    blocked_write: Option<(LogWrite, LogError)>,
    deferred: Vec<RaftInput>,
    handover: full_disk::FullDiskHandover,
    n_ticks: u64,
    /// The tick at which each member was last heard.
    heard: BTreeMap<u64, u64>,
    meter: progress::ProgressMeter,
    syncs: sync_times::SyncTimes,
    backoff: election_timing::ElectionBackoff,
    /// A membership change was applied, and the disk may not say yet that it is committed.
    has_new_members: bool,
}

impl<D: ReplicaDisk> RaftNode<D> {
    /// Advances Raft's clock. Call this once per `TICK`.
    pub fn tick(&mut self) {
        self.n_ticks += 1;
        if self.blocked_write.is_some() || self.is_halted {
            // The clock stands still while the disk is full, and the other members elect a leader.
            self.reads.waiting.retain(|answer| !answer.is_closed());
            return;
        }
        self.tick_raft();
        self.tick_addresses();
        self.promote_learner();
        self.snapshot_if_due();
        self.tick_reads();
        self.tick_progress();
        self.hand_over_if_disk_is_full();
    }

    /// Takes one input. What follows from it happens in `process_ready`.
    pub fn take(&mut self, input: RaftInput) {
        if self.is_halted {
            return self.take_while_halted(input);
        }
        let Some((_, error)) = &self.blocked_write else { return self.handle_input(input) };
        match input {
            RaftInput::Propose { answer, .. } => drop(answer.send(Err(self.refusal(error)))),
            RaftInput::Read { answer } => self.reads.waiting.push(answer),
            RaftInput::Halt(halt) => self.halt(halt),
            RaftInput::AddMember { answer, .. } | RaftInput::RemoveMember { answer, .. } => {
                drop(answer.send(Err(MembershipChangeError::Busy)));
            }
            // Their senders repeat them, or nobody needs them any more.
            RaftInput::Messages(_)
            | RaftInput::Snapshot { .. }
            | RaftInput::Transfer { .. }
            | RaftInput::Stop { .. } => (),
            input @ (RaftInput::Written { .. } | RaftInput::SnapshotSent { .. } | RaftInput::Seed(_)) => {
                self.deferred.push(input);
            }
        }
    }

    fn handle_input(&mut self, input: RaftInput) {
        if !matches!(input, RaftInput::Propose { .. }) {
            // Hand over the collected proposals first, so that everything happens in the order in which it came.
            self.propose();
        }
        match input {
            RaftInput::Propose { term, data, origin, base, next, answer } => {
                self.proposed_bytes += data.len();
                self.proposed.push((data, Proposal { index: 0, term, origin, base, next, answer }));
                if self.proposed_bytes >= PROPOSALS_BYTES_MAX {
                    self.propose();
                }
            }
            RaftInput::Read { answer } => self.reads.waiting.push(answer),
            RaftInput::Messages(messages) => {
                for bytes in messages {
                    let message = self.admit(bytes).filter(|it| it.get_msg_type() != MessageType::MsgSnapshot);
                    if let Some(message) = message.filter(|_| !self.is_halted) {
                        self.step(message);
                    }
                }
            }
            RaftInput::Snapshot { message, incoming } => {
                if let Some(message) = self.admit(message) {
                    self.receive_snapshot(message, *incoming);
                }
            }
            RaftInput::AddMember { name, address, answer } => self.add_member(name, address, answer),
            RaftInput::RemoveMember { id, answer } => self.remove_member(id, answer),
            RaftInput::Seed(address) => self.addresses.seed = Some(address),
            RaftInput::Halt(halt) => self.halt(halt),
            RaftInput::Transfer { to } => self.transfer(to),
            RaftInput::Written { written } => self.written(written),
            RaftInput::SnapshotSent { to, sent } => self.snapshot_sent(to, sent),
            RaftInput::Stop { .. } => (),
        }
    }

    fn step(&mut self, mut message: Message) {
        if message.to == addresses::ANYBODY {
            return self.handle_announcement(&message);
        }
        if message.to != self.id {
            // The message is for a server that had this address before, such as one that lost its disk. This server has
            // not cast that one's votes and must not answer for them.
            return self.reject_former_member(&message);
        }
        if self.handle_removal_notice(&message) {
            return;
        }
        if self.was_removed(message.from) {
            return self.reject_former_member(&message);
        }
        self.learn_sender_address(&mut message);
        if self.is_contradicted_by(&message) {
            return self.halt(RaftHalt::Outdated);
        }
        let (from, kind) = (message.from, message.get_msg_type());
        self.heard.insert(from, self.n_ticks);
        self.give_way(&message);
        let heard = progress::HeardMessage::of(&message);
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(from, ?kind, %error, "a Raft message was not taken");
        }
        self.note_progress(heard);
    }

    fn send(&mut self, messages: Vec<Message>) {
        let mut batches: Vec<(u64, Vec<Bytes>)> = Vec::new();
        for mut message in messages {
            self.attach_sender_address(&mut message);
            self.attach_vitals(&mut message);
            self.attach_commit_term(&mut message);
            let to = message.to;
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.send_snapshot(message);
                continue;
            }
            let bytes = self.fence.encode(&message);
            match batches.iter_mut().find(|(peer, _)| *peer == to) {
                Some((_, batch)) => batch.push(bytes),
                None => batches.push((to, vec![bytes])),
            }
        }
        for (to, batch) in batches {
            match self.member(to).cloned() {
                Some(member) => self.effects.send(&member, batch),
                None => self.raw.report_unreachable(to),
            }
        }
    }

    fn publish_role(&mut self) {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader;
        let leading = leads
            && self.applied.1 == raft.term
            && (self.refused_to.1 != raft.term || self.applied.0 >= self.refused_to.0)
            && raft.lead_transferee.is_none();
        self.published.set_sole(leading && self.is_only_member());
        let leader = self.member(raft.leader_id);
        self.role.send_if_modified(|shown| {
            let is_same = shown.term == raft.term && shown.leading == leading && shown.leader.as_ref() == leader;
            if !is_same {
                *shown = RaftRole { term: raft.term, leading, leader: leader.cloned() };
            }
            !is_same
        });
    }

    /// Whether no other server has the log. A learner counts too: it may show a change a moment before this server
    /// publishes it.
    fn is_only_member(&self) -> bool {
        let conf_state = &self.shared.borrow().conf_state;
        conf_state.voters == [self.id] && conf_state.voters_outgoing.is_empty() && conf_state.learners.is_empty()
    }
}
