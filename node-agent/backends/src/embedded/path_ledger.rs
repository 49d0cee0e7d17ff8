//! Decides which paths to other nodes are probed in each round, and what follows from the results.
//!
//! It counts probes and knows no clock: a node that stalls loses one round, however long that takes. Only failures of
//! peers that are alive are counted. A round has the same few probes in a cluster of any size, so in a large one a
//! single broken pair is found late. A node whose own link is at fault finds that within its first rounds.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::node::mesh::{ALL_PEERS, FALLBACKS_MAX};
use copepod_network::{PathMeasurement, PathProbeResult, PathProbeTarget, PodPathKind, standby_range};

/// Failures in a row after which a plain path gives way to WireGuard, and after which a peer counts as unreachable.
const FALL_BACK_AT: u32 = 6;
const UNREACHABLE_AT: u32 = 12;

/// Successes in a row after which a plain path is used again. Each further fallback doubles them, up to a limit.
const RETURN_AT: u32 = 5;
const DOUBLINGS_MAX: u32 = 6;

/// A fallback that carries less than the plain path is given up, and not tried again for so many rounds: an hour.
const GIVEN_UP_FOR: u64 = 900;

/// The probes of one round: of plain paths that work, of those on standby, and of paths that have failed. The last is
/// more than the fallbacks that a node can name, so that it notices when all are needed.
const PLAIN_MAX: usize = 4;
const STANDBY_MAX: usize = 4;
const FAILING_MAX: usize = FALLBACKS_MAX + 4;

/// The least number of rounds between two probes of a path that works. Without a server there is no pause, and
/// encrypted paths share the probes of plain ones.
const PLAIN_PAUSE: u64 = 3;
const ENCRYPTED_PAUSE: u64 = 15;

/// An idle WireGuard peer needs a handshake through a server. So a node probes one in a round, and skips a round for
/// each so many peers.
const PEERS_PER_SKIPPED_ROUND: usize = 100;

/// Another node that answers probes.
#[derive(Clone, Debug)]
pub struct SurveyedPeer {
    pub name: String,
    pub target: PathProbeTarget,
    /// Its pods are reached through WireGuard at present.
    pub is_encrypted: bool,
    /// They would be reached in plain text, and WireGuard can stand in.
    pub can_fall_back: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathRole {
    InUse,
    /// The plain path to a peer that this node names as a fallback.
    Standby,
}

impl SurveyedPeer {
    pub fn target_for(&self, role: PathRole) -> PathProbeTarget {
        match role {
            PathRole::InUse => self.target,
            PathRole::Standby => PathProbeTarget { range: standby_range(self.target.range), ..self.target },
        }
    }
}

#[derive(Default)]
struct PathRecord {
    /// The round of its last probe.
    probed: Option<u64>,
    /// `None` before the first probe, and while the peer is down.
    last: Option<PathMeasurement>,
    n_failures: u32,
    n_successes: u32,
}

#[derive(Default)]
struct PeerRecord {
    in_use: PathRecord,
    standby: PathRecord,
    is_down: bool,
    /// Whether the latest probe of the path in use got no answer at all. This needs no leader's verdict.
    is_silent: bool,
    is_on_standby: bool,
    /// How often it has come to be.
    n_fallbacks: u32,
    /// The last round in which no fallback is wanted.
    given_up_until: u64,
}

impl PeerRecord {
    fn path(&mut self, role: PathRole) -> &mut PathRecord {
        if role == PathRole::InUse { &mut self.in_use } else { &mut self.standby }
    }

    fn has_failed_plain_path(&self) -> bool {
        let is_plain = self.in_use.last.is_some_and(|last| last.kind != PodPathKind::Wireguard);
        is_plain && self.in_use.n_failures >= FALL_BACK_AT
    }

