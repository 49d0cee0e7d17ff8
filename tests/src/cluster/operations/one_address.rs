//! A client that can reach only one address, or whose first server is down.

use std::{
    fs,
    io::{self, BufRead, BufReader, Write},
    net::{Shutdown, TcpListener, TcpStream},
    thread,
};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{crash, endpoint, until_listed};
use crate::cluster::{faults::members::signal, harness::LabCluster};

/// The only address that the proxy connects to.
const BALANCER: &str = "balancer.test:6443";

#[test]
#[ignore = "needs root, cluster"]
fn commands_work_through_a_load_balancer_that_never_chooses_the_leader() {
    let cluster = three_servers();
    let proxy = start_proxy(vec![endpoint(&cluster, "s1"), endpoint(&cluster, "s2")]);
    let laptop = kubeconfig(&cluster, json!({"server": format!("https://{BALANCER}"), "proxy-url": proxy}));
    let run = |command: &[&str]| cluster.ok(&[command, &["--kubeconfig", &laptop]].concat());

    run(&["server", "transfer", "s3"]);
    cluster.until("all servers are listed", || run(&["server", "list"]).contains("3 of 3"));
    run(&["volume", "list"]);

    for server in ["s1", "s2", "s3"] {
        assert!(!cluster.log(server).contains("back to its default"), "{server} got the request for another server");
        run(&["log-level", &format!("server/{server}"), "debug", "--for", "1s"]);
        cluster.until("the raise ends", || cluster.log(server).contains("back to its default"));
    }

    run(&["server", "remove", "s3"]);
    until_listed(&cluster, "2 of 2");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_server_relays_its_own_removal() {
    let cluster = three_servers();
    let laptop = kubeconfig(&cluster, json!({}));

    cluster.ok(&["server", "remove", "s1", "--kubeconfig", &laptop]);

    until_listed(&cluster, "2 of 2");
}

#[test]
#[ignore = "needs root, cluster"]
fn the_client_fails_over_from_a_silent_server_and_from_a_dead_one() {
    let cluster = three_servers();
    let origin = json!({"servers": {"s2": endpoint(&cluster, "s2"), "s3": endpoint(&cluster, "s3")}});
    let laptop = kubeconfig(&cluster, json!({"extensions": [{"name": "copepod.io/origin", "extension": origin}]}));
    let list = ["server", "list", "--kubeconfig", &laptop];

    signal(&cluster, "s1", Signal::SIGSTOP);
    cluster.until("two servers are listed", || cluster.ok(&list).contains("2 of 3"));

    crash(&cluster, "s1");
    cluster.fails(&[&list[..], &["--server", &endpoint(&cluster, "s1")]].concat());

    crash(&cluster, "s2");
    assert!(cluster.ok(&list).contains("1 of 3 voting servers are reachable; quorum is lost"));

    crash(&cluster, "s3");
    assert!(cluster.fails(&list).contains("also tried"));
}

fn three_servers() -> LabCluster {
    let cluster = LabCluster::up(3, 0);
    until_listed(&cluster, "3 of 3 voting servers are reachable");
    cluster
}

/// Writes a copy of the first server's kubeconfig with these fields in its cluster entry, and returns its path.
fn kubeconfig(cluster: &LabCluster, fields: Value) -> String {
    let original = fs::read(cluster.directory().join("s1/admin.kubeconfig")).expect("the server's kubeconfig");
    let (mut config, _) = copepod_api::decode::yaml(&original, &Default::default()).expect("valid YAML");
    for (name, value) in fields.as_object().expect("an object") {
        config["clusters"][0]["cluster"][name] = value.clone();
    }

    let path = cluster.directory().join("laptop.kubeconfig");
    fs::write(&path, config.to_string()).expect("the copy is written");
    path.display().to_string()
}

/// Starts an HTTP proxy that connects `BALANCER` to the servers in turn, and refuses other addresses. Returns its URL.
fn start_proxy(servers: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));

    thread::spawn(move || {
        for (client, server) in listener.incoming().map_while(Result::ok).zip(servers.into_iter().cycle()) {
            thread::spawn(move || tunnel(&client, &server));
        }
    });
    url
}

fn tunnel(mut client: &TcpStream, server: &str) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let head: String = lines.take_while(|line| !line.is_empty()).collect();
    if !head.starts_with(&format!("CONNECT {BALANCER} ")) {
        return client.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n");
    }

    let server = TcpStream::connect(server)?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    thread::scope(|scope| {
        scope.spawn(|| copy_and_close(client, &server));
        copy_and_close(&server, client);
    });
    Ok(())
}

fn copy_and_close(mut from: &TcpStream, mut to: &TcpStream) {
    io::copy(&mut from, &mut to).ok();
    to.shutdown(Shutdown::Write).ok();
}
