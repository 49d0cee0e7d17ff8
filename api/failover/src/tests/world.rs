//! The machines of one run, their clocks, the network and the event loop. Times are microseconds since the start.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use super::{
    bugs::FailoverBug,
    clients::{BrokenPromise, FailoverOracle, HeldResponse, NumberedWrite},
    daemons::ModelDaemon,
    faults::ModelFault,
    nodes::StandbyCapture,
    servers::{ELECTION_TIMEOUT, ModelEntry, ModelServer},
};
use crate::{
    BootInstant, FailoverNode, FailoverObstacle, FailoverPhase, FailoverPolicy, FailoverRecord, FailoverReport,
    LeaseGrant, LeaseGranter, LeaseRequest, NodeLease,
};

pub const MS: u64 = 1000;
pub const SECOND: u64 = 1000 * MS;
pub const NEVER: u64 = u64::MAX / 2;
pub const MACHINES_MAX: usize = 5;
pub const WRITE_PAUSE: u64 = 500 * MS;

const TICK: u64 = 200 * MS;

pub struct FailoverWorld {
    pub now: u64,
    pub bug: Option<FailoverBug>,
    pub policy: FailoverPolicy,
    pub interval: u64,
    pub names: Vec<FailoverNode>,
    pub machines: Vec<ModelMachine>,
    /// The first machines are servers as well as nodes.
    pub n_servers: usize,
    pub n_volumes: usize,
    /// The newest committed entry. Only the checks and the faults read it.
    pub committed: Rc<ModelEntry>,
    /// What a leader has last given as the obstacle.
    pub status: Option<FailoverObstacle>,
    pub oracle: FailoverOracle,
    pub broken: BTreeSet<BrokenPromise>,
    /// Whether faults and commits are printed.
    pub is_traced: bool,

    /// From when and until when the messages from one machine to another are lost.
    pub cuts: [[(u64, u64); MACHINES_MAX]; MACHINES_MAX],
    /// The additional delay of the messages from one machine to another.
    pub latencies: [[u64; MACHINES_MAX]; MACHINES_MAX],
    /// How long a connection carries messages after its opposite direction was cut, unless its user gives it up.
    pub half_open: u64,
    /// How many messages in a thousand are lost, and how many take seconds.
    pub n_lost: u64,
    pub n_slow: u64,
    /// How many commits in a thousand are followed by a fault, which makes races likely.
    pub n_raced: u64,

    /// The longest time between two writes.
    pub write_pause: u64,
    pub election_timeout: Duration,
    /// The machine that is about to be rebooted or upgraded.
    pub planned_work: Option<usize>,
    pub wants_move: bool,
    pub wants_other_standby: bool,
    pub next_round: u64,

    seed: u64,
    events: BTreeMap<(u64, u64), ModelEvent>,
    n_events: u64,
}

#[derive(Default)]
pub struct ModelMachine {
    pub is_off: bool,
    pub off_until: u64,
    /// When the pause began, and whether the clock stands still.
    pub pause: Option<(u64, bool)>,
    pub paused_until: u64,
    pub server_down_until: u64,
    pub agent_down_until: u64,
    /// The agent sends heartbeats, but applies nothing.
    pub agent_stuck_until: u64,
    pub daemon_down_until: u64,
    pub disk_stalled_until: u64,
    /// The agent and the daemon reach no server.
    pub cut_from_servers_until: u64,

    pub boot: u64,
    /// The time at which the clock showed zero, if it had never stood still.
    clock_origin: u64,
    /// The clock's microseconds in a millisecond.
    pub clock_rate: u64,
    pub stood_still: u64,
    pub clock_resumed: Option<u64>,
    n_ticks: u64,
    inbox: Vec<(usize, ModelMessage)>,