    /// WireGuard carries nothing, while the plain path has lost only IPv6 or large packets.
    fn is_fallback_worse(&self) -> bool {
        let is_silent = |measured: PathMeasurement| measured.ipv4 == PathProbeResult::Silent;
        self.is_on_standby
            && self.in_use.n_failures >= FALL_BACK_AT
            && self.in_use.last.is_some_and(|last| last.kind == PodPathKind::Wireguard && is_silent(last))
            && self.standby.last.is_some_and(|last| !is_silent(last))
    }
}

#[derive(Default)]
pub struct PathLedger {
    round: u64,
    peers: BTreeMap<String, PeerRecord>,
    /// Successes in a row of all paths on standby.
    n_standby_successes: u32,
}

fn return_at(n_fallbacks: u32) -> u32 {
    RETURN_AT << n_fallbacks.saturating_sub(1).min(DOUBLINGS_MAX)
}

impl PathLedger {
    /// Begins a round, and returns its probes. Of peers that are equally due, the earlier ones in `peers` come first.
    pub fn begin_round<'a>(
        &mut self,
        peers: &'a [SurveyedPeer],
        fallbacks: &BTreeSet<String>,
        has_server: bool,
    ) -> Vec<(&'a SurveyedPeer, PathRole)> {
        self.round += 1;
        self.follow(peers, fallbacks);
        let [mut failing, mut plain, mut encrypted, mut standby] = [const { Vec::new() }; 4];
        for peer in peers {
            let Some(record) = self.peers.get(&peer.name) else { continue };
            let is_due = |pause: u64| record.in_use.probed.is_none_or(|round| round + pause <= self.round);
            let has_switched =
                record.in_use.last.is_some_and(|last| (last.kind == PodPathKind::Wireguard) != peer.is_encrypted);
            let probe = (record.in_use.probed, peer, PathRole::InUse);
            match peer.is_encrypted {
                // The longest failures come first, so that some reach a verdict while more and more are found.
                _ if record.in_use.n_failures > 0 || has_switched => {
                    failing.push((Some(u64::from(u32::MAX - record.in_use.n_failures)), peer, PathRole::InUse));
                }
                _ if !has_server => plain.push(probe),
                true if is_due(ENCRYPTED_PAUSE) => encrypted.push(probe),
                false if is_due(PLAIN_PAUSE) => plain.push(probe),
                _ => {}
            }
            standby.extend(record.is_on_standby.then_some((record.standby.probed, peer, PathRole::Standby)));
        }
        // Those that have their verdict take turns.
        for (order, peer, _) in &mut failing {
            let judged = self.peers.get(&peer.name).map(|it| &it.in_use).filter(|it| it.n_failures >= UNREACHABLE_AT);
            *order = judged.map_or(*order, |path| path.probed.map(|round| round + u64::from(u32::MAX)));
        }
        let n_encrypted = usize::from(self.round.is_multiple_of(1 + (peers.len() / PEERS_PER_SKIPPED_ROUND) as u64));
        let mut chosen = Vec::new();
        for (mut due, limit) in
            [(failing, FAILING_MAX), (plain, PLAIN_MAX), (encrypted, n_encrypted), (standby, STANDBY_MAX)]
        {
            due.sort_by_key(|(order, ..)| *order);
            chosen.extend(due.into_iter().take(limit).map(|(_, peer, role)| (peer, role)));
        }
        for (peer, role) in &chosen {
            if let Some(record) = self.peers.get_mut(&peer.name) {
                record.path(*role).probed = Some(self.round);
            }
        }
        chosen
    }

    fn follow(&mut self, peers: &[SurveyedPeer], fallbacks: &BTreeSet<String>) {
        let names: BTreeSet<&str> = peers.iter().map(|peer| peer.name.as_str()).collect();
        self.peers.retain(|name, _| names.contains(name.as_str()));
        let has_all = fallbacks.contains(ALL_PEERS);
        if !has_all {
            self.n_standby_successes = 0;
        }
        for peer in peers {
            let record = self.peers.entry(peer.name.clone()).or_default();
            let is_on_standby = peer.can_fall_back && (has_all || fallbacks.contains(&peer.name));
            if is_on_standby && !record.is_on_standby {
                record.n_fallbacks += 1;
                record.standby = PathRecord::default();
            }
            record.is_on_standby = is_on_standby;
            if record.is_fallback_worse() {
                record.given_up_until = self.round + GIVEN_UP_FOR;
            }
        }
    }

