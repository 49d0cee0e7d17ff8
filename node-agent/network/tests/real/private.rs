//! Who reaches private ports and link-local addresses.

use std::collections::BTreeSet;

use copepod_network::{ExternalIp, HostPortForward, PodNetworkSettings, Protocol, Service};

use crate::{
    traffic::{service, two_nodes},
    world::{NetnsNode, TestNetns, again},
};

const REFUSED: &str = "ConnectionRefused";

/// Has the node look at its links, and admit the second node.
fn follow_links(node: &NetnsNode) {
    let nodes = BTreeSet::from([[192, 0, 2, 2].into()]);
    node.with(async move |network| network.set_private_sources(&nodes).await.and(network.repair().await)).unwrap();
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_private_port_admits_nodes_pods_and_private_sources_on_private_links() {
    let (one, two, outside) = two_nodes();
    let forward = HostPortForward {
        protocol: Protocol::Tcp,
        host_ip: None,
        host_port: 8000,
        container_port: 8080,
        is_private: false,
    };
    let db = one.pod_with("db", PodNetworkSettings { host_ports: vec![forward], ..PodNetworkSettings::default() });
    let client = two.pod("client");
    db.space.serve("db", 8080);
    let outer = vec![ExternalIp { address: one.address().into(), sources: Vec::new() }];
    let mut fixed = Service { outer, ..service(&[&db], 1, Protocol::Tcp) };
    let mut datagrams = Service { name: "udp".into(), ..service(&[&db], 1, Protocol::Udp) };
    one.services(&[fixed.clone(), datagrams.clone()]);
    two.services(&[]);
    let ports = ["192.0.2.1:80", "192.0.2.1:30080", "192.0.2.1:8000"];
    let mut open = ports.map(|port| outside.connect(port).unwrap());
    assert_eq!(open.each_mut().map(again), ["db to 192.0.2.3"; 3]);

    fixed.private_ports.insert((Protocol::Tcp, 80));
    datagrams.private_ports.insert((Protocol::Udp, 80));
    let services = [fixed, datagrams];
    one.services(&services);
    one.with(async |network| network.set_private_host_ports("db", |_| true).await).unwrap();
    follow_links(&one);
    let reaches = |from: &TestNetns| ports.map(|port| from.tcp(port).starts_with("db to"));
    assert_eq!(open.each_mut().map(again), ["ConnectionReset"; 3]);
    assert_eq!(ports.map(|port| outside.tcp(port)), [REFUSED; 3]);
    assert_eq!(outside.udp("192.0.2.1:30080"), REFUSED);
    assert_eq!([&one.space, &two.space, &db.space, &client.space].map(reaches), [[true; 3]; 4]);

    // The provider's private network shares the link with the public address.
    one.space.sh("ip addr add 192.168.9.1/24 dev eth0");
    outside.sh("ip addr add 192.168.9.3/24 dev eth0");
    let laptop = TestNetns::new();
    one.space.sh(&format!(
        "ip link add vpn type veth peer name eth0 netns {} && ip addr add 100.64.0.1/24 dev vpn && ip link set vpn up",
        laptop.path().display()
    ));
    laptop.sh("ip addr add 100.64.0.2/24 dev eth0 && ip link set eth0 up && ip route add default via 100.64.0.1");
    follow_links(&one);
    assert_eq!(outside.tcp("192.168.9.1:30080"), REFUSED);
    assert_eq!(reaches(&laptop), [true; 3]);

    let one = one.restart();
    one.services(&services);
    assert_eq!(ports.map(|port| outside.tcp(port)), [REFUSED; 3]);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn pods_reach_link_local_addresses_only_for_dns_unless_the_node_allows_it() {
    let (one, _two, outside) = two_nodes();
    outside.sh("ip addr add 169.254.77.7/32 dev eth0");
    outside.serve("mock", 80);
    outside.serve("dns", 53);
    one.space.sh("ip route add 169.254.77.7 via 192.0.2.3");
    let pod = one.pod("pod");
    one.services(&[]);

    assert_eq!(pod.space.tcp("169.254.77.7:80"), REFUSED);
    assert_eq!(pod.space.tcp("169.254.77.7:53"), "dns to 192.0.2.1");
    assert_eq!(one.space.tcp("169.254.77.7:80"), "mock to 192.0.2.1");

    one.with(async |network| {
        network.allow_link_local(true).await;
        network.repair().await
    })
    .unwrap();
    assert_eq!(pod.space.tcp("169.254.77.7:80"), "mock to 192.0.2.1");
}
