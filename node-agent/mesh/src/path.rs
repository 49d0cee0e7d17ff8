//! Chooses between the direct path to a peer and the relay.
//!
//! WireGuard sends to wherever a peer's last authentic packet came from, and ignores duplicates. A peer's endpoint begins
//! as a loopback address of this process, which passes each datagram to the relay, and now and then sends a copy straight
//! to the peer. If a copy arrives, the peer answers directly, and both have left the relay.
//!
//! Those answers would be lost if a firewall passed only one direction. So each round of copies begins with an echo
//! request (`echo`), and copies go only to an address that has replied. Requests from both sides also open NATs.
//! The datagram that began the round is copied when the reply arrives, because the relay may have lost it.
//!
//! A peer that stops answering, or is idle for so long that a NAT may forget it, goes back to the loopback address.
//! Idle peers exchange nothing.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_network::wireguard::WireguardPeerStats;

pub const TICK: Duration = Duration::from_secs(1);

/// NATs keep a UDP mapping for 30 s or more.
const IDLE_TICKS: u32 = 20;

/// Ticks in which something was sent and nothing received. One is normal, after the last packet of an exchange. From
/// the second on, probes ask for an answer.
const PROBE_AT: u32 = 2;
const RELAY_AT: u32 = 4;
const RESET_AT: u32 = 7;
/// The steps are repeated after so many. WireGuard's own 18 retries stay below that, so a dead peer is left alone.
const AGAIN_AT: u32 = 40;

/// The ticks without a relayed datagram after which a peer that is heard must be sending directly.
const UNRELAYED_TICKS: u32 = 10;

/// Copies are sent for longer than a round trip: each datagram that arrives only through the relay leads back there.
const COPY_FOR: Duration = Duration::from_millis(500);
const COPY_PAUSE_MIN: Duration = Duration::from_secs(1);
const COPY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A path's MTU is checked again after so many ticks in which a large packet may have been sent: small ones can keep a
/// peer answering while all large ones are lost. A check causes fewer such ticks, so checks end when the traffic does.
const BUSY_TICKS: u32 = 5;
const BUSY_BYTES: u64 = 1200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathStep {
    Wait,
    Probe,
    /// Set the endpoint to the loopback address.
    Rest,
    /// The same, and probe.
    Relay,
    /// Add the peer anew, and probe. That starts a handshake, and forgets the time of the peer's last one, which keeps a
    /// peer out whose clock went back.
    Reset,
}

#[derive(Default)]
pub struct PeerPath {
    pub stats: WireguardPeerStats,
    /// Where the peer was last reached directly.
    pub last_direct: Option<SocketAddr>,
    /// Since the last tick a probe was sent, or the relay brought a datagram.
    expects_answer: bool,
    /// Ticks since the relay brought a datagram.
    unrelayed: u32,
    unanswered: u32,
    /// Ticks since the peer was heard; `None` if it never was.
    silent: Option<u32>,
    /// Ticks since an answer was expected.
    unused: u32,
    /// Busy ticks since the MTU was checked.
    busy: u32,
    /// When the last round of copies began, and the pause until the next one.
    copying: Option<(Instant, Duration)>,
    /// The address that has replied to the echo request of this round or the previous one.
    confirmed: Option<SocketAddr>,
    /// This round's echo request has got a reply.
    has_echo: bool,
    /// The datagram that began this round.
    first_datagram: Option<Bytes>,
}

impl PeerPath {
    /// For a peer that WireGuard has already.
    pub fn resuming(stats: WireguardPeerStats) -> PeerPath {
        PeerPath { stats, ..PeerPath::default() }
    }

    pub fn direct(&self) -> Option<SocketAddr> {
        self.stats.endpoint.filter(|endpoint| !endpoint.ip().is_loopback())
    }

    pub fn is_active(&self) -> bool {
        self.was_heard_within(IDLE_TICKS)
    }

    pub fn was_heard_within(&self, ticks: u32) -> bool {
        self.silent.is_some_and(|silent| silent < ticks)
    }

    /// A direct copy proves only one direction. But the peer leaves the relay only when it has got a direct packet too.
    pub fn is_two_way(&self) -> bool {
        self.direct().is_some() && self.unrelayed >= UNRELAYED_TICKS && self.was_heard_within(UNRELAYED_TICKS / 2)
    }

    pub fn record_relayed(&mut self) {
        (self.expects_answer, self.unrelayed) = (true, 0);
    }

    pub fn is_broken(&self) -> bool {
        self.unanswered > RESET_AT && self.unused < IDLE_TICKS
    }

