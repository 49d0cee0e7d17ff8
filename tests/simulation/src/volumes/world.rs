//! The state of one run, and its event loop. Times are milliseconds since the start.

mod checks;
mod faults;
mod leader;
mod orders;
mod pods;
mod restores;
mod transfers;
mod users;

use std::{collections::BTreeMap, fmt, mem};

use copepod_api::{
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
    volume_copies::CopyMarker,
    volume_operations::{OperationPhase, VOLUME_OPERATIONS},
};
use copepod_store::View;
use copepod_volume_operations::WorkId;

use self::{
    faults::{VolumeDisaster, VolumeFault},
    leader::VolumeLeader,
    orders::{OrderStage, SimOrder},
    pods::SimPodRun,
    users::{SimVolumeCommand, VolumeUsers},
};
use super::{
    VolumeInvariant, VolumeMutation, VolumeSimReport, VolumeViolation,
    objects::{HANDLES, NODE_NAMES, initial_objects, timestamp},
    oracle::WriteOracle,
    storage::{SimCopy, SimStorage, WriteSet},
    store::SimVolumeStore,
};
use crate::random::SimRng;

/// No fault and no command begins after this time.
const FAULTS_END: u64 = 60_000;

/// By then the cluster must have settled. The longest timeouts of operations are ten minutes.
const DEADLINE: u64 = FAULTS_END + 15 * 60_000;

/// A run with more events is in a busy loop.
const EVENTS_MAX: u64 = 30_000;

/// The number of copies that fit on a disk that never fills up.
const AMPLE_CAPACITY: u64 = 1000;

pub struct VolumeWorld {
    now: u64,
    dice: SimRng,
    mutation: Option<VolumeMutation>,
    /// The events by their time, and then in the order in which they were scheduled.
    queue: BTreeMap<(u64, u64), WorldEvent>,
    n_ids: u64,
    store: SimVolumeStore,
    leader: Option<VolumeLeader>,
    nodes: [VolumeNode; 3],
    /// The orders that may still take effect, by tickets that rise in the order of their starts.
    orders: BTreeMap<u64, SimOrder>,
    users: VolumeUsers,
    /// One for each volume.
    oracles: Vec<WriteOracle>,
    n_writes: u32,
    /// Whether a terminating pod is replaced at once, as by a Deployment, or when it is gone, as by a StatefulSet.
    replaces_early: bool,
    /// How many of a thousand messages are late, and how many are lost.
    fault_rate: u64,
    /// When a connection last broke or came back.
    disturbed_at: u64,
    /// The state or disk that was saved. It becomes `disaster` when it returns.
    saved: Option<VolumeDisaster>,
    disaster: Option<VolumeDisaster>,
    /// A violation that a node has noticed while it executed an order.
    noticed: Option<VolumeViolation>,
    /// The phase of an operation in which the leader fails, once.
    deposes_in: Option<OperationPhase>,
    traces: bool,
    report: VolumeSimReport,
}

#[derive(Default)]
struct VolumeNode {
    /// One for each volume.
    storage: Vec<SimStorage>,
    /// How many copies fit below the eviction threshold.
    capacity: u64,
    /// The state that the agent has received last.
    journal: View,
    run: Option<SimPodRun>,
    /// The ticket of the latest order that has begun, by what it changes.
    latest_orders: BTreeMap<String, u64>,
    is_off: bool,
    is_cut_off: bool,
    has_session: bool,
    /// When the node last reported again after it had been marked as silent.
    returned_at: u64,
    /// Pods write here, but never become ready.
    crashes_pods: bool,
    /// A user has given up the node's copies, and the node has yet to stop its pod.
    is_given_up: bool,
}

#[derive(Debug, PartialEq)]
enum WorldEvent {
    Fault(VolumeFault),
    Command(SimVolumeCommand),
    Elect,
    Step,
    Commit(WorkId),
    Order(u64, OrderStage),
    Connect(usize),
    MarkSilent(usize),
    Sync(usize),
    Exit(usize),
    ReconcilePods,
    Write,
    CheckSettled,
}

