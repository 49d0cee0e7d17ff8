//! Raft nodes on a simulated clock, each in the loop of `raft_thread`: a node does nothing else while it syncs.

use std::{
    any::Any,
    cell::RefCell,
    collections::BTreeSet,
    io::Read,
    rc::Rc,
    sync::{Arc, Mutex, atomic::AtomicBool, mpsc},
    time::Duration,
};

use bytes::Bytes;
use copepod_api::{Revision, Timestamp};
use copepod_base::lock;
use copepod_store::LogProgress;
use prost::Message as _;
use raft::prelude::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::sync::oneshot;

use super::{disk::FakeDisk, put};
use crate::{
    ProposeError, RaftEffects, RaftInput, RaftMember, RaftNode, Replica, ReplicaConfig, ReplicaStart, SnapshotDelivery,
    SnapshotWork, TICK, cursor::PublishedState,
};

const STEP: Duration = Duration::from_millis(10);

enum Parcel {
    Message(Bytes),
    Snapshot(Bytes, Box<dyn Read + Send>),
    Work(SnapshotWork),
}

struct Sent {
    at: Duration,
    from: u64,
    to: u64,
    parcel: Parcel,
}

/// The time of one node, which is ahead of the cluster's while it syncs.
#[derive(Default)]
struct NodeClock {
    now: Duration,
    sync_time: Duration,
    /// The highest age that a reader could have seen.
    worst_age: Duration,
}

impl NodeClock {
    fn advance_to(&mut self, now: Duration, published: &PublishedState) {
        self.now = now;
        self.worst_age = self.worst_age.max(now - published.pulse.moments().current_at.unwrap_or_default());
    }
}

struct Wire {
    from: u64,
    clock: Arc<Mutex<NodeClock>>,
    sent: Rc<RefCell<Vec<Sent>>>,
}

impl Wire {
    fn post(&self, to: u64, parcel: Parcel) {
        self.sent.borrow_mut().push(Sent { at: lock(&self.clock).now, from: self.from, to, parcel });
    }
}

impl RaftEffects for Wire {
    fn send(&mut self, to: &RaftMember, messages: Vec<Bytes>) {
        messages.into_iter().for_each(|message| self.post(to.id, Parcel::Message(message)));
    }
    fn send_snapshot(&mut self, to: &RaftMember, message: Bytes, data: Box<dyn Read + Send>) {
        self.post(to.id, Parcel::Snapshot(message, data));
    }
    fn write_snapshot(&mut self, work: SnapshotWork) {
        self.post(self.from, Parcel::Work(work));
    }
    fn drop_in_background(&mut self, _: Box<dyn Any + Send>) {}
}

struct TimedNode {
    node: RaftNode<FakeDisk>,
    disk: FakeDisk,
    queue: mpsc::Receiver<RaftInput>,
    replica: Replica,
    clock: Arc<Mutex<NodeClock>>,
    ticked: Duration,
}

/// May change a message. Returns whether it arrives.
type MessageFilter = Box<dyn Fn(&mut Message) -> bool>;

pub struct TimedCluster {
    nodes: Vec<TimedNode>,
    sent: Rc<RefCell<Vec<Sent>>>,
    pub now: Duration,
    /// In one direction.
    pub latency: Duration,
    pub dead: BTreeSet<u64>,
    pub filter: MessageFilter,
    /// Whoever leads gets a write on each tick.
    pub is_writing: bool,
    writes: Vec<oneshot::Receiver<Result<Revision, ProposeError>>>,
}

impl TimedCluster {
    /// Member 1 leads.
    pub fn of(n_members: u64, seed: u64) -> TimedCluster {
        let mut cluster = TimedCluster {
            nodes: Vec::new(),
            sent: Rc::default(),
            now: Duration::ZERO,
            latency: Duration::ZERO,
            dead: BTreeSet::new(),
            filter: Box::new(|_| true),
            is_writing: false,
            writes: Vec::new(),
        };
        for id in 1..=n_members {
            if let Some(first) = cluster.nodes.first_mut() {
                let answer = oneshot::channel().0;
                first.node.take(RaftInput::AddMember { name: format!("s{id}"), address: format!("s{id}:1"), answer });
            }
            cluster.start(id, StdRng::seed_from_u64(seed * 10 + id));
            cluster.run(Duration::from_secs(2));
        }
        assert_eq!(cluster.replica(1).members().iter().filter(|member| !member.learner).count() as u64, n_members);
        cluster.take_worst_ages();
        cluster
    }

