//! What other machines and other programs cannot do to a node's network.

use std::{
    net::{Ipv4Addr, UdpSocket},
    sync::mpsc,
    time::Duration,
};

use copepod_network::{Protocol, UplinkPolicy};

use crate::{
    traffic::{WEB, service, two_nodes},
    world::{NetnsNode, NetnsPod, PATIENCE, TestNetns},
};

fn set_policy(node: &NetnsNode, policy: UplinkPolicy) {
    node.with(async move |network| network.set_uplink_policy(policy).await.and(network.repair().await)).unwrap();
}

fn filtered() -> UplinkPolicy {
    UplinkPolicy { is_filtered: true, ..UplinkPolicy::default() }
}

/// Two nodes with the filter, a pod of the first behind a Service, and a machine that is no node.
fn guarded() -> (NetnsNode, NetnsNode, NetnsPod, TestNetns) {
    let (one, two, outside) = two_nodes();
    let web = one.pod("web");
    web.space.serve("web", 8080);
    for (number, node) in [(1, &one), (2, &two)] {
        set_policy(node, filtered());
        node.services(&[service(&[&web], number, Protocol::Tcp)]);
    }
    (one, two, web, outside)
}

#[test]
#[ignore = "needs root, ip, nft"]
fn another_machine_reaches_only_published_ports_unless_the_filter_is_off() {
    let (one, two, web, outside) = guarded();
    let backyard = TestNetns::new();
    one.space.sh(&format!(
        "ip link add yard type veth peer name eth0 netns {} && ip addr add 172.17.0.1/24 dev yard && ip link set yard up",
        backyard.path().display()
    ));
    backyard.sh("ip addr add 172.17.0.2/24 dev eth0 && ip link set eth0 up && ip route add default via 172.17.0.1");
    backyard.serve("yard", 80);
    outside.serve("outside", 80);
    outside.sh("for to in 10.244.0.0/16 10.96.0.0/16 172.17.0.0/24; do ip route add $to via 192.0.2.1; done");
    assert_eq!(backyard.tcp("192.0.2.3:80"), "outside to 172.17.0.2");
    let direct = format!("{}:8080", web.address);
    let closed = [direct.as_str(), WEB, "172.17.0.2:80"];
    assert_eq!(closed.map(|to| outside.tcp_soon(to)), ["TimedOut"; 3]);
    assert_eq!(outside.tcp("192.0.2.1:30080"), "web to 192.0.2.3");
    assert_eq!(outside.tcp("192.0.2.2:30080"), "web to 192.0.2.2");
    assert_eq!(web.space.tcp("192.0.2.3:80"), "outside to 192.0.2.1");
    let client = two.pod("client");
    assert_eq!(client.space.tcp(WEB), format!("web to {}", client.address));
    set_policy(&one, UplinkPolicy::default());
    assert_eq!(closed.map(|to| outside.tcp(to).ends_with("to 192.0.2.3")), [true; 3]);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_node_with_several_addresses_sends_to_pods_from_the_one_that_others_know() {
    let (_one, two, _web, _outside) = guarded();
    two.space.sh("ip addr add 203.0.113.2/32 dev eth0 && ip route add 10.96.0.0/16 via 192.0.2.254 src 203.0.113.2");
    assert_eq!(two.space.tcp(WEB), "web to 192.0.2.2");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn nobody_passes_for_a_pod_whatever_rp_filter_says() {
    let (one, two, web, outside) = guarded();
    let (near, forger, far) = (one.pod("near"), one.pod("forger"), two.pod("far"));
    let second_link = TestNetns::new();
    one.space.sh(&format!("ip link add eth1 type veth peer name eth0 netns {}", second_link.path().display()));
    one.space.sh("ip addr add 198.51.100.1/24 dev eth1 && ip link set eth1 up");
    second_link
        .sh("ip addr add 198.51.100.2/24 dev eth0 && ip link set eth0 up && ip route add default via 198.51.100.1");
    outside.sh("ip route add 10.244.0.0/16 via 192.0.2.1");
    one.space.sh("for setting in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $setting; done");
    let heard = web.space.run(|| UdpSocket::bind("0.0.0.0:9000").unwrap());
    let send = |from: &TestNetns, source: Ipv4Addr| {
        from.sh(&format!("ip addr replace {source}/32 dev lo"));
        let to = web.address;
        from.run(move || UdpSocket::bind((source, 0)).unwrap().send_to(b"?", (to, 9000)).unwrap());
    };
    send(&forger.space, near.address);
    send(&outside, near.address);
    send(&outside, Ipv4Addr::new(10, 244, 77, 7));
    send(&second_link, far.address);
    send(&second_link, two.address());
    heard.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let forged = heard.recv_from(&mut [0]);
    assert!(forged.is_err(), "{forged:?}");
    send(&far.space, far.address);
    heard.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(heard.recv_from(&mut [0]).unwrap().1.ip(), far.address);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_node_that_encrypts_everything_sends_nothing_for_pods_in_plain_text_whatever_its_routes() {
    let (one, _two, web, outside) = guarded();
    outside.sh("ip addr add 10.244.9.2/32 dev lo && ip route add 10.244.1.0/24 via 192.0.2.1");
    let heard = outside.run(|| UdpSocket::bind("0.0.0.0:9000").unwrap());
    one.space.sh("ip route add 10.244.9.0/24 via 192.0.2.3");
    let send = |word: &'static [u8]| {
        web.space.run(move || UdpSocket::bind("0.0.0.0:0").unwrap().send_to(word, "10.244.9.2:9000").unwrap())
    };
    set_policy(&one, UplinkPolicy { encrypts_all: true, ..filtered() });
    send(b"1");
    set_policy(&one, filtered());
    send(b"2");
    let mut word = [0];
    heard.set_read_timeout(Some(PATIENCE)).unwrap();
    heard.recv(&mut word).unwrap();
    assert_eq!(word, *b"2");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn settings_routes_and_rules_that_another_program_changes_are_restored() {
    let (one, two, web, _outside) = guarded();
    let (client, address) = (two.pod("client"), web.address);
    for damage in [
        "echo 0 > /proc/sys/net/ipv4/ip_forward".to_owned(),
        "echo 0 > /proc/sys/net/ipv4/conf/eth0/forwarding".to_owned(),
        format!("ip route del {address}"),
        "ip route add blackhole default table 52 && ip rule add pref 5270 lookup 52".to_owned(),
        "ip rule add pref 1 to 10.244.0.0/16 lookup 52".to_owned(),
    ] {
        one.space.sh(&damage);
        assert!(!client.space.tcp_soon(WEB).starts_with("web"), "{damage}");
        assert_eq!(one.check_now().status(), "False", "{damage}");
        assert_eq!(client.space.tcp(WEB), format!("web to {}", client.address), "{damage}");
    }
    one.space.sh("ip rule del pref 5270 && ip rule del pref 1 lookup 52");
    one.check_now();
    assert_eq!(one.space.sh("ip rule").lines().count(), 3, "our rules go with those of the other program");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn routing_that_cannot_be_repaired_is_the_condition_of_the_node() {
    let (one, _two, _web, _outside) = guarded();
    for (damage, cure, words) in [
        ("ip route add blackhole 10.244.2.128/25", "ip route del 10.244.2.128/25", "`ip route del 10.244.2.128/25`"),
        ("ip route add default dev eth0 table 52 && ip rule add pref 0 lookup 52", "ip rule del lookup 52", "table 52"),
    ] {
        one.space.sh(damage);
        let condition = one.check_now();
        assert!(condition.reason == "RoutesBroken" && condition.message.contains(words), "{condition:?}");
        one.space.sh(cure);
        assert_eq!(one.check_now().status(), "False");
    }
}

#[test]
#[ignore = "needs root, ip, nft"]
fn the_kernel_reports_damage_and_the_repair_restores_the_routes() {
    let (one, two, web, _outside) = guarded();
    let (sender, changes) = mpsc::channel();
    one.with(async move |network| {
        tokio::spawn(async move { network.watch_routing(move || sender.send(()).unwrap_or_default()).await });
    });
    changes.recv_timeout(PATIENCE).expect("a new subscription asks for a repair");
    let intact = one.space.sh("ip route show root 10.244.0.0/16");

    for damage in [
        "ip route del 10.244.2.0/24".to_owned(),
        format!("ip route del {}", web.address),
        "ip rule add pref 5270 lookup 52".to_owned(),
        "ip link set eth0 down && ip link set eth0 up".to_owned(),
    ] {
        one.space.sh(&damage);
        changes.recv_timeout(PATIENCE).expect(&damage);

        one.with(async |network| network.restore_routing().await).unwrap();
        one.peers(&[&two]);
        assert_eq!(one.space.sh("ip route show root 10.244.0.0/16").replace("linkdown ", ""), intact, "{damage}");
    }
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_neighbour_is_routed_directly_again_when_its_link_comes_back() {
    let (one, two, _web, _outside) = guarded();
    one.space.sh("ip link add eth1 type veth peer name router && ip link set eth1 up && ip link set router up");
    one.space.sh("ip addr add 198.51.100.1/24 dev eth1 && ip route replace default via 198.51.100.254");

    one.space.sh("ip link set eth0 down");
    one.peers(&[&two]);
    assert!(one.space.sh("ip route show 10.244.2.0/24").contains("dev cptunnel"));

    one.space.sh("ip link set eth0 up");
    one.with(async |network| network.restore_routing().await).unwrap();
    assert!(one.space.sh("ip route show 10.244.2.0/24").contains("via 192.0.2.2 dev eth0"));
}
