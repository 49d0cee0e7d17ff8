//! Nodes between which packets of pods need a tunnel.

use std::net::Ipv4Addr;

use copepod_network::{Protocol, TunnelMode};

use crate::{
    traffic::{WEB, service},
    world::{NetnsLan, NetnsNode, NetnsPod, answers, node_far_away},
};

fn at(pod: &NetnsPod) -> String {
    format!("{}:8080", pod.address)
}

fn has_tunnel(node: &NetnsNode) -> bool {
    node.space.sh("ip -o link").contains("cptunnel")
}

#[test]
#[ignore = "needs root, ip, nft"]
fn nodes_find_out_that_the_network_between_them_drops_what_pods_send() {
    let mut wire = NetnsLan::new();
    let (one, two) = (wire.node(), wire.node());
    one.peers(&[&two]);
    two.peers(&[&one]);
    let (a, c) = (one.pod("a"), two.pod("c"));
    c.space.serve("c", 8080);
    one.check_now();
    assert!(a.space.tcp(&at(&c)).starts_with("c to ") && !has_tunnel(&one), "nothing is in the way");

    wire.drop_what_pods_send(true);
    assert_eq!(a.space.tcp_soon(&at(&c)), "TimedOut");
    // Both have to look: the first finds nobody at the other end yet.
    for node in [&one, &two, &one] {
        node.check_now();
    }
    assert_eq!(a.space.tcp(&at(&c)), format!("c to {}", a.address));
    assert!(one.check_now().message.contains("through a tunnel"));
    // An agent that starts again does not try pods' patience.
    let one = one.restart();
    one.peers(&[&two]);
    assert_eq!(a.space.tcp(&at(&c)), format!("c to {}", a.address));

    wire.drop_what_pods_send(false);
    for node in [&one, &two] {
        node.check_now();
    }
    assert_eq!(a.space.tcp(&at(&c)), format!("c to {}", a.address));
    assert!([&one, &two].iter().all(|node| !node.space.sh("ip route show proto 122").contains("/24 via 10.244")));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_tunnel_may_be_asked_for_or_ruled_out() {
    let mut wire = NetnsLan::new();
    let (one, two) = (wire.node().restart_with(TunnelMode::Always), wire.node().restart_with(TunnelMode::Always));
    let meet = |one: &NetnsNode, two: &NetnsNode| {
        one.peers(&[two]);
        two.peers(&[one]);
    };
    meet(&one, &two);
    let (a, c) = (one.pod("a"), two.pod("c"));
    c.space.serve("c", 8080);
    wire.drop_what_pods_send(true);
    assert_eq!(a.space.tcp(&at(&c)), format!("c to {}", a.address));
    assert!(a.space.sh("ip link show eth0").contains("mtu 1450"));
    let (one, two) = (one.restart_with(TunnelMode::BetweenLinks), two.restart_with(TunnelMode::BetweenLinks));
    meet(&one, &two);
    one.check_now();
    assert_eq!(a.space.tcp_soon(&at(&c)), "TimedOut", "as it was wished");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn what_goes_through_a_tunnel_comes_back_through_it_and_fits() {
    let mut wire = NetnsLan::new();
    let (one, outside) = (wire.node(), wire.machine());
    let far = node_far_away(&mut wire, 9);
    // A pod that is older than the tunnel, and promises to take more than fits into it.
    far.peers(&[]);
    let b = far.pod("b");
    b.space.serve("b", 8080);
    one.peers(&[&far]);
    far.peers(&[&one]);
    one.services(&[service(&[&b], 1, Protocol::Tcp)]);
    far.services(&[]);
    let end = Ipv4Addr::new(10, 244, 1, 0);
    assert_eq!(one.space.tcp(WEB), format!("b to {end}"), "the machine's own");
    assert_eq!(one.space.tcp("127.0.0.1:30080"), format!("b to {end}"));
    // Nobody tells the client that its packets are too long.
    outside.sh("nft 'table ip fw { chain i { type filter hook input priority 0; ip protocol icmp drop; }; }'");
    let mut long = outside.connect("192.0.2.1:30080").unwrap();
    assert_eq!(answers(&mut long, 50_000), 50_000 * format!("b to {end}\n").len());
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_node_with_another_address_has_another_end_of_the_tunnel() {
    let mut wire = NetnsLan::new();
    let one = wire.node();
    let far = node_far_away(&mut wire, 9);
    let meet = |one: &NetnsNode| {
        one.peers(&[&far]);
        far.peers(&[one]);
    };
    meet(&one);
    let (a, b) = (one.pod("a"), far.pod("b"));
    b.space.serve("b", 8080);
    assert!(a.space.tcp(&at(&b)).starts_with("b to "));
    let one = one.restart_at(Ipv4Addr::new(192, 0, 2, 77));
    meet(&one);
    assert!(a.space.tcp(&at(&b)).starts_with("b to "));
}
