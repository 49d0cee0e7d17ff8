//! What a Service or a pod cannot do to the node and to others.

use std::{
    net::{Ipv4Addr, UdpSocket},
    time::Duration,
};

use copepod_network::{DataPathPart, ExternalIp, Protocol, Service, TunnelMode, Withheld};

use crate::{
    traffic::{WEB, service, two_nodes},
    world::{NetnsLan, TestNetns},
};

#[test]
#[ignore = "needs root, ip, nft"]
fn a_service_that_the_kernel_rejects_is_left_out_alone() {
    let (one, _two, _outside) = two_nodes();
    let (web, client) = (one.pod("web"), one.pod("client"));
    web.space.serve("web", 8080);
    let good = service(&[&web], 1, Protocol::Tcp);
    let mut bad = Service { name: "bad".into(), address: Some([10, 96, 9, 9].into()), ..good.clone() };
    (bad.affinity, bad.ports[0].node_port) = (Some(Duration::MAX), None);
    let rejected =
        || one.with(async |network| network.rejected().await.into_iter().map(|(part, _)| part).collect::<Vec<_>>());
    one.services(&[bad.clone(), good.clone()]);
    assert_eq!(rejected(), [DataPathPart::Service("bad".into())]);
    assert!(client.space.tcp(WEB).contains("web to"));
    let at_bad = format!("10.96.9.9:{}", good.ports[0].port);
    assert_eq!(client.space.tcp(&at_bad), "ConnectionRefused");
    one.services(&[Service { affinity: None, ..bad }, good]);
    assert!(rejected().is_empty() && client.space.tcp(&at_bad).contains("web to"));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_withheld_port_stays_with_the_machine_at_each_of_its_addresses() {
    let (one, _two, outside) = two_nodes();
    let web = one.pod("web");
    web.space.serve("web", 8080);
    one.space.serve("machine", 22);
    one.space.sh("ip addr add 192.0.2.50/24 dev eth0");
    outside.sh("ip route add 198.51.100.7 via 192.0.2.1");
    let addresses = [one.address().into(), [192, 0, 2, 50].into(), [198, 51, 100, 7].into()];
    let mut ssh = service(&[&web], 1, Protocol::Tcp);
    ssh.ports[0].port = 22;
    ssh.outer = addresses.map(|address| ExternalIp { address, sources: Vec::new() }).to_vec();
    let rules = [Withheld::Always, Withheld::IfLocal, Withheld::IfLocal];
    ssh.withheld = addresses.map(|address| (address, Protocol::Tcp, 22)).into_iter().zip(rules).collect();
    one.services(&[ssh]);
    let reached = addresses.map(|address| outside.tcp(&format!("{address}:22")).split(' ').next().unwrap().to_owned());
    assert_eq!(reached, ["machine", "machine", "web"]);
}

/// A datagram for port 9000 of a pod, as the tunnel of another node would wrap it.
fn wrapped(node: Ipv4Addr, to: Ipv4Addr, word: u8) -> Vec<u8> {
    let mut ip = [&[0x45, 0, 0, 29, 0, 0, 0, 0, 64, 17, 0, 0, 10, 244, 2, 99][..], &to.octets()].concat();
    let sum: u32 = ip.chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
    ip[10..12].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    let vxlan = [8, 0, 0, 0, 0, 0x07, 0xac, 0];
    let ethernet = [&[2, 0xc0][..], &node.octets(), &[2, 0, 0, 0, 0, 1, 8, 0]].concat();
    [&vxlan[..], &ethernet, &ip, &[0x9c, 0x40, 0x23, 0x28, 0, 9, 0, 0, word]].concat()
}

#[test]
#[ignore = "needs root, ip, nft"]
fn the_tunnel_and_the_probe_take_packets_from_nodes_only() {
    let mut wire = NetnsLan::new();
    let [one, two] = [wire.node(), wire.node()].map(|node| node.restart_with(TunnelMode::Always));
    let outside = wire.machine();
    one.peers(&[&two]);
    two.peers(&[&one]);
    let (store, near, far) = (one.pod("store"), one.pod("near"), two.pod("far"));
    let mut relay = service(&[&store], 1, Protocol::Udp);
    let endpoint = &mut relay.ports[0].endpoints[0];
    (endpoint.address, endpoint.port) = (one.address().into(), 8472);
    one.services(&[]);
    two.services(&[relay]);
    let heard = store.space.run(|| UdpSocket::bind("0.0.0.0:9000").unwrap());
    heard.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let send = |from: &TestNetns, to: &'static str, packet: Vec<u8>| {
        let socket = from.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
        socket.send_to(&packet, to).unwrap();
        socket
    };
    let senders = [
        (&outside, "192.0.2.1:8472"),
        (&outside, "192.0.2.2:30080"),
        (&near.space, "192.0.2.1:8472"),
        (&far.space, "192.0.2.1:8472"),
        (&far.space, "10.244.1.0:8472"),
        (&far.space, WEB),
    ];
    for (number, (from, to)) in (0..).zip(senders) {
        send(from, to, wrapped(one.address(), store.address, number));
    }
    let probes = [&near, &far].map(|pod| send(&pod.space, "10.244.1.1:8471", b"?".to_vec()));
    send(&two.space, "192.0.2.1:8472", wrapped(one.address(), store.address, b'n'));
    assert_eq!(two.space.udp("10.244.1.0:8471"), "!");
    let mut word = [0];
    heard.recv(&mut word).unwrap();
    assert_eq!(word, *b"n", "the first packet that arrives is the node's");
    for socket in probes.into_iter().chain([heard]) {
        socket.set_nonblocking(true).unwrap();
        assert!(socket.recv(&mut word).is_err(), "{word:?}");
    }
}
