//! The faults of a run. They are chosen from the seed beforehand, so that a failing run can be repeated with fewer of
//! them.

mod wrong_clock;

use crate::{Mutation, disk::DiskCorruption, random::SimRng};

/// A millisecond. Simulated time is counted in microseconds.
pub const MS: u64 = 1000;
pub const SECOND: u64 = 1000 * MS;

pub const NODES_MAX: u64 = 50;

/// Long enough for a slow election and a write after it.
const FAULTS_BEGIN: u64 = 15 * SECOND;

#[derive(Clone, Debug)]
pub struct SimPlan {
    pub seed: u64,
    pub n_servers: u64,
    pub n_clients: usize,
    /// Number of nodes. Without nodes, no controllers run either.
    pub n_nodes: u64,
    /// Maximum pause between two calls of one client.
    pub think: u64,
    pub faults: Vec<(u64, SimFault)>,
    /// From this time on there are no faults.
    pub calm_from: u64,
    /// How long the calm lasts before the final check.
    pub calm: u64,
    pub mutation: Option<Mutation>,
    /// What happens after the final check.
    pub disaster: Option<SimDisaster>,
}

/// A loss of state beyond what Raft tolerates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimDisaster {
    /// All servers lose power, and the one that starts first has lost its log.
    LostLog,
    /// A follower is put back to an older copy of its disk.
    OlderServer,
    /// All servers are.
    OlderCluster,
    /// One server is recovered. The others return later, while it is off.
    Recovery,
}

/// A fault, the servers or nodes it affects (by number, from zero), and its duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimFault {
    /// The server process ends, with or without a power failure, and is restarted.
    Crash {
        server: u64,
        loses_power: bool,
        for_: u64,
    },
    /// All servers lose power at once.
    Blackout {
        for_: u64,
    },
    /// After this many more writes and syncs, one fails or is torn.
    BadDisk {
        server: u64,
        after: u64,
    },
    FullDisk {
        server: u64,
        for_: u64,
    },
    /// Bytes flip on the disk of a server, which is down, or goes on for a while and is then restarted. Only one disk
    /// is corrupted at a time, so that a majority is intact.
    DiskCorruption {
        server: u64,
        what: DiskCorruption,
        is_down: bool,
        for_: u64,
    },
    SlowDisk {
        server: u64,
        sync: u64,
        for_: u64,
    },
    /// Messages are dropped in one direction.
    Cut {
        from: u64,
        to: u64,
        for_: u64,
    },
    /// All messages from and to a server are dropped.
    Isolate {
        server: u64,
        for_: u64,
    },
    /// Messages between servers are lost, duplicated and delayed.
    Storm {
        lost: u64,
        doubled: u64,
        late: u64,
        for_: u64,
    },
    /// A server's clock steps by this many seconds, forward or back.
    Clock {
        server: u64,
        by: i64,
    },
    /// The clock of a node steps ahead by a month; without a number, that of the leader.
    MonthAhead {
        node: Option<u64>,
    },
    /// The clocks that are ahead by a month are corrected.
    MonthBack,
    /// A server restarts with another address; without a number, all do.
    Move {
        server: Option<u64>,
        for_: u64,
    },
    /// An agent restarts with another address.
    NodeMove {
        node: u64,
    },
    /// A node is off while 400 days pass for everybody else, and comes back with the clock that it had.
    NodeAway {
        node: u64,
    },
    /// Leadership is transferred.
    Transfer,
    /// A new server joins.
    Join,
    /// A member is removed for good.
    Leave {
        server: u64,
    },
    /// An agent's process ends and is restarted.
    AgentCrash {
        node: u64,
        for_: u64,
    },
    /// A node loses power and comes back.
    NodeOff {
        node: u64,
        for_: u64,
    },
    /// A node is gone for good.
    NodeDead {
        node: u64,
    },
    /// All messages from and to a node are dropped.
    NodeCut {
        node: u64,
        for_: u64,
    },
    /// A node's clock steps by this many seconds, forward or back.
    NodeClock {
        node: u64,
        by: i64,
    },
    /// All servers, and then all agents, are upgraded one after the other; each is down for this long.
    Upgrade {
        for_: u64,
    },
}

