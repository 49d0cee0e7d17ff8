//! The event loop of a run: it takes the next event, lets the affected server, node or client act, and queues what
//! follows. Time passes only between events.

mod clients;
mod cluster;
mod converged;
mod disaster;
mod disk_corruption;
mod event;
mod faults;
mod hosts;
mod judge;
mod node_faults;
mod upgrade;
mod wrong_clock;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use copepod_api::{
    ClusterLevel, Key, Request, RequestAction, Revision, Timestamp, User, k8s_openapi::api::core::v1::Namespace,
    resource::CONFIG_MAPS, time::SignedDuration,
};
use copepod_replica::{RaftMember, ReadyOutcome, ReplicaCursor, ReplicaStart, SnapshotDelivery, TICK};
use copepod_store::{Cursor, View};
use serde_json::json;

use self::event::SimEvent;
use crate::{
    Mutation,
    checks::{history::SimHistory, invariants::SimInvariants},
    clients::{SimClients, SimPendingCall},
    disk::{SimDisk, SimDiskCopy},
    fault_plan::{MS, SECOND, SimFault, SimPlan},
    leader_loops::{LeaderLoop, OWN_CALLS, SimLeader},
    network::{CLIENT, SimNetwork, Storm},
    node::{NodeEvent, SimNode},
    node_sessions::SimAgentMessage,
    random::SimRng,
    server::{SimOutput, SimRequestOutcome, SimServer, name},
    workload::SimWorkload,
};

/// When the namespace and the clients' objects are created. All servers have joined by then.
const FOUNDED_AT: u64 = 11 * SECOND;

/// How long clients go on after the last fault, and how long after it the cluster has to be healthy.
const CLIENTS_END: u64 = 20 * SECOND;
const WELL_AFTER: u64 = 30 * SECOND;

/// How long a client waits for an answer.
const PATIENCE: u64 = 3 * SECOND;

/// How many times in a row the final check may be postponed by a second because of a recent write.
const POSTPONED_MAX: u32 = 60;

/// Pause before a full disk is tried again, as in the Raft thread.
const DISK_RETRY: u64 = 500 * MS;

/// Maximum pause between two calls of a client during the calm.
const CALM_THINK: u64 = 300 * SECOND;

/// Maximum number of lines in a trace.
const LINES_MAX: usize = 1000;

/// The number of calls that no client waits for.
const NOBODY: u64 = u64::MAX;

/// The machine of a server, whether or not the server runs.
struct Host {
    disk: SimDisk,
    server: Option<SimServer>,
    /// Counts starts and stops. Events for an earlier life are dropped.
    life: u64,
    /// Whether it has had the cluster's state.
    has_state: bool,
    /// Its Raft id after a recovery. Until then, that is the number of the host.
    recovered_id: Option<u64>,
    contacts: Vec<RaftMember>,
    address: String,
    /// The setting `--join`.
    seed: Option<String>,
    /// In seconds.
    clock_ahead: i64,
    sync_takes: u64,
    slow_until: u64,
    busy_until: u64,
    is_gone: bool,
    cursor: Option<ReplicaCursor>,
    shown: Revision,
    /// When it last applied a new revision.
    shown_at: u64,
    /// The leader's loops, while it leads a cluster with nodes.
    leading: Option<SimLeader>,
    woken: BTreeSet<LeaderLoop>,
    timers: BTreeMap<LeaderLoop, u64>,
    /// The disk's content when the server first started.
    first: Option<SimDiskCopy>,
    /// Whether the server has refused to start on its corrupted disk.
    refuses: bool,
    /// The newest level of the installed binary.
    newest_level: ClusterLevel,
    /// Whether it was sent an entry in the format of the newest level.
    has_new_format: bool,
}

/// A client that watches ConfigMaps, at one server after the other.
struct Watcher {
    at: Option<(u64, u64, ReplicaCursor)>,
    position: Option<Revision>,
    from: Revision,
    seen: Vec<Revision>,
}

