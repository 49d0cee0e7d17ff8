//! Firewalls of other programs that drop all unknown traffic.

use std::{io::Write, time::Duration};

use copepod_network::{NodeNetwork, PodNetworkSettings, Protocol, Service};

use crate::{
    names::by_datagram_within,
    traffic::{WEB, service},
    world::{NetnsLan, NetnsNode, NetnsPod, search},
};

/// A node with a client and a served pod, and whether the client reaches the pod, its service, names and the machine.
struct Scene {
    node: NetnsNode,
    client: NetnsPod,
    web: NetnsPod,
}

impl Scene {
    fn new(wire: &mut NetnsLan) -> Scene {
        let node = wire.node();
        node.peers(&[]);
        let client = node.pod_with("client", PodNetworkSettings { search: search(), ..PodNetworkSettings::default() });
        let web = node.pod("web");
        web.space.serve("web", 8080);
        node.space.serve("machine", 6000);
        node.services(&[service(&[&web], 1, Protocol::Tcp), to_the_machine(&node)]);
        Scene { node, client, web }
    }

    fn reaches(&self) -> [bool; 5] {
        let tcp = |to: &str| self.client.space.tcp_soon(to).contains(" to ");
        [
            tcp(&format!("{}:8080", self.web.address)),
            tcp(WEB),
            by_datagram_within(&self.client, "web.d.svc.cluster.local.", Duration::from_secs(1)).is_some(),
            tcp("10.96.0.1:443"),
            tcp("192.0.2.1:6000"),
        ]
    }
}

/// As the API is served, where a server runs on the same machine.
fn to_the_machine(node: &NetnsNode) -> Service {
    let mut api = service(&[], 1, Protocol::Tcp);
    api.name = "kubernetes".into();
    api.address = Some([10, 96, 0, 1].into());
    (api.ports[0].port, api.ports[0].node_port) = (443, None);
    api.ports[0].endpoints = vec![copepod_network::ServiceEndpoint {
        address: node.address().into(),
        port: 6000,
        is_local: false,
        is_ready: true,
        is_terminating: false,
    }];
    api
}

/// Those of others.
fn rules(node: &NetnsNode) -> String {
    node.space.sh("iptables-nft -S; iptables-legacy -S || true; nft --stateless list table inet fw")
}

#[test]
#[ignore = "needs root, ip, nft, iptables-nft"]
fn pods_pass_firewalls_that_do_not_know_them() {
    let mut wire = NetnsLan::new();
    let scene = Scene::new(&mut wire);
    assert_eq!(scene.reaches(), [true; 5]);
    // As ufw and Docker leave a machine: one in each of the tables that there are, old and new.
    scene.node.space.sh(
        "for table in iptables-nft iptables-legacy; do \
         $table -P FORWARD DROP && $table -N own && $table -A own -p tcp -j REJECT && $table -A INPUT -i cpd+ -j own && \
         $table -A INPUT -i cpd+ -j DROP || [ $table = iptables-legacy ]; done; \
         nft 'table inet fw { chain f { type filter hook forward priority 10; policy drop; }; }'",
    );
    let before = rules(&scene.node);
    assert_eq!(scene.reaches(), [false; 5]);
    assert!(scene.node.check_now().is_available);
    assert_eq!(scene.reaches(), [true, true, true, true, false], "what is the machine's own stays closed");
    let open = rules(&scene.node);
    scene.node.check_now();
    assert_eq!(rules(&scene.node), open, "once is enough");
    // A firewall that begins anew.
    scene.node.space.sh("iptables-nft -F FORWARD; nft flush chain inet fw f");
    assert!(!scene.reaches()[0]);
    scene.node.check_now();
    assert!(scene.reaches()[0]);
    scene.node.with(async |_| NodeNetwork::tear_down().await).unwrap();
    assert_eq!(rules(&scene.node), before);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_firewall_that_takes_no_rules_is_named_until_it_lets_pods_pass() {
    let mut wire = NetnsLan::new();
    let scene = Scene::new(&mut wire);
    let table = "add table inet fw { flags owner; }; add chain inet fw through { type filter hook forward priority 10; policy drop; }";
    let mut owner = scene.node.space.told("nft", &["-i"], table);
    while !scene.node.space.sh("nft list ruleset").contains("chain through") {
        std::thread::yield_now();
    }
    let n_links = || scene.node.space.sh("ip -o link | wc -l");
    let before = n_links();
    let stands = scene.node.check_now();
    assert!(!stands.is_available && stands.message.contains("inet fw through"), "{stands:?}");
    assert!(stands.message.contains("each other") && !stands.message.contains("DNS"), "{stands:?}");
    writeln!(owner.stdin.as_mut().unwrap(), "add rule inet fw through ip saddr 10.244.0.0/16 accept").unwrap();
    while !scene.reaches()[0] {
        std::thread::yield_now();
    }
    assert!(scene.node.check_now().is_available);
    assert_eq!(n_links(), before, "nothing is left of the trials");
    drop(owner.stdin.take());
    owner.wait().unwrap();
}

#[test]
#[ignore = "needs root, ip, nft"]
fn firewalld_gets_the_command_that_lets_pods_pass() {
    let mut wire = NetnsLan::new();
    let scene = Scene::new(&mut wire);
    let table = "add table inet firewalld { flags owner; }; \
        add chain inet firewalld filter_FORWARD { type filter hook forward priority 10; policy drop; }";
    let mut owner = scene.node.space.told("nft", &["-i"], table);
    while !scene.node.space.sh("nft list ruleset").contains("chain filter_FORWARD") {
        std::thread::yield_now();
    }

    let condition = scene.node.check_now();

    let command = "`firewall-cmd --permanent --zone=trusted --add-source=10.244.0.0/16";
    assert!(!condition.is_available && condition.message.contains(command), "{condition:?}");
    drop(owner.stdin.take());
    owner.wait().unwrap();
}

#[test]
#[ignore = "needs root, ip, nft"]
fn the_kernel_remembers_connections_as_with_kube_proxy() {
    let mut wire = NetnsLan::new();
    let scene = Scene::new(&mut wire);
    let close_wait = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    scene.node.check_now();
    assert_eq!(scene.node.space.sh(&format!("cat {close_wait}")).trim(), "3600");
    scene.node.space.sh(&format!("echo 90 > {close_wait}"));
    scene.node.check_now();
    assert_eq!(scene.node.space.sh(&format!("cat {close_wait}")).trim(), "90", "somebody has decided otherwise");
}
