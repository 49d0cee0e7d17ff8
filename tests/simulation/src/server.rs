//! One server: the real Raft node, log and replica handle on a simulated disk, with a store that decides by the real
//! registry.
//!
//! The store works like `writes/src/raft_cluster_store.rs`, without its tasks: it decides on the speculative
//! view, the committed state and everything proposed since, and starts over when a proposal is lost.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    io::Read,
    pin::Pin,
    rc::Rc,
    sync::{atomic::AtomicBool, mpsc},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use copepod_api::{ClusterLevel, Key, Op, Precondition, Request, Revision, Status, Timestamp, resource::CONFIG_MAPS};
use copepod_registry::{TxnEnv, transact};
use copepod_replica::{
    OpenError, RaftEffects, RaftInput, RaftMember, RaftNode, ReadyOutcome, Replica, ReplicaConfig, ReplicaStart,
    SnapshotDelivery, SnapshotWork,
};
use copepod_store::View;
use prost::Message as _;

use crate::{Mutation, disk::SimDisk, random::SimRng};

/// Stands for a format of the newest level, as the real log has only one. It is the name in a check that always holds.
pub const NEW_FORMAT: &str = "format-of-level-2";

/// The result of a request.
#[derive(Clone)]
pub enum SimRequestOutcome {
    /// Committed, at this revision.
    Written(Revision),
    Seen(View),
    Refused(Status),
    /// Nothing had to be changed.
    Same,
    /// The request has not taken effect, and will not.
    Never,
    Unknown,
}

/// What the Raft node asks of the simulation.
pub enum SimOutput {
    Messages { to: RaftMember, messages: Vec<Bytes> },
    Snapshot { to: RaftMember, message: Bytes, data: Vec<u8> },
    Write(SnapshotWork),
}

#[derive(Clone, Default)]
struct Outbox(Rc<RefCell<Vec<SimOutput>>>);

impl RaftEffects for Outbox {
    fn send(&mut self, to: &RaftMember, messages: Vec<Bytes>) {
        self.0.borrow_mut().push(SimOutput::Messages { to: to.clone(), messages });
    }

    fn send_snapshot(&mut self, to: &RaftMember, message: Bytes, mut data: Box<dyn Read + Send>) {
        let mut content = Vec::new();
        // If the file cannot be read, the snapshot arrives truncated and is refused there.
        let _ = data.read_to_end(&mut content);
        self.0.borrow_mut().push(SimOutput::Snapshot { to: to.clone(), message, data: content });
    }

    fn write_snapshot(&mut self, work: SnapshotWork) {
        self.0.borrow_mut().push(SimOutput::Write(work));
    }

    fn drop_in_background(&mut self, _: Box<dyn std::any::Any + Send>) {}
}

type Waiting = Pin<Box<dyn Future<Output = SimRequestOutcome>>>;

/// A running server.
pub struct SimServer {
    machine: RaftNode<SimDisk>,
    queue: mpsc::Receiver<RaftInput>,
    pub replica: Replica,
    /// The newest level of its binary.
    pub newest_level: ClusterLevel,
    outbox: Outbox,
    /// The speculative view, and the term in which it was built.
    ahead: Option<(u64, View)>,
    /// Number of uncommitted proposals, and whether one was lost since the speculative view was last reset.
    in_flight: Rc<Cell<usize>>,
    is_lost: Rc<Cell<bool>>,
    waiting: Vec<(u64, Waiting)>,
    /// For `SplitTransaction`: the rest of each transaction.
    later: Vec<(u64, u64, Vec<Request>, Timestamp)>,
    dice: SimRng,
    mutation: Option<Mutation>,
}

impl SimServer {
    pub fn open(
        RaftMember { id, name, address, .. }: RaftMember,
        disk: SimDisk,
        start: ReplicaStart,
        contacts: Vec<RaftMember>,
        mut dice: SimRng,
        mutation: Option<Mutation>,
    ) -> Result<SimServer, OpenError> {
        let config = ReplicaConfig { id, data_dir: "/simulated".into(), name, address, start, contacts };
        let outbox = Outbox::default();
        let mut lots = SimRng::of(dice.next(), 2);
        let (machine, queue, replica) =
            Replica::without_thread(config, disk, Box::new(outbox.clone()), Box::new(move || lots.next()))?;
        Ok(SimServer {
            machine,
            queue,
            replica,
            newest_level: ClusterLevel::OLDEST,
            outbox,
            ahead: None,
            in_flight: Rc::default(),
            is_lost: Rc::default(),
            waiting: Vec::new(),
            later: Vec::new(),
            dice,
            mutation,
        })
    }