/// The result of a run.
pub struct SimReport {
    pub seed: u64,
    pub failure: Option<String>,
    /// Hash of all events in order.
    pub hash: u64,
    /// Simulated time in microseconds.
    pub simulated: u64,
    pub n_calls: u64,
    /// Number of histories whose linearizability could not be decided.
    pub n_given_up: u64,
    pub n_bound: u64,
    pub trace: Vec<String>,
}

pub struct SimWorld {
    plan: SimPlan,
    now: u64,
    number: u64,
    queue: BTreeMap<(u64, u64), SimEvent>,
    dice: SimRng,
    hosts: BTreeMap<u64, Host>,
    network: SimNetwork,
    clients: SimClients,
    watchers: Vec<Watcher>,
    facts: SimHistory,
    laws: SimInvariants,
    nodes: Vec<SimNode>,
    links: BTreeMap<usize, cluster::SimLink>,
    n_links: u64,
    /// The server to which each agent was redirected.
    hints: BTreeMap<usize, u64>,
    chores: SimWorkload,
    chores_made: BTreeMap<u64, (Vec<Request>, String)>,
    /// The latest version, and the processes that still have to be restarted for it.
    version: u64,
    restarts: VecDeque<upgrade::Restart>,
    /// Whether the time of faults is over.
    is_calmed: bool,
    is_calm: bool,
    /// How many times in a row the final check was postponed.
    postponed: u32,
    joining: Option<u64>,
    disaster: Option<disaster::Disaster>,
    /// How many times a server has changed its address.
    n_moves: u64,
    /// The seconds that have passed for all clocks outside of simulated time.
    skipped: i64,
    hash: u64,
    trace: VecDeque<String>,
}

/// Runs a plan to its end, or to the first violation.
pub fn run(plan: &SimPlan) -> SimReport {
    let mut world = SimWorld::new(plan.clone());
    while world.failure().is_none()
        && let Some(((at, _), event)) = world.queue.pop_first()
    {
        world.now = at;
        if matches!(event, SimEvent::End) {
            match plan.disaster {
                _ if world.postponed > 0 => world.after(2 * SECOND, SimEvent::End),
                Some(disaster) if world.disaster.is_none() => world.begin_disaster(disaster),
                _ => break,
            }
            continue;
        }
        // A panic in the product is a failure of the run.
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.happens(event))) {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            let failure = format!("a panic: {}", text.unwrap_or("without a word"));
            world.facts.fail(failure.clone());
            world.fail_disaster(failure);
        }
    }
    SimReport {
        seed: plan.seed,
        failure: world.failure().cloned(),
        hash: world.hash,
        simulated: world.now,
        n_calls: world.facts.n_calls,
        n_given_up: world.facts.n_given_up,
        n_bound: world.laws.n_bound,
        trace: world.trace.into(),
    }
}

impl SimWorld {
    fn new(plan: SimPlan) -> SimWorld {
        let mut world = SimWorld {
            now: 0,
            number: 0,
            queue: BTreeMap::new(),
            dice: SimRng::of(plan.seed, 3),
            hosts: BTreeMap::new(),
            network: SimNetwork::default(),
            clients: SimClients::new(plan.n_clients, SimRng::of(plan.seed, 4)),
            watchers: (0..2)
                .map(|_| Watcher { at: None, position: None, from: Revision::ZERO, seen: Vec::new() })
                .collect(),
            facts: SimHistory::default(),
            laws: SimInvariants::default(),
            nodes: Vec::new(),
            links: BTreeMap::new(),
            n_links: 0,
            hints: BTreeMap::new(),
            chores: SimWorkload::new(plan.n_nodes, SimRng::of(plan.seed, 7), plan.mutation),
            chores_made: BTreeMap::new(),
            version: 0,
            restarts: VecDeque::new(),
            is_calmed: false,
            is_calm: false,
            postponed: 0,
            joining: None,
            disaster: None,
            n_moves: 0,
            skipped: 0,
            hash: 0,
            trace: VecDeque::new(),
            plan,
        };
        for id in 1..=world.plan.n_servers {
            world.add_host(id);
            if id > 1 {
                world.after(id * SECOND, SimEvent::Enroll { id });
            }
        }
        world.after(0, SimEvent::Start { to: 1 });
        world.after(FOUNDED_AT, SimEvent::Found);
        for (place, (at, _)) in world.plan.faults.clone().into_iter().enumerate() {
            world.after(at, SimEvent::Fault(place));
        }
        let calm_from = world.plan.calm_from;
        world.after(calm_from, SimEvent::Calm);
        match world.plan.n_nodes {
            0 => world.end_after(calm_from + WELL_AFTER),
            _ => world.begin_cluster(),
        }
        world
    }