    pub server: ModelServer,
    pub daemon: ModelDaemon,
    /// The record on the disk. The lease and the granter are in tmpfs, and survive a restart of the daemon.
    pub stored: Option<FailoverRecord>,
    pub lease: Option<NodeLease>,
    pub granter: LeaseGranter,
    pub last_grant: Duration,
    /// For `FailoverBug::GateLease`.
    pub gate_lease: Duration,
    /// The agent's journal.
    pub assigned: Option<Rc<ModelEntry>>,
    pub has_met_server: bool,
    pub standby: Option<StandbyCapture>,
    /// The copy that the database runs on, by its number of promotions.
    pub database: Option<u64>,
    pub database_due: Option<u64>,
    /// The machine that the application has resolved the database's name to, and when.
    pub database_address: Option<(usize, u64)>,
    pub connection: u64,
    pub held: Vec<HeldResponse>,
}

pub enum ModelEvent {
    Tick(usize),
    Poll(usize),
    Delivery { from: usize, to: usize, boot: u64, message: ModelMessage },
    Client,
    Fault(ModelFault),
}

pub enum ModelMessage {
    VoteRequest { term: u64, last: (u64, u64) },
    Vote { term: u64 },
    Append { entry: Rc<ModelEntry>, committed: Option<Rc<ModelEntry>> },
    Appended { term: u64, index: u64 },
    Heartbeat { index: u64, version: u64 },
    Report { call: u64, report: Option<FailoverReport> },
    Answer { call: u64, committed: Option<Rc<ModelEntry>>, is_leader: bool },
    Assignments(Rc<ModelEntry>),
    Round(StandbyCapture),
    Record(Rc<ModelEntry>),
    Request(LeaseRequest),
    Grant { grant: LeaseGrant, is_holder_recent: bool },
    Visit(NumberedWrite),
    ProxyRequest(NumberedWrite),
    ProxyResponse(NumberedWrite),
    Write(NumberedWrite),
    Refusal,
    Acknowledgement(NumberedWrite),
    Response(NumberedWrite),
}

impl FailoverWorld {
    pub fn new(seed: u64, bug: Option<FailoverBug>) -> FailoverWorld {
        let mut seed = seed;
        let mut pick = |choices: &[u64]| choices[next_random(&mut seed) as usize % choices.len()];
        let n_machines = pick(&[3, 3, 4, 5, 5]) as usize;
        let n_servers = pick(&[3, n_machines as u64]) as usize;
        let interval = pick(&[5, 15]) * SECOND;
        let delay = Duration::from_secs(pick(&[30, 30, 30, 45, 120]));
        let holder = pick(&[0, 1, 2, n_machines as u64 - 1]) as usize;
        let first = Rc::new(ModelEntry::first(FailoverRecord::new(format!("n{holder}").into())));

        let mut world = FailoverWorld {
            now: 0,
            bug,
            policy: FailoverPolicy::new(delay, Duration::from_micros(interval)).unwrap(),
            interval,
            names: Vec::new(),
            machines: Vec::new(),
            n_servers,
            n_volumes: pick(&[1, 2]) as usize,
            committed: first,
            status: None,
            oracle: FailoverOracle::new(),
            broken: BTreeSet::new(),
            is_traced: false,
            cuts: Default::default(),
            latencies: Default::default(),
            half_open: pick(&[1, 15]) * SECOND,
            n_lost: pick(&[0, 10]),
            n_slow: 0,
            n_raced: 0,
            write_pause: WRITE_PAUSE,
            election_timeout: ELECTION_TIMEOUT,
            planned_work: None,
            wants_move: false,
            wants_other_standby: false,
            next_round: 0,
            seed,
            events: BTreeMap::new(),
            n_events: 0,
        };
        for _ in 0..n_machines {
            world.add_machine();
        }
        world.schedule(0..TICK, ModelEvent::Client);
        world
    }

    /// Adds a machine whose agent has the newest state, and whose daemon has no record yet.
    pub fn add_machine(&mut self) {
        let index = self.machines.len();
        let clock_rate = self.pick(&[900, 1000, 1000, 1100]);
        let (server, assigned) = (ModelServer::new(self.committed.clone()), Some(self.committed.clone()));
        self.names.push(format!("n{index}").into());
        self.machines.push(ModelMachine { clock_rate, server, assigned, ..ModelMachine::default() });
        self.boot(index);
        self.schedule(0..TICK, ModelEvent::Tick(index));
    }