    fn start(&mut self, id: u64, mut dice: StdRng) {
        let config = ReplicaConfig {
            id,
            data_dir: "/fake".into(),
            name: format!("s{id}"),
            address: format!("s{id}:1"),
            start: if id == 1 { ReplicaStart::Found } else { ReplicaStart::Join },
            contacts: Vec::new(),
        };
        let clock = Arc::<Mutex<NodeClock>>::default();
        let disk = FakeDisk::default();
        let wire = Box::new(Wire { from: id, clock: clock.clone(), sent: self.sent.clone() });
        let rng = Box::new(move || dice.next_u64());
        let (node, queue, replica) = Replica::without_thread(config, disk.clone(), wire, rng).unwrap();
        let (its_clock, published) = (clock.clone(), Arc::downgrade(&replica.published));
        let on_sync = move || {
            let mut clock = lock(&its_clock);
            let end = clock.now + clock.sync_time;
            clock.advance_to(end, &published.upgrade().unwrap());
            clock.sync_time
        };
        disk.with(|disk| disk.on_sync = Some(Box::new(on_sync)));
        self.nodes.push(TimedNode { node, disk, queue, replica, clock, ticked: self.now + STEP * id as u32 });
    }

    pub fn replica(&self, id: u64) -> &Replica {
        &self.nodes[id as usize - 1].replica
    }

    pub fn disk(&self, id: u64) -> &FakeDisk {
        &self.nodes[id as usize - 1].disk
    }

    pub fn set_sync_time(&mut self, ids: &[u64], sync_time: Duration) {
        ids.iter().for_each(|id| lock(&self.nodes[*id as usize - 1].clock).sync_time = sync_time);
    }

    pub fn leader(&self) -> Option<u64> {
        let living = (1..=self.nodes.len() as u64).filter(|id| !self.dead.contains(id));
        living.filter(|id| self.replica(*id).role().borrow().leading).max_by_key(|id| self.term(*id))
    }

    pub fn term(&self, id: u64) -> u64 {
        self.replica(id).role().borrow().term
    }

    pub fn is_ready(&self, id: u64) -> bool {
        let current_at = self.replica(id).published.pulse.moments().current_at;
        LogProgress { age: current_at.map(|at| self.now.saturating_sub(at)), ..LogProgress::CURRENT }.is_ready()
    }

    /// Of each member, since the last call.
    pub fn take_worst_ages(&mut self) -> Vec<Duration> {
        self.nodes.iter().map(|node| std::mem::take(&mut lock(&node.clock).worst_age)).collect()
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    /// Writes until a write is committed, and returns how long that took.
    pub fn time_to_write(&mut self) -> Duration {
        let began = self.now;
        let was_writing = std::mem::replace(&mut self.is_writing, true);
        self.writes.clear();
        while !self.writes.iter_mut().any(|write| matches!(write.try_recv(), Ok(Ok(_)))) {
            assert!(self.now - began < Duration::from_secs(120), "no write is committed");
            self.step();
        }
        self.is_writing = was_writing;
        self.now - began
    }

    fn step(&mut self) {
        self.now += STEP;
        self.deliver();
        if let Some(leader) = self.leader().filter(|_| self.is_writing && self.now.as_millis().is_multiple_of(50)) {
            let replica = self.replica(leader);
            let (txn, base) = (put("a", ""), replica.view());
            let next = base.apply(&txn, Timestamp::UNIX_EPOCH).unwrap();
            let write = replica.propose(self.term(leader), txn, Timestamp::UNIX_EPOCH, &base, next);
            self.writes.push(write);
        }
        for (id, timed) in (1..).zip(&mut self.nodes) {
            if self.dead.contains(&id) || lock(&timed.clock).now > self.now {
                continue;
            }
            lock(&timed.clock).advance_to(self.now, &timed.replica.published);
            timed.node.begin_round(self.now);
            timed.queue.try_iter().for_each(|input| timed.node.take(input));
            if self.now >= timed.ticked + TICK {
                timed.ticked = self.now;
                timed.node.tick();
            }
            timed.node.process_ready().unwrap();
        }
    }

    fn deliver(&mut self) {
        let is_due = |sent: &mut Sent| sent.at + self.latency <= self.now;
        let due: Vec<Sent> = self.sent.borrow_mut().extract_if(.., is_due).collect();
        for Sent { from, to, parcel, .. } in due {
            let receiver = self.nodes.get(to.wrapping_sub(1) as usize).filter(|_| !self.dead.contains(&to));
            let Some(TimedNode { replica, .. }) = receiver else { continue };
            let input = match parcel {
                Parcel::Message(bytes) => {
                    let mut message = Message::decode(bytes).unwrap();
                    if (self.filter)(&mut message) {
                        replica.receive(vec![message.encode_to_vec().into()]);
                    }
                    continue;
                }
                Parcel::Snapshot(message, mut data) => {
                    RaftInput::snapshot_sent(to, SnapshotDelivery::of(&replica.receive_snapshot(message, &mut data)))
                }
                Parcel::Work(work) => work.carry_out(&AtomicBool::new(false)),
            };
            self.nodes[from as usize - 1].node.take(input);
        }
    }
}
