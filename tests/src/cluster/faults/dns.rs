//! Cluster DNS while its agent or its own process is away.

use std::{fs, process::Command};

use crate::cluster::harness::{LAB, LabCluster, run, text};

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