    fn failure(&self) -> Option<&String> {
        match &self.disaster {
            Some(disaster) => disaster.failure.as_ref(),
            None => self.facts.failure.as_ref().or(self.laws.failure.as_ref()),
        }
    }

    /// Queues the last checks of the servers, and the end of the run.
    fn end_after(&mut self, delay: u64) {
        self.after(delay, SimEvent::Judge);
        let calm = self.plan.calm;
        if calm > 0 {
            self.after(delay + calm, SimEvent::Judge);
        }
        self.after(delay + calm + 1, SimEvent::End);
    }

    fn add_host(&mut self, id: u64) {
        let disk = SimDisk::new(SimRng::of(self.plan.seed, 100 + id));
        disk.with(|platter| platter.lies = self.plan.mutation == Some(Mutation::SkipSync));
        self.hosts.insert(
            id,
            Host {
                disk,
                server: None,
                life: 0,
                has_state: false,
                recovered_id: None,
                contacts: Vec::new(),
                address: format!("{}:1", name(id)),
                seed: None,
                clock_ahead: 0,
                sync_takes: 0,
                slow_until: 0,
                busy_until: 0,
                is_gone: false,
                cursor: None,
                shown: Revision::ZERO,
                shown_at: 0,
                leading: None,
                woken: BTreeSet::new(),
                timers: BTreeMap::new(),
                first: None,
                refuses: false,
                // The real cluster refuses an old server that joins too late.
                newest_level: if self.version > 0 { ClusterLevel::NEWEST } else { ClusterLevel::OLDEST },
                has_new_format: false,
            },
        );
    }

    fn after(&mut self, delay: u64, event: SimEvent) {
        self.number += 1;
        self.queue.insert((self.now + delay, self.number), event);
    }

    fn tell(&mut self, line: String) {
        self.note(crate::checks::history::hash(line.as_bytes()));
        if self.trace.len() >= LINES_MAX {
            self.trace.pop_front();
        }
        self.trace.push_back(format!("{:>10.3} {line}", self.now as f64 / SECOND as f64));
    }