    /// Records whether a peer has answered, whatever the reason.
    pub fn record_answer(&mut self, peer: &str, role: PathRole, measured: PathMeasurement) {
        if let Some(record) = self.peers.get_mut(peer).filter(|_| role == PathRole::InUse) {
            record.is_silent = measured.ipv4 == PathProbeResult::Silent;
        }
    }

    pub fn is_silent(&self, peer: &str) -> bool {
        self.peers.get(peer).is_some_and(|record| record.is_silent)
    }

    /// Records a success, or a failure of a peer that is alive. Returns whether a plain path in use has just begun to fail.
    pub fn record(&mut self, peer: &str, role: PathRole, measured: PathMeasurement) -> bool {
        let Some(record) = self.peers.get_mut(peer) else { return false };
        record.is_down = false;
        let path = record.path(role);
        if path.last.replace(measured).is_some_and(|last| last.kind != measured.kind) {
            path.n_failures = 0;
        }
        let count = |count: u32, holds: bool| if holds { count.saturating_add(1) } else { 0 };
        path.n_failures = count(path.n_failures, !measured.works());
        path.n_successes = count(path.n_successes, measured.works());
        if role == PathRole::Standby {
            self.n_standby_successes = count(self.n_standby_successes, measured.works());
        }
        role == PathRole::InUse && path.n_failures == 1 && measured.kind != PodPathKind::Wireguard
    }

    /// Records that a silent peer sends no heartbeats either.
    pub fn record_down(&mut self, peer: &str) {
        let Some(record) = self.peers.get_mut(peer) else { return };
        record.is_down = true;
        for path in [&mut record.in_use, &mut record.standby] {
            *path = PathRecord { probed: path.probed, ..PathRecord::default() };
        }
    }

    pub fn is_down(&self, peer: &str) -> bool {
        self.peers.get(peer).is_some_and(|record| record.is_down)
    }

    /// What this node should publish in the place of `published`. New fallbacks wait until `may_add`.
    pub fn fallbacks(&self, peers: &[SurveyedPeer], published: &BTreeSet<String>, may_add: bool) -> BTreeSet<String> {
        let able = || peers.iter().filter(|it| it.can_fall_back).filter_map(|it| Some((it, self.peers.get(&it.name)?)));
        if published.contains(ALL_PEERS) {
            let Some(n_fallbacks) = able().map(|(_, record)| record.n_fallbacks).max() else { return BTreeSet::new() };
            let has_recovered = self.n_standby_successes >= return_at(n_fallbacks) * FALLBACKS_MAX as u32;
            let is_working_fallback = |last: PathMeasurement| last.kind == PodPathKind::Wireguard && last.works();
            let is_useless = able().any(|(_, record)| self.round <= record.given_up_until)
                && !able().any(|(_, record)| record.in_use.last.is_some_and(is_working_fallback));
            return if has_recovered || is_useless { BTreeSet::new() } else { published.clone() };
        }
        let needed = able().filter(|(peer, record)| match published.contains(&peer.name) {
            _ if self.round <= record.given_up_until => false,
            true => record.standby.n_successes < return_at(record.n_fallbacks),
            false => may_add && !peer.is_encrypted && record.has_failed_plain_path(),
        });
        let needed: BTreeSet<String> = needed.map(|(peer, _)| peer.name.clone()).collect();
        if needed.len() > FALLBACKS_MAX { [ALL_PEERS.to_owned()].into() } else { needed }
    }

    /// The peers whose path in use has failed for long, with its last measurement.
    pub fn unreachable(&self) -> Vec<(&str, PathMeasurement)> {
        let failed = self.peers.iter().filter(|(_, record)| record.in_use.n_failures >= UNREACHABLE_AT);
        failed.filter_map(|(name, record)| Some((name.as_str(), record.in_use.last?))).collect()
    }

    pub fn is_failing(&self, peer: &str) -> bool {
        self.peers.get(peer).is_some_and(|record| record.in_use.n_failures > 0)
    }

    pub fn are_all_down(&self) -> bool {
        !self.peers.is_empty() && self.peers.values().all(|record| record.is_down)
    }

    pub fn has_working_path(&self) -> bool {
        self.peers.values().any(|record| record.in_use.n_successes > 0)
    }
}

#[cfg(test)]
mod tests;