impl SimPlan {
    pub fn of(seed: u64, calm: u64, mutation: Option<Mutation>) -> SimPlan {
        let mut dice = SimRng::of(seed, 1);
        let n_servers = if dice.chance(700) { 3 } else { 5 };
        let mut size = SimRng::of(seed, 6);
        let n_nodes = match (mutation.map(Mutation::is_about_nodes), size.below(100)) {
            (Some(false), _) | (None, 0..50) => 0,
            (None, 98..) => size.between(20, NODES_MAX),
            (_, _) => size.between(3, 8),
        };
        let calm_from = FAULTS_BEGIN + dice.between(20, 60) * SECOND;
        // Some runs have a few severe faults, others many small ones.
        let pause = dice.between(400, 6000) * MS;
        let mut at = FAULTS_BEGIN;
        let mut faults = Vec::new();
        while at < calm_from {
            let fault =
                if n_nodes > 0 && dice.chance(500) { of_node(&mut dice, n_nodes) } else { any(&mut dice, n_servers) };
            faults.push((at, fault));
            at += dice.between(pause / 4, pause * 2);
        }
        if mutation.is_none() {
            faults.extend(of_addresses(&mut SimRng::of(seed, 9), n_nodes > 0, calm_from));
            faults.extend(lost_log(&mut SimRng::of(seed, 20), calm_from));
            faults.sort_by_key(|(at, _)| *at);
        }
        if matches!(mutation, None | Some(Mutation::KeepFutureTime)) {
            faults.extend(wrong_clock::faults(&mut SimRng::of(seed, 40), FAULTS_BEGIN..calm_from));
            faults.sort_by_key(|(at, _)| *at);
        }
        let think = dice.between(20, 2000) * MS;
        let n_clients = dice.between(2, 6) as usize;
        let disasters =
            [SimDisaster::LostLog, SimDisaster::OlderServer, SimDisaster::OlderCluster, SimDisaster::Recovery];
        let disaster = match mutation {
            Some(mutation) => mutation.disaster(),
            None => Some(disasters[SimRng::of(seed, 21).below(disasters.len() as u64) as usize]),
        };
        SimPlan { seed, n_servers, n_clients, n_nodes, think, faults, calm_from, calm, mutation, disaster }
    }

    /// Removes faults in ever smaller steps, for as long as the run still fails.
    pub fn minimised(&self, fails: &mut dyn FnMut(&SimPlan) -> bool) -> SimPlan {
        let mut best = self.clone();
        best.calm = 0;
        if !fails(&best) {
            best.calm = self.calm;
        }
        let mut size = best.faults.len().div_ceil(2);
        while size > 0 {
            let mut from = 0;
            while from < best.faults.len() {
                let mut less = best.clone();
                less.faults.drain(from..(from + size).min(less.faults.len()));
                if fails(&less) {
                    best = less;
                } else {
                    from += size;
                }
            }
            size /= 2;
        }
        while best.n_clients > 1 {
            let fewer = SimPlan { n_clients: best.n_clients - 1, ..best.clone() };
            if !fails(&fewer) {
                break;
            }
            best = fewer;
        }
        best
    }
}

fn any(dice: &mut SimRng, n_servers: u64) -> SimFault {
    let server = dice.below(n_servers);
    let other = (server + dice.between(1, n_servers - 1)) % n_servers;
    let for_ = dice.between(200, 8000) * MS;
    match dice.below(16) {
        0..=2 => SimFault::Crash { server, loses_power: dice.chance(700), for_: for_ / 2 },
        3 => SimFault::Blackout { for_: for_ / 4 },
        4 => SimFault::BadDisk { server, after: dice.below(12) },
        5 => SimFault::FullDisk { server, for_ },
        6 => SimFault::SlowDisk { server, sync: dice.between(5, 400) * MS, for_ },
        7 => SimFault::Cut { from: server, to: other, for_ },
        8 | 9 => SimFault::Isolate { server, for_ },
        10 => {
            SimFault::Storm { lost: dice.below(300), doubled: dice.below(200), late: dice.between(1, 400) * MS, for_ }
        }
        11 => SimFault::Clock { server, by: dice.below(120) as i64 - 60 },
        12 => SimFault::Transfer,
        13 => {
            let what =
                [DiskCorruption::LastFrame, DiskCorruption::LastFrame, DiskCorruption::Log, DiskCorruption::Snapshot]
                    [dice.below(4) as usize];
            SimFault::DiskCorruption { server, what, is_down: dice.chance(500), for_: for_ / 2 }
        }
        14 => SimFault::Upgrade { for_: for_ / 4 },
        _ if dice.chance(500) => SimFault::Join,
        _ => SimFault::Leave { server },
    }
}

fn lost_log(dice: &mut SimRng, until: u64) -> Option<(u64, SimFault)> {
    let fault =
        SimFault::DiskCorruption { server: dice.below(60), what: DiskCorruption::Lost, is_down: true, for_: SECOND };
    dice.chance(300).then(|| (dice.between(FAULTS_BEGIN, until - 1), fault))
}

fn of_addresses(dice: &mut SimRng, has_nodes: bool, until: u64) -> Vec<(u64, SimFault)> {
    let n_faults = dice.below(4);
    let one = |_| {
        let (number, for_) = (dice.below(60), dice.between(200, 4000) * MS);
        let fault = match dice.below(if has_nodes { 7 } else { 3 }) {
            0 => SimFault::Move { server: None, for_ },
            1 | 2 => SimFault::Move { server: Some(number), for_ },
            3 | 4 => SimFault::NodeMove { node: number },
            _ => SimFault::NodeAway { node: number },
        };
        (dice.between(FAULTS_BEGIN, until - 1), fault)
    };
    (0..n_faults).map(one).collect()
}

fn of_node(dice: &mut SimRng, n_nodes: u64) -> SimFault {
    let node = dice.below(n_nodes);
    let for_ = dice.between(200, 20_000) * MS;
    match dice.below(11) {
        0..=2 => SimFault::AgentCrash { node, for_: for_ / 4 },
        3 | 4 => SimFault::NodeOff { node, for_ },
        5 => SimFault::NodeDead { node },
        6 => SimFault::NodeClock { node, by: dice.below(120) as i64 - 60 },
        _ => SimFault::NodeCut { node, for_ },
    }
}
