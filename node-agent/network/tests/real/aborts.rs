//! Long-lived connections whose peer exits, reboots or loses power, and those whose peer is still there.

use std::{
    io::{ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use copepod_network::Protocol;

use crate::{
    traffic::{WEB, service, two_nodes},
    world::{NetnsLan, NetnsNode, NetnsPod, again},
};

/// Far more than the 15 s after which a silent machine is gone, and far less than TCP would wait.
const ABORT_TIMEOUT: Duration = Duration::from_secs(90);

/// Connects two pods, and returns the client's and the server's socket. The server listens for both IP families.
fn connect(client: &NetnsPod, server: &NetnsPod, address: &str) -> (TcpStream, TcpStream) {
    let everywhere = if copepod_network::kernel_has_ipv6() { "[::]:8080" } else { "0.0.0.0:8080" };
    let listener = server.space.run(move || TcpListener::bind(everywhere).unwrap());
    (client.space.connect(address).unwrap(), listener.accept().unwrap().0)
}

fn port_of(pod: &NetnsPod) -> String {
    format!("{}:8080", pod.address)
}

#[track_caller]
fn assert_aborted(stream: &mut TcpStream) {
    stream.set_read_timeout(Some(ABORT_TIMEOUT)).unwrap();
    assert_eq!(stream.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::ConnectionAborted));
}

fn remove(node: &NetnsNode, uid: &'static str) {
    node.with(async move |network| network.detach(uid).await).unwrap();
}

#[test]
#[ignore = "needs root, ip, nft"]
fn an_exit_aborts_the_connections_of_the_pod_on_every_node_and_no_others() {
    let (one, two, _outside) = two_nodes();
    one.abort_dead_connections(&[&two]);
    two.abort_dead_connections(&[&one]);
    let (exiting, neighbour, far) = (one.pod("exiting"), one.pod("neighbour"), two.pod("far"));
    two.services(&[service(&[&exiting], 2, Protocol::Tcp)]);
    one.services(&[]);

    let (mut on_same_node, _server) = connect(&neighbour, &exiting, &port_of(&exiting));
    let (mut through_service, _server) = connect(&far, &exiting, WEB);
    let (_client, mut server_side) = connect(&exiting, &far, &port_of(&far));
    neighbour.space.serve("neighbour", 9090);
    let mut unrelated = far.space.connect(&format!("{}:9090", neighbour.address)).unwrap();

    // A pod that has left its Service still serves its connections.
    two.services(&[service(&[], 2, Protocol::Tcp)]);
    remove(&one, "exiting");

    [&mut on_same_node, &mut through_service, &mut server_side].into_iter().for_each(assert_aborted);
    assert_eq!(again(&mut unrelated), format!("neighbour to {}", far.address));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_client_that_only_writes_gets_an_error_and_a_slow_reader_gets_the_last_bytes() {
    let (one, _two, _outside) = two_nodes();
    one.abort_dead_connections(&[]);
    one.services(&[]);
    let (exiting, client) = (one.pod("exiting"), one.pod("client"));

    let (writer, collector) = connect(&client, &exiting, &port_of(&exiting));
    let (mut reader, mut server) = connect(&client, &exiting, &port_of(&exiting));
    server.write_all(b"last words").unwrap();
    drop((collector, server));
    assert_eq!((&writer).read(&mut [0]).unwrap(), 0);
    reader.peek(&mut [0]).unwrap();
    remove(&one, "exiting");

    assert!((0..9000).any(|_| {
        std::thread::sleep(ABORT_TIMEOUT / 9000);
        writer.take_error().unwrap().is_some()
    }));
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(text, "last words");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_silent_machine_loses_its_connections_but_one_that_only_ignores_probes_keeps_them() {
    let mut wire = NetnsLan::new();
    let (one, hung, dead) = (wire.node(), wire.node(), wire.node());
    one.peers(&[&hung, &dead]);
    for node in [&one, &hung, &dead] {
        node.services(&[]);
    }
    hung.peers(&[&one]);
    dead.peers(&[&one]);
    let (client, on_hung, on_dead) = (one.pod("client"), hung.pod("hung"), dead.pod("dead"));
    on_hung.space.serve("hung", 8080);
    let mut kept = client.space.connect(&port_of(&on_hung)).unwrap();
    let (mut lost, _server) = connect(&client, &on_dead, &port_of(&on_dead));

    // Only the connection's own port passes, as with a hung agent and a NetworkPolicy.
    let rules = "type filter hook prerouting priority -400; tcp dport 8471 drop; udp dport 8471 drop;";
    hung.space.sh(&format!("nft 'table ip probes {{ chain rules {{ {rules} }}; }}'"));
    dead.space.sh("ip link set eth0 down");
    one.abort_dead_connections(&[&hung, &dead]);

    assert_aborted(&mut lost);
    assert_eq!(again(&mut kept), format!("hung to {}", client.address));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn a_pod_that_returns_with_its_address_keeps_only_its_new_connections() {
    let (one, two, _outside) = two_nodes();
    one.services(&[]);
    two.services(&[]);
    let (client, old) = (one.pod("client"), two.pod("rebooting"));
    let (mut before, _server) = connect(&client, &old, &port_of(&old));

    // The second node sends no notice of the exit, as after a power cut.
    let rules = "type filter hook prerouting priority -400; drop;";
    two.space.sh(&format!("nft 'table ip off {{ chain rules {{ {rules} }}; }}'"));
    two.with(async |network| network.disconnect("rebooting").await).unwrap();
    let attempts = "type filter hook output priority 0; tcp dport 8471 counter;";
    one.space.sh(&format!("nft 'table ip watch {{ chain rules {{ {attempts} }}; }}'"));
    one.abort_dead_connections(&[&two]);
    while one.space.sh("nft list table ip watch").contains("packets 0 ") {
        std::thread::sleep(Duration::from_millis(50));
    }

    let new = two.pod("rebooting");
    assert_eq!(new.address, old.address);
    new.space.serve("new", 8080);
    two.space.sh("nft delete table ip off");
    let mut after = client.space.connect(&port_of(&new)).unwrap();

    assert_aborted(&mut before);
    assert_eq!(again(&mut after), format!("new to {}", client.address));
}