impl VolumeWorld {
    pub fn new(seed: u64, mutation: Option<VolumeMutation>, traces: bool) -> VolumeWorld {
        let mut dice = SimRng::of(seed, 0);
        let n_volumes = if dice.chance(500) { 2 } else { 1 };
        VolumeWorld::with(dice, n_volumes, mutation, traces)
    }

    fn with(mut dice: SimRng, n_volumes: usize, mutation: Option<VolumeMutation>, traces: bool) -> VolumeWorld {
        let mut world = VolumeWorld {
            now: 0,
            mutation,
            queue: BTreeMap::new(),
            n_ids: 0,
            store: SimVolumeStore::default(),
            leader: None,
            nodes: Default::default(),
            orders: BTreeMap::new(),
            users: VolumeUsers::default(),
            oracles: (0..n_volumes).map(|_| WriteOracle::default()).collect(),
            n_writes: 0,
            replaces_early: dice.chance(500),
            fault_rate: [0, 10, 40, 100][dice.below(4) as usize],
            disturbed_at: 0,
            saved: None,
            disaster: None,
            noticed: None,
            deposes_in: None,
            traces,
            report: VolumeSimReport::default(),
            dice,
        };

        world.store.now = timestamp(0);
        for (key, object) in initial_objects(n_volumes) {
            world.store.create(&key, object);
        }
        for node in &mut world.nodes {
            node.storage = vec![SimStorage::default(); n_volumes];
            node.capacity =
                if world.dice.chance(200) { n_volumes as u64 + world.dice.below(2) } else { AMPLE_CAPACITY };
            node.crashes_pods = world.dice.chance(100);
        }
        for volume in 0..n_volumes {
            let marker = CopyMarker { generation: Some(0), ..CopyMarker::default() };
            world.nodes[0].storage[volume].live = Some(world.new_copy(marker, 0));
        }
        world
    }

    pub fn run(mut self) -> VolumeSimReport {
        self.plan_faults();
        self.plan_commands();

        self.report.violation = self.play().err();
        self.report
    }

    /// Restores both volumes of a running pod. The only fault is that the leader fails in `phase`.
    #[cfg(test)]
    pub fn restore_with_new_leader(seed: u64, phase: OperationPhase, is_from_client: bool) -> VolumeSimReport {
        let mut world = VolumeWorld::with(SimRng::of(seed, 0), 2, None, false);
        world.fault_rate = 0;
        world.deposes_in = Some(phase);
        for node in &mut world.nodes {
            node.capacity = AMPLE_CAPACITY;
            node.crashes_pods = false;
        }

        world.schedule(5000, WorldEvent::Command(SimVolumeCommand::BackUp));
        let choice = restores::RestoreChoice { is_from_client, in_use: true, ..Default::default() };
        world.schedule(15_000, WorldEvent::Command(SimVolumeCommand::Restore(choice)));
        world.report.violation = world.play().err();
        world.report
    }