    pub fn tick(&mut self) {
        for (call, term, requests, now) in std::mem::take(&mut self.later) {
            self.decide(call, term, &requests, now);
        }
        self.machine.tick();
    }

    /// Receives messages from other servers.
    pub fn receive(&mut self, mut messages: Vec<Bytes>) {
        if self.mutation == Some(Mutation::IgnoreTerm) {
            let term = self.replica.role().borrow().term;
            messages.iter_mut().for_each(|message| bring_forward(message, term));
        }
        match self.mutation {
            Some(Mutation::IgnoreCommit) => {
                messages.iter_mut().filter(|it| is_heartbeat(it)).for_each(|it| append(it, NO_COMMIT))
            }
            Some(Mutation::IgnoreGeneration) => messages.iter_mut().for_each(|message| append(message, NO_GENERATION)),
            _ => (),
        }
        self.replica.receive(messages);
    }

    pub fn write_snapshot(&mut self, work: &SnapshotWork) {
        self.machine.take(work.carry_out(&AtomicBool::new(false)));
    }

    pub fn snapshot_sent(&mut self, to: u64, sent: SnapshotDelivery) {
        self.machine.take(RaftInput::snapshot_sent(to, sent));
    }

    /// Processes everything that is ready. An error ends the process.
    pub fn process_ready(&mut self) -> Result<ReadyOutcome, String> {
        loop {
            let mut has_input = false;
            while let Ok(input) = self.queue.try_recv() {
                has_input = true;
                self.machine.take(input);
            }
            let settled = self.machine.process_ready().map_err(|error| error.to_string())?;
            if !has_input {
                return Ok(settled);
            }
        }
    }

    pub fn outputs(&mut self) -> Vec<SimOutput> {
        std::mem::take(&mut self.outbox.0.borrow_mut())
    }

    /// The calls that were completed.
    pub fn ended(&mut self) -> Vec<(u64, SimRequestOutcome)> {
        let mut context = Context::from_waker(Waker::noop());
        let mut ended = Vec::new();
        self.waiting.retain_mut(|(call, future)| match future.as_mut().poll(&mut context) {
            Poll::Ready(outcome) => {
                ended.push((*call, outcome));
                false
            }
            Poll::Pending => true,
        });
        ended
    }

    pub fn forget(&mut self, call: u64) {
        self.waiting.retain(|(waiting, _)| *waiting != call);
    }

    pub fn read(&mut self, call: u64) {
        if self.mutation == Some(Mutation::LocalReads) {
            let view = self.replica.view();
            return self.waiting.push((call, Box::pin(async move { SimRequestOutcome::Seen(view) })));
        }
        let replica = self.replica.clone();
        let linearizable_view =
            async move { replica.linearizable_view().await.map_or(SimRequestOutcome::Never, SimRequestOutcome::Seen) };
        self.waiting.push((call, Box::pin(linearizable_view)));
    }

    pub fn join(&mut self, call: u64, id: u64) {
        let replica = self.replica.clone();
        self.waiting.push((
            call,
            Box::pin(async move {
                let _ = replica.add_member(&name(id), &format!("{}:1", name(id))).await;
                SimRequestOutcome::Never
            }),
        ));
    }

    pub fn leave(&mut self, call: u64, id: u64) {
        let replica = self.replica.clone();
        self.waiting.push((
            call,
            Box::pin(async move {
                let _ = replica.remove_member(id).await;
                SimRequestOutcome::Never
            }),
        ));
    }

    /// Submits a request on the leader. On a follower it returns the id of the leader.
    pub fn submit(&mut self, call: u64, requests: &[Request], now: Timestamp) -> Result<(), Option<u64>> {
        let role = self.replica.role().borrow().clone();
        let ignores_term = self.mutation == Some(Mutation::IgnoreTerm);
        if !role.leading {
            self.ahead = self.ahead.take().filter(|_| ignores_term);
            return Err(role.leader.map(|leader| leader.id));
        }
        if self.is_lost.get() || self.ahead.as_ref().is_none_or(|(term, _)| *term != role.term && !ignores_term) {
            // The speculative view may be reset only when no proposal is in flight that was decided on a lost one.
            if self.in_flight.get() > 0 {
                return Err(None);
            }
            self.is_lost.set(false);
            self.ahead = Some((role.term, self.replica.view()));
        }
        if self.mutation == Some(Mutation::SplitTransaction)
            && let [first, rest @ ..] = requests
            && !rest.is_empty()
        {
            self.later.push((call, role.term, rest.to_vec(), now));
            self.decide(u64::MAX, role.term, std::slice::from_ref(first), now);
            return Ok(());
        }
        self.decide(call, role.term, requests, now);
        Ok(())
    }