    pub fn tick(&mut self, stats: WireguardPeerStats) -> PathStep {
        let before = std::mem::replace(&mut self.stats, stats);
        let has_tried = std::mem::take(&mut self.expects_answer) || stats.sent > before.sent;
        self.unrelayed = self.unrelayed.saturating_add(1);
        self.last_direct = self.direct().or(self.last_direct);
        self.busy = self.busy.saturating_add((stats.sent.saturating_sub(before.sent) > BUSY_BYTES).into());
        if stats.received > before.received {
            // If only a probe got an answer, larger packets may be lost.
            if self.unanswered >= PROBE_AT {
                self.busy = BUSY_TICKS;
            }
            (self.unanswered, self.silent, self.unused) = (0, Some(0), 0);
            self.copying = self.copying.filter(|_| self.direct().is_none());
            return PathStep::Wait;
        }
        self.silent = self.silent.map(|silent| silent.saturating_add(1));
        self.unused = if has_tried { 0 } else { self.unused.saturating_add(1) };
        if !has_tried {
            if self.unused == IDLE_TICKS || self.silent == Some(IDLE_TICKS) && self.unanswered < PROBE_AT {
                (self.unanswered, self.copying) = (0, None);
                return PathStep::Rest;
            }
            return PathStep::Wait;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        // WireGuard repeats a handshake only after 5 s, and the first one often comes before the peer knows this node.
        let step = match (self.unanswered % AGAIN_AT, stats.handshake) {
            (RESET_AT, _) | (PROBE_AT, None) => PathStep::Reset,
            (RELAY_AT, _) => PathStep::Relay,
            (1, None) | (PROBE_AT..RESET_AT, _) => PathStep::Probe,
            _ => PathStep::Wait,
        };
        self.expects_answer = step != PathStep::Wait;
        if matches!(step, PathStep::Relay | PathStep::Reset) {
            (self.confirmed, self.has_echo) = (None, false);
            self.first_datagram = None;
        }
        if step == PathStep::Reset {
            self.stats = WireguardPeerStats::default();
        }
        step
    }

    /// Whether the MTU should be checked, as the path may have changed.
    pub fn take_mtu_doubt(&mut self) -> bool {
        let is_due = self.busy >= BUSY_TICKS;
        if is_due {
            self.busy = 0;
        }
        is_due
    }

    /// Begins a round of copies if one is due, and returns whether it has. None is due while the peer is unheard.
    pub fn begin_round(&mut self, datagram: &Bytes, now: Instant) -> bool {
        let pause = match self.copying {
            Some((began, pause)) if now < began + pause => return false,
            _ if self.unanswered >= PROBE_AT => return false,
            Some((_, pause)) => (pause * 2).min(COPY_PAUSE_MAX),
            None => COPY_PAUSE_MIN,
        };
        self.copying = Some((now, pause));
        self.first_datagram = Some(datagram.clone());
        if !std::mem::take(&mut self.has_echo) {
            self.confirmed = None;
        }
        true
    }

    /// Records a reply to an echo request; the first of a round counts. Returns whether copies to its address begin now.
    pub fn record_echo(&mut self, from: SocketAddr, now: Instant) -> bool {
        if std::mem::replace(&mut self.has_echo, true) || self.confirmed == Some(from) {
            return false;
        }
        self.confirmed = Some(from);
        self.copying = self.copying.map(|(_, pause)| (now, pause));
        true
    }

    /// Returns the datagram that began this round, once an echo has returned.
    pub fn take_first_datagram(&mut self) -> Option<Bytes> {
        if self.has_echo { self.first_datagram.take() } else { None }
    }

    /// Where a datagram for the relay is also sent directly.
    pub fn copy_to(&self, now: Instant) -> Option<SocketAddr> {
        let (began, _) = self.copying?;
        self.confirmed.filter(|_| now < began + COPY_FOR)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    /// A tick for each letter: `b`oth ways, the same with a `L`arge packet, `s`ent only, `.` nothing. Returns the steps,
    /// with `~` for `Rest`.
    fn steps(has_session: bool, traffic: &str) -> (String, PeerPath) {
        let mut path = PeerPath::default();
        let handshake = has_session.then_some(SystemTime::UNIX_EPOCH);
        let steps = traffic.chars().map(|tick| {
            let mut stats = WireguardPeerStats { handshake, ..path.stats };
            stats.sent += if tick == 'L' { 1452 } else { u64::from(tick != '.') };
            stats.received += u64::from("bL".contains(tick));
            match path.tick(stats) {
                PathStep::Wait => '.',
                PathStep::Probe => 'p',
                PathStep::Rest => '~',
                PathStep::Relay => 'r',
                PathStep::Reset => 'x',
            }
        });
        let steps = steps.collect();
        (steps, path)
    }

    #[test]
    fn a_peer_that_stops_answering_is_probed_relayed_and_reset() {
        let (taken, path) = steps(true, "bss.......");
        assert_eq!((taken.as_str(), path.is_broken()), ("..pprppx..", true));
        assert_eq!(steps(true, "bssbssb").0, "..p..p.");
        assert_eq!(steps(false, "s.b").0, "px.");
    }

    #[test]
    fn the_mtu_is_checked_again_when_only_a_probe_is_answered() {
        let (mut healthy, mut stalled) = (steps(true, "bsb").1, steps(true, "bssb").1);
        assert_eq!(
            [healthy.take_mtu_doubt(), stalled.take_mtu_doubt(), stalled.take_mtu_doubt()],
            [false, true, false]
        );
    }

    #[test]
    fn the_mtu_is_checked_again_after_large_packets_although_small_ones_are_answered() {
        let is_checked = |traffic| steps(true, traffic).1.take_mtu_doubt();
        assert_eq!(["bbbbbbbbbbbb", "LLbb", "LLbLbbbLbbbbbbbL"].map(is_checked), [false, false, true]);
    }

    #[test]
    fn a_direct_path_works_both_ways_only_when_the_peer_has_left_the_relay() {
        // Something arrives directly in each tick. In those with an `r`, the relay brings it too.
        for (ticks, expected) in [("r..r..r..r..r.", false), ("r....", false), ("r..r..........", true)] {
            let mut path = PeerPath::default();
            for (received, tick) in (1..).zip(ticks.chars()) {
                if tick == 'r' {
                    path.record_relayed();
                }
                path.tick(WireguardPeerStats { endpoint: Some(([192, 0, 2, 1], 8473).into()), received, ..path.stats });
            }
            assert_eq!(path.is_two_way(), expected, "{ticks}");
        }
    }

    #[test]
    fn an_idle_peer_is_sent_nothing() {
        for traffic in ["", "b", "bs"] {
            let (taken, path) = steps(true, &format!("{traffic}{}", ".".repeat(100)));
            assert!(taken.chars().all(|step| ".~".contains(step)) && taken.contains('~'), "{traffic}: {taken}");
            assert!(!path.is_active() && !path.is_broken());
        }
    }

    #[test]
    fn copies_become_rare_and_pause_while_the_peer_is_unheard() {
        let (mut path, start) = (PeerPath::default(), Instant::now());
        let copied: Vec<u64> =
            (0..200).filter(|second| path.begin_round(&Bytes::new(), start + Duration::from_secs(*second))).collect();
        assert_eq!(copied, [0, 1, 3, 7, 15, 31, 63, 123, 183]);
        assert!(!steps(true, "bss").1.begin_round(&Bytes::new(), start));
    }

    #[test]
    fn copies_are_sent_only_while_echoes_return() {
        let peer = SocketAddr::from(([192, 0, 2, 1], 8473));
        // A round for each letter. In those with an `e`, the echo returns. In those with a `c`, a datagram is copied.
        for (echoes, expected) in [("....", "...."), ("..ee", "..cc"), ("e...", "cc.."), ("e..e", "cc.c")] {
            let (mut path, mut now) = (PeerPath::default(), Instant::now());
            let mut copied = String::new();
            for echo in echoes.chars() {
                now += COPY_PAUSE_MAX;
                assert!(path.begin_round(&Bytes::new(), now));
                if echo == 'e' {
                    path.record_echo(peer, now);
                }
                copied.push(if path.copy_to(now) == Some(peer) { 'c' } else { '.' });
                assert_eq!(path.copy_to(now + COPY_FOR), None);
            }
            assert_eq!(copied, expected, "{echoes}");
        }
    }

    #[test]
    fn the_first_handshake_is_copied_once_and_only_after_an_echo() {
        let (mut path, now) = (PeerPath::default(), Instant::now());
        let handshake = Bytes::from_static(b"handshake");
        assert!(path.begin_round(&handshake, now));
        assert!(!path.begin_round(&Bytes::from_static(b"later"), now));

        // No echo returns through a firewall that passes only one direction.
        assert_eq!(path.take_first_datagram(), None);
        assert_eq!(path.copy_to(now), None);

        assert!(path.record_echo(SocketAddr::from(([192, 0, 2, 1], 8473)), now));
        assert_eq!(path.take_first_datagram(), Some(handshake));
        assert_eq!(path.take_first_datagram(), None);
    }

    #[test]
    fn a_direct_path_that_has_failed_needs_a_new_echo() {
        let (mut path, now) = (steps(true, "b").1, Instant::now());
        assert!(path.record_echo(SocketAddr::from(([192, 0, 2, 1], 8473)), now));
        for _ in 0..RELAY_AT {
            path.tick(WireguardPeerStats { sent: path.stats.sent + 1, ..path.stats });
        }
        path.tick(WireguardPeerStats { received: path.stats.received + 1, ..path.stats });

        assert!(path.begin_round(&Bytes::new(), now));
        assert_eq!(path.copy_to(now), None);
    }
}
