//! Cluster DNS while its agent or its own process is away, and on an installed node.

use std::{fs, net::UdpSocket, process::Command, thread};

use serde_json::json;

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, MachineSize, UserMachine, run, text};

const ADDRESS: &str = "10.96.0.10";

/// One look-up on n1, without a second try.
fn resolves(service: &str, address: &str) -> bool {
    let mut lookup = Command::new("ip");
    lookup.args(["netns", "exec", &format!("copepod-{LAB}-n1"), "busybox", "nslookup", "-type=a"]);
    let answer = text(&lookup.args([&format!("{service}.svc.cluster.local"), ADDRESS]).output().expect("busybox runs"));
    answer.lines().any(|line| line == format!("Address: {address}"))
}

fn dns_processes() -> Vec<String> {
    let pids =
        text(&Command::new("ip").args(["netns", "pids", &format!("copepod-{LAB}-n1")]).output().expect("ip runs"));
    let is_dns = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.split('\0').nth(1) == Some("dns"))
    };
    pids.lines().filter(is_dns).map(str::to_owned).collect()
}

#[test]
#[ignore = "needs root, cluster"]
fn names_resolve_without_the_agent_and_a_dead_or_frozen_server_is_replaced() {
    let cluster = LabCluster::up(1, 1);
    let add_service = |name: &str, address: &str| {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{clusterIP: {address}, ports: [{{port: 80}}]}}}}"
        ));
        cluster.until(&format!("{name} resolves"), || resolves(&format!("{name}.default"), address));
    };
    cluster.until("kube-dns is the name of the server", || resolves("kube-dns.kube-system", ADDRESS));
    let uid = || cluster.ok(&["get", "services", "-n", "kube-system", "-o", "jsonpath={.items[*].metadata.uid}"]);
    let deleted = uid();
    cluster.ok(&["delete", "service", "kube-dns", "-n", "kube-system"]);
    cluster.until("kube-dns is created again", || !uid().trim().is_empty() && uid() != deleted);
    cluster.until("kube-dns resolves again", || resolves("kube-dns.kube-system", ADDRESS));
    let first = dns_processes();
    assert_eq!(first.len(), 1);

    let agent = cluster.process("n1");
    run("kill", &["-9", &agent.to_string()]);
    cluster.until_ended(agent);
    assert!(resolves("kube-dns.kube-system", ADDRESS));
    cluster.ok(&["lab", "heal"]);
    add_service("after-restart", "10.96.7.1");
    assert_eq!(dns_processes(), first);

    for (signal, name, address) in [("-KILL", "after-death", "10.96.7.2"), ("-STOP", "after-freeze", "10.96.7.3")] {
        let former = dns_processes().remove(0);
        run("kill", &[signal, &former]);
        add_service(name, address);
        assert!(resolves("after-restart.default", "10.96.7.1"));
        cluster.until("the former process is gone", || !dns_processes().contains(&former));
    }
}

/// Answers every query with the address 192.0.2.7.
fn answer_queries(socket: &UdpSocket) {
    const HEADER_AFTER_ID: [u8; 10] = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 192, 0, 2, 7];

    let mut query = [0; 1500];
    while let Ok((_, client)) = socket.recv_from(&mut query) {
        let name_length = query[12..].iter().position(|byte| *byte == 0).expect("the name ends");
        let question = &query[12..12 + name_length + 5];

        socket.send_to(&[&query[..2], &HEADER_AFTER_ID, question, &RECORD].concat(), client).expect("sent");
    }
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn a_pod_on_an_installed_node_resolves_external_names() {
    let machine = UserMachine::install(MachineSize { disk_mib: 256, memory_mib: 1024 });
    let socket = UdpSocket::bind((machine.laptop_address.as_str(), 53)).expect("the port is free");
    thread::spawn(move || answer_queries(&socket));
    machine.as_root(&format!("rm -f /etc/resolv.conf; echo nameserver {} > /etc/resolv.conf", machine.laptop_address));

    let project = json!({"services": {"box": {"image": BUSYBOX, "command": ["-c", "exec sleep 9999"]}}});
    machine.apply("shop/compose.yaml", &project.to_string(), &["--wait"]);

    machine.until("the name resolves", || {
        let lookup = ["exec", "deployment/box", "--", "busybox", "nslookup", "-type=a", "payments.test."];
        text(&machine.try_run(&lookup)).contains("Address: 192.0.2.7")
    });
}