    pub fn random(&mut self, range: std::ops::Range<u64>) -> u64 {
        range.start + next_random(&mut self.seed) % (range.end - range.start)
    }

    pub fn chance(&mut self, n_in_thousand: u64) -> bool {
        self.random(0..1000) < n_in_thousand
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random(0..choices.len() as u64) as usize]
    }

    pub fn any_machine(&mut self) -> usize {
        self.random(0..self.machines.len() as u64) as usize
    }

    pub fn has(&self, bug: FailoverBug) -> bool {
        self.bug == Some(bug)
    }

    pub fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.is_traced {
            println!("{:8.3} {event}", self.now as f64 / SECOND as f64);
        }
    }

    pub fn fail(&mut self, promise: BrokenPromise) {
        if self.broken.insert(promise) {
            self.trace(format_args!("BROKEN: {promise:?}"));
        }
    }

    pub fn index(&self, name: &FailoverNode) -> usize {
        self.names.iter().position(|other| other == name).unwrap()
    }

    pub fn uptime(&self, machine: usize) -> Duration {
        let ModelMachine { clock_origin, clock_rate, .. } = self.machines[machine];
        Duration::from_micros((self.now - clock_origin) * clock_rate / MS)
    }

    pub fn instant(&self, machine: usize) -> BootInstant {
        BootInstant { boot: self.machines[machine].boot, uptime: self.uptime(machine) }
    }

    pub fn is_running(&self, machine: usize) -> bool {
        !self.machines[machine].is_off && self.machines[machine].pause.is_none()
    }

    pub fn are_linked(&self, one: usize, other: usize) -> bool {
        self.is_running(one)
            && self.is_running(other)
            && self.now >= self.cuts[one][other].1.max(self.cuts[other][one].1)
    }

    pub fn schedule(&mut self, after: std::ops::Range<u64>, event: ModelEvent) {
        let time = self.now + self.random(after);
        self.n_events += 1;
        self.events.insert((time, self.n_events), event);
    }

    pub fn send(&mut self, from: usize, to: usize, message: ModelMessage) {
        let (since, until) = self.cuts[to][from];
        let is_cut = self.now < self.cuts[from][to].1 || (since + self.half_open..until).contains(&self.now);
        if from != to && (is_cut || self.chance(self.n_lost)) {
            return;
        }

        let client = match message {
            ModelMessage::Heartbeat { .. } | ModelMessage::Report { .. } => Some(from),
            ModelMessage::Assignments(_) | ModelMessage::Answer { .. } | ModelMessage::Record(_) => Some(to),
            _ => None,
        };
        if client.is_some_and(|node| self.now < self.machines[node].cut_from_servers_until) {
            return;
        }

        let delay = match message {
            _ if from == to => 10..100,
            ModelMessage::Round(_) => 200 * MS..2 * SECOND,
            _ if self.chance(self.n_slow) => 0..6 * SECOND,
            _ => MS..30 * MS,
        };
        let (latency, boot) = (self.latencies[from][to], self.machines[to].boot);
        self.schedule(delay.start + latency..delay.end + latency, ModelEvent::Delivery { from, to, boot, message });
    }

    pub fn run_for(&mut self, duration: u64) {
        self.run_until(duration, |_| false);
    }

    /// Returns whether the condition became true in time.
    pub fn run_until(&mut self, limit: u64, condition: impl Fn(&FailoverWorld) -> bool) -> bool {
        let end = self.now + limit;
        while !condition(self) {
            let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) else {
                self.now = end;
                return false;
            };
            self.now = next.key().0;
            match next.remove() {
                ModelEvent::Tick(machine) => self.tick(machine),
                ModelEvent::Poll(machine) => self.poll_daemon(machine),
                ModelEvent::Delivery { from, to, boot, message } => self.deliver(from, to, boot, message),
                ModelEvent::Client => self.start_write(),
                ModelEvent::Fault(fault) => self.inject(fault),
            }
        }
        true
    }

    fn tick(&mut self, index: usize) {
        self.schedule(TICK..TICK + MS, ModelEvent::Tick(index));
        if self.machines[index].is_off && self.now >= self.machines[index].off_until {
            self.boot(index);
        }
        if self.now >= self.machines[index].paused_until {
            self.wake(index);
        }
        if !self.is_running(index) {
            return;
        }

        self.machines[index].n_ticks += 1;
        let is_full_second = self.machines[index].n_ticks.is_multiple_of(5);
        self.tick_server(index, self.machines[index].n_ticks.is_multiple_of(2));
        self.tick_agent(index, is_full_second);
        self.poll_daemon(index);
        self.tick_daemon(index, is_full_second);
        self.check_freeze(index);
    }

    /// Keeps only what is on the disk.
    fn boot(&mut self, index: usize) {
        let boot = self.random(1..NEVER);
        let old = std::mem::take(&mut self.machines[index]);
        let first = || FailoverRecord { version: 1, phase: FailoverPhase::Disarmed, ..self.committed.record.clone() };
        let is_lost = self.has(FailoverBug::RecordLostInReboot);
        let stored = old.stored.map(|record| if is_lost { first() } else { record });
        self.machines[index] = ModelMachine {
            boot,
            clock_origin: self.now,
            clock_rate: old.clock_rate,
            stood_still: old.stood_still,
            server: old.server.restarted(),
            lease: stored.clone().map(|record| NodeLease::new(self.names[index].clone(), boot, record)),
            stored,
            cut_from_servers_until: old.cut_from_servers_until,
            assigned: old.assigned,
            standby: old.standby,
            connection: old.connection + 1,
            ..ModelMachine::default()
        };
    }

    fn wake(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        let Some((since, has_stood_still)) = machine.pause.take() else { return };
        if has_stood_still {
            machine.clock_origin += self.now - since;
            machine.stood_still += self.now - since;
            machine.clock_resumed = Some(self.now);
        }

        let boot = machine.boot;
        for (from, message) in std::mem::take(&mut machine.inbox) {
            self.schedule(0..20 * MS, ModelEvent::Delivery { from, to: index, boot, message });
        }
    }

    fn deliver(&mut self, from: usize, to: usize, boot: u64, message: ModelMessage) {
        // A connection does not survive a reboot.
        let machine = &mut self.machines[to];
        if machine.is_off || machine.boot != boot {
            return;
        }
        if machine.pause.is_some() {
            if machine.inbox.len() < 100 {
                machine.inbox.push((from, message));
            }
            return;
        }

        match message {
            ModelMessage::Assignments(entry) => self.apply_assignments(to, entry),
            ModelMessage::Round(capture) => self.store_standby(to, capture),
            ModelMessage::Record(entry) => self.learn_record(to, &entry.record),
            ModelMessage::Request(request) => self.answer_request(from, to, request),
            ModelMessage::Answer { call, committed, is_leader } => {
                self.accept_answer(from, to, call, committed, is_leader)
            }
            ModelMessage::Grant { grant, is_holder_recent } => self.accept_grant(to, grant, is_holder_recent),
            ModelMessage::Visit(write) => self.receive_visit(to, write),
            ModelMessage::ProxyRequest(write) => self.send_write(to, write),
            ModelMessage::ProxyResponse(write) => self.receive_at_proxy(from, to, write),
            ModelMessage::Write(write) => self.execute_write(from, to, write),
            ModelMessage::Refusal => machine.database_address = None,
            ModelMessage::Acknowledgement(write) => self.receive_acknowledgement(to, write),
            ModelMessage::Response(write) => self.receive_response(to, write),
            for_server => self.receive_at_server(from, to, for_server),
        }
    }
}

/// SplitMix64.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
