//! Addresses that services have outside of the cluster, and ports of the node wherever their range is.

use std::net::IpAddr;

use copepod_network::{ExternalIp, Protocol, Service};
use copepod_primitives::cidr;

use crate::{
    traffic::{service, two_nodes},
    world::{NetnsNode, NetnsPod, TestNetns},
};

/// The one anybody may come to, and the one for some.
const OPEN: &str = "203.0.113.7:80";
const GUARDED: &str = "203.0.113.8:80";

fn balanced(pods: &[&NetnsPod], number: u8, external_traffic_local: bool, sources: &str) -> Service {
    let outer = |last, sources: &[&str]| ExternalIp {
        address: IpAddr::from([203, 0, 113, last]),
        sources: sources.iter().map(|range| cidr::parse_range(range).unwrap()).collect(),
    };
    let outer = vec![outer(7, &[]), outer(8, &[sources])];
    Service { external_traffic_local, outer, ..service(pods, number, Protocol::Tcp) }
}

/// Has the machine send what is for such addresses to this node, as whoever announces them does.
fn lead(outside: &TestNetns, to: &str) {
    outside.sh(&format!("ip route replace 203.0.113.0/24 via {to}"));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn services_are_served_at_addresses_outside_of_the_cluster() {
    let (one, two, outside) = two_nodes();
    let (a, c) = (one.pod("a"), two.pod("c"));
    c.space.serve("c", 8080);
    lead(&outside, "192.0.2.1");
    let tell = |pods: &[&NetnsPod], external_traffic_local, sources: &str| {
        for (number, node) in [(1, &one), (2, &two)] {
            node.services(&[balanced(pods, number, external_traffic_local, sources)]);
        }
    };
    tell(&[&c], false, "192.0.2.0/24");
    assert!(outside.tcp(OPEN).starts_with("c to 192.0.2.1"), "the answer has to come back this way");
    assert!(outside.tcp(GUARDED).starts_with("c to "));
    assert!(a.space.tcp(OPEN).starts_with("c to ") && one.space.tcp(OPEN).starts_with("c to "));
    tell(&[&c], false, "198.51.100.0/24");
    assert_eq!(outside.tcp_soon(GUARDED), "TimedOut", "not for this one");
    assert!(outside.tcp(OPEN).starts_with("c to "));

    tell(&[&c], true, "192.0.2.0/24");
    assert_eq!(outside.tcp_soon(OPEN), "TimedOut", "no pod is here");
    assert!(a.space.tcp(OPEN).starts_with("c to "), "pods are not outside");
    lead(&outside, "192.0.2.2");
    assert_eq!(outside.tcp(OPEN), "c to 192.0.2.3", "the address of the client is kept");

    tell(&[], false, "192.0.2.0/24");
    assert_eq!([outside.tcp(OPEN), a.space.tcp(OPEN)], ["ConnectionRefused"; 2]);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_service_of_another_proxy_is_left_alone() {
    let (one, _two, _outside) = two_nodes();
    let (a, b) = (one.pod("a"), one.pod("b"));
    b.space.serve("b", 8080);
    let tell = |has_other_proxy| one.services(&[Service { has_other_proxy, ..service(&[&b], 1, Protocol::Tcp) }]);
    tell(false);
    assert!(a.space.tcp("10.96.0.5:80").starts_with("b to "));
    tell(true);
    assert_eq!([a.space.tcp("10.96.0.5:80"), one.space.tcp("192.0.2.1:30080")], ["ConnectionRefused"; 2]);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn any_port_can_be_one_of_the_node() {
    let (one, two, outside) = two_nodes();
    let c = two.pod("c");
    c.space.serve("c", 8080);
    let tell = |node: &NetnsNode, protocol, port| {
        let mut service = service(&[&c], 1, protocol);
        service.ports[0].node_port = Some(port);
        node.services(&[service]);
    };
    for port in [1, 53, 10053, 40_000, u16::MAX] {
        tell(&one, Protocol::Tcp, port);
        assert!(outside.tcp(&format!("192.0.2.1:{port}")).starts_with("c to "), "{port}");
        tell(&one, Protocol::Udp, port);
        assert!(outside.udp(&format!("192.0.2.1:{port}")).starts_with("c to "), "{port}");
    }
}
