//! Questions of a pod to the name service of its node, over both kinds of sockets.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpStream, UdpSocket},
    time::Duration,
};

use crate::world::{NetnsLan, NetnsPod, PATIENCE, search};
use copepod_network::{PodNetworkSettings, Service};
use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RecordType},
};

const SERVER: (Ipv4Addr, u16) = (copepod_network::DNS_ADDRESS, 53);

fn question(name: &str) -> Vec<u8> {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    question.to_vec().unwrap()
}

fn told(answer: &[u8]) -> String {
    let answer = Message::from_vec(answer).unwrap();
    let records: Vec<String> = answer.answers.iter().map(|record| record.data.to_string()).collect();
    format!("{:?} {}", answer.metadata.response_code, records.join(" "))
}

fn by_datagram(pod: &NetnsPod, name: &str) -> Option<String> {
    by_datagram_within(pod, name, PATIENCE)
}

/// Asks once. `None`: nobody answers.
pub fn by_datagram_within(pod: &NetnsPod, name: &str, timeout: Duration) -> Option<String> {
    let question = question(name);
    pod.space.run(move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.set_read_timeout(Some(timeout)).unwrap();
        socket.connect(SERVER).unwrap();
        socket.send(&question).ok()?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer).ok()?;
        Some(told(&answer[..length]))
    })
}

fn by_connection(pod: &NetnsPod, name: &str) -> String {
    let question = question(name);
    pod.space.run(move || {
        let mut stream = TcpStream::connect(SERVER).unwrap();
        stream.write_all(&(question.len() as u16).to_be_bytes()).unwrap();
        stream.write_all(&question).unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut answer).unwrap();
        told(&answer)
    })
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_pod_finds_services_with_one_question_also_when_the_agent_has_started_again() {
    let mut wire = NetnsLan::new();
    let node = wire.node();
    let web = Service {
        namespace: "d".into(),
        name: "web".into(),
        address: Some(Ipv4Addr::new(10, 96, 0, 5).into()),
        ..Service::default()
    };
    node.peers(&[]);
    node.services(std::slice::from_ref(&web));
    let pod = node.pod_with("a", PodNetworkSettings { search: search(), ..PodNetworkSettings::default() });
    let by_datagram = |name: &str| by_datagram(&pod, name).unwrap();
    assert_eq!(by_datagram("web.d.svc.cluster.local."), "NoError 10.96.0.5");
    let found = "NoError web.d.svc.cluster.local. 10.96.0.5";
    assert_eq!(by_datagram("web.d.d.svc.cluster.local."), found);
    assert_eq!(by_connection(&pod, "web.d.d.svc.cluster.local."), found);
    let node = node.restart();
    node.services(&[web]);
    assert_eq!(by_datagram("web.d.d.svc.cluster.local."), found);
    assert_eq!(by_datagram("none.d.svc.cluster.local."), "NXDomain ");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_name_server_of_the_machine_and_ours_leave_each_other_alone() {
    let mut wire = NetnsLan::new();
    let node = wire.node();
    node.peers(&[]);
    node.services(&[]);
    let pod = node.pod("a");
    // It comes later, as it may after the machine was started anew, and is there before the next agent.
    node.space.serve("own", 53);
    let ours = "ns.dns.cluster.local.";
    assert_eq!(by_datagram(&pod, ours).as_deref(), Some("NoError 10.96.0.10"));
    let node = node.restart();
    node.services(&[]);
    assert_eq!(by_datagram(&pod, ours).as_deref(), Some("NoError 10.96.0.10"));
    assert_eq!(by_connection(&pod, ours), "NoError 10.96.0.10");
    assert_eq!(node.space.tcp("192.0.2.1:53"), "own to 192.0.2.1");
    assert_eq!(node.space.udp("127.0.0.1:53"), "own to 127.0.0.1");
}

/// A resolver repeats a lost query only after 5 s.
#[test]
#[ignore = "needs root, ip, nft"]
fn the_first_packet_of_a_new_pod_is_not_lost() {
    let mut wire = NetnsLan::new();
    let node = wire.node();
    node.peers(&[]);
    node.services(&[]);
    // The kernel activates links in the background, and that takes longer while others are created and removed.
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let node = &node;
            scope.spawn(move || {
                for round in 0..50 {
                    let pod = node.pod(&format!("{thread}-{round}"));
                    assert_eq!(by_datagram(&pod, "ns.dns.cluster.local.").as_deref(), Some("NoError 10.96.0.10"));
                }
            });
        }
    });
}