    fn play(&mut self) -> Result<(), VolumeViolation> {
        self.schedule(0, WorldEvent::Elect);
        self.schedule(0, WorldEvent::Write);
        self.schedule(FAULTS_END, WorldEvent::CheckSettled);

        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            self.store.now = timestamp(at);
            self.report.n_events += 1;
            if self.report.n_events > EVENTS_MAX {
                return VolumeInvariant::Liveness.violated("the leader is in a busy loop".to_owned());
            }

            let is_traced = self.traces && event != WorldEvent::Write;
            let before = is_traced.then(|| self.nodes.each_ref().map(|node| node.storage.clone()));
            self.handle(event)?;
            self.wake_watchers();
            if let Some(before) = before {
                self.trace_disks(&before);
            }
            self.check_data()?;
        }
        Ok(())
    }

    fn handle(&mut self, event: WorldEvent) -> Result<(), VolumeViolation> {
        match event {
            WorldEvent::Fault(fault) => self.inject(fault),
            WorldEvent::Command(command) => self.run_command(command),
            WorldEvent::Elect => self.elect(),
            WorldEvent::Step => self.step()?,
            WorldEvent::Commit(id) => self.commit(id),
            WorldEvent::Order(ticket, stage) => self.advance_order(ticket, stage),
            WorldEvent::Connect(node) => self.connect(node),
            WorldEvent::MarkSilent(node) => self.report_health(node),
            WorldEvent::Sync(node) => self.sync(node),
            WorldEvent::Exit(node) => self.exit_pod(node),
            WorldEvent::ReconcilePods => self.reconcile_pods(),
            WorldEvent::Write => self.write_periodically(),
            WorldEvent::CheckSettled => match self.unsettled() {
                None => self.queue.clear(),
                Some(what) if self.now >= DEADLINE => return VolumeInvariant::Liveness.violated(what),
                Some(_) => self.schedule(3000, WorldEvent::CheckSettled),
            },
        }
        Ok(())
    }

    fn wake_watchers(&mut self) {
        let changed = mem::take(&mut self.store.changed);
        if changed.is_empty() {
            return;
        }

        if changed.contains(&VOLUME_OPERATIONS) {
            self.watch_operations();
        }
        if self.leader.as_ref().is_some_and(|leader| leader.core.watched().iter().any(|it| changed.contains(it))) {
            self.wake_leader();
        }
        if [PODS, NODES, PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS].iter().any(|it| changed.contains(it)) {
            self.send(WorldEvent::ReconcilePods);
            (0..NODE_NAMES.len()).for_each(|node| self.send(WorldEvent::Sync(node)));
        }
    }

    fn schedule(&mut self, delay: u64, event: WorldEvent) {
        let id = self.next_id();
        self.queue.insert((self.now + delay, id), event);
    }

    /// Schedules an event after a random delay, unless the same event is scheduled already.
    fn schedule_once(&mut self, min: u64, max: u64, event: WorldEvent) {
        if !self.queue.values().any(|other| *other == event) {
            let delay = self.dice.between(min, max);
            self.schedule(delay, event);
        }
    }

    /// Schedules the arrival of a message, which may be late.
    fn send(&mut self, event: WorldEvent) {
        let max = if self.is_unlucky() { 5000 } else { 100 };
        self.schedule_once(1, max, event);
    }

    fn is_unlucky(&mut self) -> bool {
        self.now < FAULTS_END && self.dice.chance(self.fault_rate)
    }

    fn pick(&mut self, n_choices: usize) -> usize {
        self.dice.below(n_choices as u64) as usize
    }

    fn next_id(&mut self) -> u64 {
        self.n_ids += 1;
        self.n_ids
    }

    fn new_copy(&mut self, marker: CopyMarker, writes: WriteSet) -> SimCopy {
        SimCopy { id: format!("c{}", self.next_id()), marker, writes, created: self.store.now }
    }

    fn copies(&self, volume: usize) -> impl Iterator<Item = &SimCopy> {
        self.nodes.iter().flat_map(move |node| node.storage[volume].copies())
    }

    fn trace(&mut self, what: fmt::Arguments<'_>) {
        if self.traces {
            self.report.trace.push(format!("{:>4}.{:03} {what}", self.now / 1000, self.now % 1000));
        }
    }

    fn trace_disks(&mut self, before: &[Vec<SimStorage>]) {
        for (node, volumes) in before.iter().enumerate() {
            for (volume, before) in volumes.iter().enumerate() {
                let copies = Vec::from_iter(self.nodes[node].storage[volume].copies().cloned());
                if !before.copies().eq(&copies) {
                    self.trace(format_args!("  {} on n{node}: {copies:?}", HANDLES[volume]));
                }
            }
        }
    }
}

impl VolumeNode {
    fn n_copies(&self) -> u64 {
        self.storage.iter().map(|storage| storage.copies().count() as u64 + u64::from(storage.staged.is_some())).sum()
    }
}