    fn note(&mut self, what: u64) {
        for word in [self.now, what] {
            self.hash = (self.hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    }

    fn happens(&mut self, event: SimEvent) {
        let target = match &event {
            SimEvent::Tick { to, .. }
            | SimEvent::Messages { to, .. }
            | SimEvent::Snapshot { to, .. }
            | SimEvent::SnapshotSent { to, .. }
            | SimEvent::SnapshotWritten { to, .. }
            | SimEvent::Retry { to, .. }
            | SimEvent::LeaderLoop { to, .. }
            | SimEvent::Hear { to, .. }
            | SimEvent::Arrive { to, .. } => Some(*to),
            _ => None,
        };
        self.note(target.unwrap_or(99));
        if let Some(to) = target {
            let busy = self.hosts.get(&to).map_or(0, |host| host.busy_until);
            if busy > self.now {
                return self.after(busy - self.now, event);
            }
        }
        match event {
            SimEvent::Tick { to, life } => {
                if let Some(server) = self.alive(to, life) {
                    server.tick();
                    self.act(to);
                    self.after(TICK.as_micros() as u64, SimEvent::Tick { to, life });
                }
            }
            SimEvent::Messages { to, messages } => {
                self.check_format(to, &messages);
                if let Some(server) = self.running(to) {
                    server.receive(messages);
                    self.act(to);
                }
            }
            SimEvent::Snapshot { from, life, to, message, data } => {
                let sent = match self.running(to) {
                    Some(server) => SnapshotDelivery::of(&server.replica.receive_snapshot(message, &mut &data[..])),
                    None => SnapshotDelivery::Lost,
                };
                self.tell(format!("a snapshot from s{from} to s{to}: {sent:?}"));
                self.act(to);
                let delay = self.dice.between(1, 10) * MS;
                self.after(delay, SimEvent::SnapshotSent { to: from, life, about: to, sent });
            }
            SimEvent::SnapshotSent { to, life, about, sent } => {
                if let Some(server) = self.alive(to, life) {
                    server.snapshot_sent(about, sent);
                    self.act(to);
                }
            }
            SimEvent::SnapshotWritten { to, life, work } => {
                if let Some(server) = self.alive(to, life) {
                    server.write_snapshot(&work);
                    self.act(to);
                }
            }
            SimEvent::Retry { to, life } => {
                if self.alive(to, life).is_some() {
                    self.act(to);
                }
            }
            SimEvent::Start { to } => self.start(to),
            SimEvent::Enroll { id } => self.enroll(id),
            SimEvent::Found => self.found(),
            SimEvent::Think { client } => self.think(client),
            SimEvent::Arrive { call, to, hops } => self.arrive(call, to, hops),
            SimEvent::Answer { call, outcome } => self.answer(call, outcome),
            SimEvent::GiveUp { call } => self.answer(call, SimRequestOutcome::Unknown),
            SimEvent::Look { watcher } => self.look(watcher),
            SimEvent::Fault(place) => self.fault(self.plan.faults[place].1),
            SimEvent::DiskFree { to } => self.free(to),
            SimEvent::Retired { id } => self.retired(id),
            SimEvent::Rotted { to, life } => self.rotted(to, life),
            SimEvent::Replace { id } => self.replace(id),
            SimEvent::Restart { for_, is_told } => self.restart(for_, is_told),
            SimEvent::LeaderLoop { to, life, which } => self.look_at(to, life, which),
            SimEvent::Timer { to, life, which, at } => self.ring(to, life, which, at),
            SimEvent::Hear { to, heard } => self.heard(to, heard),
            SimEvent::Node { place, life, boot, event } => self.on_node(place, life, boot, event),
            SimEvent::StartNode { place } => self.start_node(place),
            SimEvent::Chore => self.chore(),
            SimEvent::Calm => self.calm(),
            SimEvent::Judge => self.judge(),
            SimEvent::JudgeCluster { n_retries, n_bound } => self.judge_cluster(n_retries, n_bound),
            SimEvent::Disaster(step) => self.disaster_step(step),
            SimEvent::End => (),
        }
    }

    fn running(&mut self, id: u64) -> Option<&mut SimServer> {
        self.hosts.get_mut(&id)?.server.as_mut()
    }

    fn alive(&mut self, id: u64, life: u64) -> Option<&mut SimServer> {
        let host = self.hosts.get_mut(&id)?;
        if host.life == life { host.server.as_mut() } else { None }
    }

    fn leader(&self) -> Option<u64> {
        let leads = |host: &Host| host.server.as_ref().is_some_and(|server| server.replica.role().borrow().leading);
        self.hosts.iter().find(|(_, host)| leads(host)).map(|(id, _)| *id)
    }
}

fn contents(view: &View) -> Vec<(Key, Revision, Bytes)> {
    let objects = view.resources().flat_map(|resource| view.objects(resource, None));
    objects.map(|object| (object.key.clone(), object.revision, object.bytes())).collect()
}
