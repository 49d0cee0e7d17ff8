//! `RaftNode`, one server's part in Raft: take inputs, let Raft decide, write once, apply, answer.
//!
//! It has no thread, no clock and no randomness of its own. Ticks, inputs, the disk and random numbers are arguments;
//! messages and slow work go out through `RaftEffects`. `raft_thread` runs it on a thread. The simulator runs several
//! in one thread, from a seed.

mod addresses;
mod election_timing;
mod fences;
mod membership_changes;
mod progress;
mod read_index;
mod snapshots;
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
    prelude::{Entry, EntryType, HardState, Message, MessageType},
};
use tokio::sync::{oneshot, watch};

use crate::{
    OpenError, ProposeError, RaftHalt, RaftMember, RaftRole, StateCheckpoint,
    committed_entry::{apply_txn, read_change},
    cursor::PublishedState,
    disk::{ReplicaDisk, SnapshotDraft, SnapshotStore},
    errors::MembershipChangeError,
    interface::{ReplicaConfig, SnapshotDelivery},
    log::{DiskLog, LogError},
    membership::RaftMembership,
    raft_storage::{RaftStorage, RaftStorageState},
    snapshot::{SnapshotFile, SnapshotState},
};

use addresses::MemberAddresses;
use fences::GenerationFence;
use read_index::PendingReads;
use snapshots::snapshot_to_start_from;
pub use snapshots::{SnapshotWork, require_log, required_snapshot, write_snapshot};

/// The interval of Raft's clock. When the leader is silent, followers start an election after a random time between
/// `ELECTION_TICKS` and twice as many: 0.4 to 0.8 s. Heartbeats may wait behind an fdatasync. That takes a tenth of the
/// lower bound even while a snapshot of a gigabyte is written. A follower that times out too early does no harm: it
/// asks for pre-votes first, and the others answer that the leader is alive. `election_timing` lengthens the
/// timeouts where they are too short.
pub const TICK: Duration = Duration::from_millis(50);
const HEARTBEAT_TICKS: usize = 2;
const ELECTION_TICKS: usize = 8;

/// The size of the proposals that Raft gets at once: about what one message carries to a follower.
const PROPOSALS_BYTES_MAX: usize = 1024 * 1024;

/// The size of the committed entries that are applied and published at once. With less, readers would be woken all the
/// time; with more, they would wait too long.
const COMMITTED_BYTES_MAX: u64 = 4 * 1024 * 1024;

const MESSAGE_BYTES_MAX: u64 = 1024 * 1024;
const IN_FLIGHT_MAX: usize = 256;
const UNCOMMITTED_BYTES_MAX: u64 = 64 * 1024 * 1024;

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
    n_ticks: u64,
    /// The tick at which each member was last heard.
    heard: BTreeMap<u64, u64>,
    meter: progress::ProgressMeter,
    syncs: sync_times::SyncTimes,
    backoff: election_timing::ElectionBackoff,
    /// A membership change was applied, and the disk may not say yet that it is committed.
    has_new_members: bool,
}

/// What must be on disk before Raft goes on.
struct LogWrite {
    ready: raft::Ready,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    sync: bool,
}

/// A proposal whose entry is not applied yet. Index and term say where it is in the log.
struct Proposal {
    index: u64,
    term: u64,
    origin: Option<TxnOrigin>,
    /// What `next` was computed from.
    base: View,
    next: (View, Vec<WatchEvent>),
    answer: ProposalAnswer,
}