    fn decide(&mut self, call: u64, term: u64, requests: &[Request], now: Timestamp) {
        let Some((_, view)) = self.ahead.clone() else { return };
        let now = match self.mutation {
            Some(Mutation::KeepFutureTime) => now.max(view.at()),
            _ => copepod_api::time::of_next_transaction(view.at(), now),
        };
        let dice = &mut self.dice;
        let mut env = TxnEnv { now, dice: &mut || dice.next() };
        let replica = self.replica.clone();
        let mut decided = match transact(&view, requests, &mut env) {
            Ok(decided) if !decided.txn.ops.is_empty() => decided,
            refused => {
                let status = refused.err();
                // The view that this was decided on may not be committed, and there may be another leader.
                let confirmed = async move {
                    let linearizable_view = replica.linearizable_view().await;
                    let role = replica.role().borrow().clone();
                    match (linearizable_view, status) {
                        (Ok(seen), Some(status))
                            if role.leading && role.term == term && seen.revision() >= view.revision() =>
                        {
                            SimRequestOutcome::Refused(status)
                        }
                        (Ok(seen), None) if role.leading && role.term == term && seen.revision() >= view.revision() => {
                            SimRequestOutcome::Same
                        }
                        _ => SimRequestOutcome::Never,
                    }
                };
                return self.waiting.push((call, Box::pin(confirmed)));
            }
        };
        let level = if self.mutation == Some(Mutation::IgnoreLevel) { self.newest_level } else { view.level() };
        if level >= ClusterLevel::NEWEST {
            let key = Key::new(CONFIG_MAPS, "default", NEW_FORMAT);
            decided.txn.ops.insert(0, Op::Check { key, expect: Precondition::Absent });
        }
        let expected = decided.view.revision();
        let next = (decided.view.clone(), decided.events);
        let committed = replica.propose(term, decided.txn, now, &view, next);
        self.ahead = Some((term, decided.view));
        let (in_flight, is_lost) = (self.in_flight.clone(), self.is_lost.clone());
        in_flight.set(in_flight.get() + 1);
        let is_early = self.mutation == Some(Mutation::EarlyAnswers);
        let answered = async move {
            let outcome = if is_early { Ok(Ok(expected)) } else { committed.await };
            let outcome = match outcome {
                Ok(Ok(revision)) if revision == expected => SimRequestOutcome::Written(revision),
                Ok(Err(copepod_replica::ProposeError::NotLeader | copepod_replica::ProposeError::Full)) => {
                    SimRequestOutcome::Never
                }
                _ => SimRequestOutcome::Unknown,
            };
            if !matches!(outcome, SimRequestOutcome::Written(_)) {
                is_lost.set(true);
            }
            in_flight.set(in_flight.get() - 1);
            outcome
        };
        self.waiting.push((call, Box::pin(answered)));
    }
}

/// The term field, which every Raft message has.
#[derive(Clone, PartialEq, prost::Message)]
struct Dated {
    #[prost(uint64, tag = "4")]
    term: u64,
}

/// Raises the term of an older message to `term`. Protobuf takes the last value of a repeated scalar field, so it is
/// appended. Messages without a term have zero.
fn bring_forward(message: &mut Bytes, term: u64) {
    if Dated::decode(message.clone()).is_ok_and(|dated| (1..term).contains(&dated.term)) {
        *message = [&message[..], &Dated { term }.encode_to_vec()].concat().into();
    }
}

/// Encoded fields without a value, which replace those of a message: 8, the commit index, and 100, the sender's generation.
const NO_COMMIT: &[u8] = &[0x40, 0];
const NO_GENERATION: &[u8] = &[0xa2, 0x06, 0];

fn append(message: &mut Bytes, field: &[u8]) {
    *message = [&message[..], field].concat().into();
}

/// A message begins with its type.
fn is_heartbeat(message: &[u8]) -> bool {
    message.starts_with(&[0x08, 8])
}

pub fn name(id: u64) -> String {
    format!("s{id}")
}
