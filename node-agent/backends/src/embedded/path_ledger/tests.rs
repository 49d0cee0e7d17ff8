//! A node and its peers, round by round.

use std::net::Ipv4Addr;

use copepod_api::cidr::Ipv4Net;

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Peer {
    Well,
    PlainFails,
    AllFails,
    /// The plain path loses large packets, and WireGuard all.
    FallbackIsWorse,
    Down,
}

struct Scene {
    ledger: PathLedger,
    peers: Vec<SurveyedPeer>,
    published: BTreeSet<String>,
    most_probes: usize,
}

impl Scene {
    fn new(n_peers: u32) -> Scene {
        let peer = |number: u32| {
            let range = Ipv4Net::new_assert(Ipv4Addr::from_bits(0x0a00_0000 + (number << 8)), 24);
            let target = PathProbeTarget { range, mtu: None, has_ipv6: false };
            SurveyedPeer { name: format!("n{number}"), target, is_encrypted: false, can_fall_back: true }
        };
        let peers = (0..n_peers).map(peer).collect();
        Scene { ledger: PathLedger::default(), peers, published: BTreeSet::new(), most_probes: 0 }
    }

    fn play(&mut self, n_rounds: u32, state: impl Fn(&str) -> Peer) {
        for _ in 0..n_rounds {
            let probes = self.ledger.begin_round(&self.peers, &self.published, true);
            self.most_probes = self.most_probes.max(probes.len());
            for (peer, role) in probes {
                let is_plain = role == PathRole::Standby || !peer.is_encrypted;
                let kind = if is_plain { PodPathKind::Routed } else { PodPathKind::Wireguard };
                let ipv4 = match state(&peer.name) {
                    Peer::Down => {
                        self.ledger.record_down(&peer.name);
                        continue;
                    }
                    Peer::FallbackIsWorse if is_plain => PathProbeResult::LosesLargePackets,
                    Peer::AllFails | Peer::FallbackIsWorse => PathProbeResult::Silent,
                    Peer::PlainFails if is_plain => PathProbeResult::LosesLargePackets,
                    Peer::PlainFails | Peer::Well => PathProbeResult::Answered,
                };
                self.ledger.record(&peer.name, role, PathMeasurement { kind, ipv4, ipv6: None });
            }
            self.published = self.ledger.fallbacks(&self.peers, &self.published, true);
            for peer in &mut self.peers {
                peer.is_encrypted = self.published.contains(&peer.name) || self.published.contains(ALL_PEERS);
            }
        }
    }

    /// The fallbacks, and the unreachable peers.
    fn verdict(&self) -> [String; 2] {
        let unreachable = self.ledger.unreachable().into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        [self.published.iter().map(String::as_str).collect::<Vec<_>>().join(" "), unreachable.join(" ")]
    }
}

fn only_first(state: Peer) -> impl Fn(&str) -> Peer {
    move |name| if name == "n0" { state } else { Peer::Well }
}

#[test]
fn a_plain_path_that_fails_falls_back_and_returns_later_each_time() {
    let mut scene = Scene::new(3);
    for n_rounds in [5, 10, 20] {
        scene.play(30, only_first(Peer::PlainFails));
        assert_eq!(scene.verdict(), ["n0", ""]);
        scene.play(n_rounds - 1, |_| Peer::Well);
        assert_eq!(scene.verdict(), ["n0", ""]);
        scene.play(1, |_| Peer::Well);
        assert_eq!(scene.verdict(), ["", ""]);
    }
}

#[test]
fn a_peer_that_no_path_reaches_is_unreachable_until_one_does() {
    for (can_fall_back, fallbacks) in [(true, "n0"), (false, "")] {
        let mut scene = Scene::new(3);
        scene.peers[0].can_fall_back = can_fall_back;
        scene.play(FALL_BACK_AT + UNREACHABLE_AT, only_first(Peer::AllFails));
        assert_eq!(scene.verdict(), [fallbacks, "n0"]);
        scene.play(1, |_| Peer::Well);
        assert_eq!(scene.verdict()[1], "");
    }
}

#[test]
fn a_fallback_that_carries_less_than_the_plain_path_is_given_up() {
    let mut scene = Scene::new(3);
    scene.play(2 * FALL_BACK_AT + 1 + UNREACHABLE_AT, only_first(Peer::FallbackIsWorse));
    assert_eq!(scene.verdict(), ["", "n0"]);
    scene.play(GIVEN_UP_FOR as u32, only_first(Peer::PlainFails));
    assert_eq!(scene.verdict(), ["n0", ""]);
}

#[test]
fn neither_a_dead_peer_nor_a_slow_one_is_blamed_on_the_path() {
    let mut scene = Scene::new(3);
    for state in [Peer::Well, Peer::Down] {
        for _ in 0..10 {
            scene.play(FALL_BACK_AT - 1, only_first(Peer::AllFails));
            scene.play(1, only_first(state));
            assert_eq!(scene.verdict(), ["", ""]);
        }
    }
    scene.play(50, only_first(Peer::Down));
    assert_eq!(scene.verdict(), ["", ""]);
    assert!(scene.ledger.is_down("n0"));
}

#[test]
fn a_node_that_reaches_nobody_of_thousands_says_so_in_one_word_and_few_probes() {
    let mut scene = Scene::new(3000);
    scene.play(12, |_| Peer::PlainFails);
    assert_eq!(scene.verdict(), [ALL_PEERS, ""]);
    scene.play(25, |_| Peer::Well);
    assert_eq!(scene.verdict(), ["", ""]);
    assert!(scene.most_probes <= FAILING_MAX + PLAIN_MAX + STANDBY_MAX + 1, "{}", scene.most_probes);
}

#[test]
fn every_peer_gets_its_turn_and_a_deleted_one_is_forgotten() {
    let mut scene = Scene::new(200);
    scene
        .play(200 / PLAIN_MAX as u32 + FALL_BACK_AT, |name| if name == "n199" { Peer::PlainFails } else { Peer::Well });
    assert_eq!(scene.verdict(), ["n199", ""]);
    scene.peers.pop();
    scene.play(1, |_| Peer::Well);
    assert_eq!(scene.verdict(), ["", ""]);
}

#[test]
fn without_a_server_one_round_shows_which_peers_are_silent() {
    for is_encrypted in [false, true] {
        let mut scene = Scene::new(4);
        scene.play(20, |_| Peer::Well);
        scene.peers.iter_mut().for_each(|peer| peer.is_encrypted = is_encrypted);
        let kind = if is_encrypted { PodPathKind::Wireguard } else { PodPathKind::Routed };

        for dead in ["", "n3", "n0", ""] {
            for (peer, role) in scene.ledger.begin_round(&scene.peers, &scene.published, false) {
                let ipv4 = if peer.name == dead { PathProbeResult::Silent } else { PathProbeResult::Answered };
                let measured = PathMeasurement { kind, ipv4, ipv6: None };
                scene.ledger.record_answer(&peer.name, role, measured);
                if measured.works() {
                    scene.ledger.record(&peer.name, role, measured);
                }
            }

            let names = scene.peers.iter().map(|peer| peer.name.as_str());
            assert_eq!(names.filter(|name| scene.ledger.is_silent(name)).collect::<String>(), dead);
        }
    }
}