fn raft_config(id: u64, applied: u64) -> raft::Config {
    raft::Config {
        id,
        election_tick: ELECTION_TICKS,
        heartbeat_tick: HEARTBEAT_TICKS,
        applied,
        max_size_per_msg: MESSAGE_BYTES_MAX,
        max_inflight_msgs: IN_FLIGHT_MAX,
        check_quorum: true,
        pre_vote: true,
        max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}

/// Opens the log behind a snapshot of this index and term, and makes the commit index agree with both.
fn open_log<D: ReplicaDisk>(disk: D, (index, term): (u64, u64)) -> Result<DiskLog<D>, OpenError> {
    let mut log = DiskLog::open(disk, (index, term))?;
    if log.hard_state.commit < index {
        // The server crashed after it had installed a snapshot and before it had reset the log. The snapshot was
        // committed.
        log.hard_state.commit = index;
        log.hard_state.term = log.hard_state.term.max(term);
    }
    // The commit index may be beyond the entries on this disk. The leader sends the missing ones again.
    log.hard_state.commit = log.hard_state.commit.min(log.last_index());
    Ok(log)
}

impl<D: ReplicaDisk> RaftNode<D> {
    pub fn open(
        config: ReplicaConfig,
        mut disk: D,
        effects: Box<dyn RaftEffects>,
        mut rng: RaftRng,
    ) -> Result<(RaftNode<D>, RaftObservers), OpenError> {
        let snapshot_store = crate::encrypted_files::snapshots_of(&disk);
        let keys = disk.keys();
        let newest = snapshot_to_start_from(&config, &mut disk, &mut rng)?;
        let (state, snapshot_bytes) = newest.map_or((None, 0), |(state, n_bytes)| (Some(state), n_bytes));
        let applied = state.as_ref().map_or((0, 0), |state| (state.index, state.term));
        let fence = state.as_ref().map(|state| GenerationFence::of(state.generation())).unwrap_or_default();
        let conf_state = state.as_ref().map(SnapshotState::conf_state).unwrap_or_default();
        let shared = Rc::new(RefCell::new(RaftStorageState {
            log: open_log(disk, applied)?,
            conf_state,
            ready: state.as_ref().map(SnapshotState::ready),
            requested_index: None,
        }));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = RawNode::new(&raft_config(config.id, applied.0), RaftStorage(shared.clone()), &logger)?;

        let (view, membership, cluster) =
            state.map_or_else(Default::default, |state| (state.view, state.membership, state.cluster_id));
        let published = PublishedState::new(view.clone());
        let members: Arc<Vec<RaftMember>> = Arc::new(membership.members.values().cloned().collect());
        let reads = PendingReads::beginning_at(rng());
        let mut node = RaftNode {
            raw,
            shared,
            effects,
            rng,
            id: config.id,
            view,
            applied,
            membership,
            contacts: config.contacts,
            addresses: MemberAddresses::of(config.id, config.name, config.address),
            published: published.clone(),
            role: Arc::default(),
            members: watch::Sender::new(members),
            cluster_id: watch::Sender::new(cluster.clone()),
            cluster,
            fence,
            is_halted: false,
            proposed: Vec::new(),
            proposed_bytes: 0,
            proposals: VecDeque::new(),
            events: Vec::new(),
            times: Vec::new(),
            answers: Vec::new(),
            refused_to: (0, 0),
            reads,
            member_change: None,
            incoming: None,
            snapshot_store: snapshot_store.clone(),
            keys,
            files_key: copepod_encryption::DataKey::NONE,
            is_writing: false,
            snapshot_pause: 0,
            snapshot_bytes,
            blocked_write: None,
            deferred: Vec::new(),
            n_ticks: 0,
            heard: BTreeMap::new(),
            meter: Default::default(),
            syncs: Default::default(),
            backoff: Default::default(),
            has_new_members: false,
        };
        // A single member need not wait for an election timeout.
        if node.raw.raft.prs().conf().voters().ids().iter().collect::<Vec<_>>() == [node.id] {
            let _ = node.raw.campaign();
        }
        let observers = RaftObservers {
            published,
            role: node.role.subscribe(),
            role_sender: Arc::downgrade(&node.role),
            members: node.members.subscribe(),
            cluster_id: node.cluster_id.subscribe(),
            snapshot_store,
        };
        Ok((node, observers))
    }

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

    /// Hands the collected proposals to Raft together, so that one message per follower carries all of them.
    fn propose(&mut self) {
        let (term, leads) = (self.raw.raft.term, self.raw.raft.state == StateRole::Leader);
        let (mut entries, mut proposals) = (Vec::new(), Vec::new());
        self.proposed_bytes = 0;
        for (data, proposal) in self.proposed.drain(..) {
            if leads && proposal.term == term {
                entries.push(Entry { data, ..Entry::default() });
                proposals.push(proposal);
            } else {
                let _ = proposal.answer.send(Err(ProposeError::NotLeader));
            }
        }
        if entries.is_empty() {
            return;
        }
        let first = self.raw.raft.raft_log.last_index() + 1;
        let mut message = Message { from: self.id, entries, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        match self.raw.raft.step(message) {
            Ok(()) => self.proposals.extend((first..).zip(proposals).map(|(index, it)| Proposal { index, ..it })),
            // Raft drops proposals while leadership is being transferred, and when too much is uncommitted.
            Err(_) => {
                let is_moving = self.raw.raft.lead_transferee.is_some();
                let error = if is_moving { ProposeError::NotLeader } else { ProposeError::Full };
                proposals.into_iter().for_each(|proposal| drop(proposal.answer.send(Err(error.clone()))));
            }
        }
    }

    /// Does everything that Raft asks for, until it asks for nothing more. After an error the content of the disk is
    /// unknown, except to a new node that reads it again.
    pub fn process_ready(&mut self) -> Result<ReadyOutcome, LogError> {
        if self.is_halted {
            return Ok(ReadyOutcome::Done);
        }
        loop {
            let mut step = match self.blocked_write.take() {
                Some((step, _)) => step,
                None => {
                    for input in std::mem::take(&mut self.deferred) {
                        self.handle_input(input);
                    }
                    self.propose();
                    self.request_read_index();
                    if !self.raw.has_ready() {
                        break;
                    }
                    self.prepare_write()?
                }
            };
            let written = self.shared.borrow_mut().log.append(&mut step.entries, step.hard_state.as_ref(), step.sync);
            if let Err(error) = written {
                self.refuse_proposals(&error);
                if !error.is_full() {
                    return Err(error);
                }
                self.blocked_write = Some((step, error));
                return Ok(ReadyOutcome::DiskFull);
            }
            self.note_sync_time();
            self.complete_write(step.ready)?;
        }
        self.persist_membership()?;
        self.answer_reads();
        self.fail_lost_proposals();
        self.publish_role();
        self.published.full_disk.send_if_modified(|why| why.take().is_some());
        Ok(ReadyOutcome::Done)
    }

    /// The steps before the write. Messages go out first, so that followers write at the same time as the leader.
    fn prepare_write(&mut self) -> Result<LogWrite, LogError> {
        let mut ready = self.raw.ready();
        self.send(ready.take_messages());
        if !ready.snapshot().is_empty() {
            self.install_snapshot(ready.snapshot().clone(), ready.hs().cloned())?;
        }
        self.apply(ready.take_committed_entries())?;
        let (entries, hard_state, sync) = (ready.take_entries(), ready.hs().cloned(), ready.must_sync());
        Ok(LogWrite { ready, entries, hard_state, sync })
    }

    /// The steps that need a durable write, such as votes, acknowledgements and the answers to reads.
    fn complete_write(&mut self, mut ready: raft::Ready) -> Result<(), LogError> {
        self.send(ready.take_persisted_messages());
        for read in ready.take_read_states() {
            self.confirm_reads(&read.request_ctx, read.index);
        }
        let mut light = self.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.shared.borrow_mut().log.commit(commit);
        }
        self.send(light.take_messages());
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        self.answer_reads();
        Ok(())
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

    /// Applies committed entries, publishes all of them at once, and then answers the proposers.
    fn apply(&mut self, entries: Vec<Entry>) -> Result<(), LogError> {
        for entry in entries {
            self.applied = (entry.index, entry.term);
            match entry.get_entry_type() {
                EntryType::EntryNormal => self.apply_normal(entry)?,
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_change(&entry, &read_change(&entry)?);
                }
            }
        }
        if !self.events.is_empty() || !self.answers.is_empty() {
            self.published.publish(self.view.clone(), std::mem::take(&mut self.events), self.times.drain(..));
        }
        for (answer, outcome) in self.answers.drain(..) {
            let _ = answer.send(outcome);
        }
        self.shared.borrow_mut().log.applied(self.applied.0);
        self.publish_progress();
        Ok(())
    }

    fn apply_normal(&mut self, entry: Entry) -> Result<(), LogError> {
        let proposal = self.proposal_at(entry.index, entry.term);
        if entry.data.is_empty() {
            return Ok(());
        }
        let (outcome, answer) = match proposal {
            // The proposer's view may be adopted only if it was computed from this very view. Equal revisions are not
            // enough: where one transaction was lost and another refused, the revisions agree and the states do not.
            Some(Proposal { origin, base, next: (view, events), answer, .. }) if base.ptr_eq(&self.view) => {
                (Ok((view, origin, events)), Some(answer))
            }
            proposal => (apply_txn(&self.view, entry)?, proposal.map(|proposal| proposal.answer)),
        };
        let outcome = outcome.map_err(ProposeError::Refused).map(|(view, origin, events)| {
            self.adopt(view, origin, events);
            self.view.revision()
        });
        self.answers.extend(answer.map(|answer| (answer, outcome)));
        Ok(())
    }

    fn adopt(&mut self, view: View, origin: Option<TxnOrigin>, events: Vec<WatchEvent>) {
        self.effects.applied(&self.view, &view, origin, &events);
        if self.membership.members.len() > 1 && StateCheckpoint::is_due(&self.view, &view) {
            self.published.checkpoint.send_replace(Some(StateCheckpoint { index: self.applied.0, view: view.clone() }));
        }
        self.times.push((view.revision(), view.at()));
        self.view = view;
        self.events.extend(events);
    }

    fn proposal_at(&mut self, index: u64, term: u64) -> Option<Proposal> {
        while let Some(first) = self.proposals.front() {
            if first.index > index {
                return None;
            }
            let proposal = self.proposals.pop_front()?;
            if proposal.index == index && proposal.term == term {
                return Some(proposal);
            }
            let _ = proposal.answer.send(Err(ProposeError::Lost));
        }
        None
    }

    /// Answers proposals of an earlier leadership. The next leader may still commit them, and this server cannot tell.
    fn fail_lost_proposals(&mut self) {
        let (term, leads) = (self.raw.raft.term, self.raw.raft.state == StateRole::Leader);
        while self.proposals.front().is_some_and(|proposal| !leads || proposal.term != term) {
            if let Some(proposal) = self.proposals.pop_front() {
                let _ = proposal.answer.send(Err(ProposeError::Lost));
            }
        }
        if !leads && let Some((_, _, answer)) = self.member_change.take() {
            let _ = answer.send(Err(MembershipChangeError::NotLeader));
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

    fn refusal(&self, error: &LogError) -> ProposeError {
        if !error.is_full() {
            return ProposeError::Disk(error.to_string());
        }
        let name = &self.addresses.own.name;
        ProposeError::DiskFull(format!(
            "the disk of server {name} is full ({error}); free some space there, and the server resumes by itself"
        ))
    }

    fn refuse_proposals(&mut self, error: &LogError) {
        let refusal = self.refusal(error);
        if let ProposeError::DiskFull(why) = &refusal {
            self.published.full_disk.send_replace(Some(why.clone()));
        }
        // Change the role first: a caller that gets an error must not find this server still leading.
        self.role.send_replace(RaftRole::default());
        self.refused_to = (self.raw.raft.raft_log.last_index(), self.raw.raft.term);
        let proposed = self.proposed.drain(..).map(|(_, proposal)| proposal);
        for proposal in self.proposals.drain(..).chain(proposed) {
            let _ = proposal.answer.send(Err(refusal.clone()));
        }
    }
}
