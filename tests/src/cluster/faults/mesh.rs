//! Pods of different nodes reach each other through WireGuard: in one subnet, behind NAT, and through a server.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, fetch, run, string};

const MARKER: &str = "only-pods-may-read-this";

/// Writes all packets on the lab's bridge to a file.
struct Capture(Child);

impl Capture {
    fn start(file: &str) -> Capture {
        let mut command = Command::new("tcpdump");
        command.args(["-i", &format!("cpd-{LAB}"), "--immediate-mode", "-B65536", "-U", "-Z", "root", "-w", file]);
        let mut child = command.stderr(Stdio::piped()).spawn().expect("tcpdump is installed");
        let mut said = BufReader::new(child.stderr.as_mut().expect("piped")).lines().map_while(Result::ok);
        let is_listening = said.any(|line| line.contains("listening on"));
        let capture = Capture(child);
        assert!(is_listening);
        capture
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root, cluster, tcpdump"]
fn pods_behind_nat_are_reached_encrypted_also_without_udp_and_without_their_agent() {
    let cluster = LabCluster::up_with(1, 3, &["--nat", "2"]);
    let file = cluster.directory().join("capture").display().to_string();
    let _capture = Capture::start(&file);
    cluster.apply(&format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: web}}, spec: {{selector: {{matchLabels: {{app: web}}}},
          template: {{metadata: {{labels: {{app: web}}}}, spec: {{terminationGracePeriodSeconds: 0, containers: [
            {{name: c, image: '{BUSYBOX}', args: [-c, 'busybox yes {MARKER} | busybox head -n 9000 > /tmp/index.html;
              exec busybox httpd -f -h /tmp']}}]}}}}}}}}"
    ));
    cluster.until_ready("web", 3);
    let pods = cluster.pods("web");
    let pod = |node: &str| pods.iter().find(|pod| pod["spec"]["nodeName"] == node).expect("a pod on each node");
    let reaches = |from: &str, to: &str| {
        let (name, address) = (string(&pod(from)["metadata"]["name"]), string(&pod(to)["status"]["podIP"]));
        cluster.until(&format!("the pod on {from} reaches that on {to}"), || {
            let output = cluster.try_run(&["exec", &name, "--", "busybox", "timeout", "10", "wget", "-qO-", &address]);
            String::from_utf8_lossy(&output.stdout).matches(MARKER).count() == 9000
        });
    };
    let has_path = |from: &str, to: &str, path: &str| {
        cluster.until(&format!("{from} says that its path to {to} is {path}"), || {
            let why = cluster.ok(&["why", &format!("node/{from}")]);
            why.lines().any(|line| line.split_whitespace().take(2).eq([to, path]) && line.contains("WireGuard"))
        });
    };
    reaches("n1", "n2");
    reaches("n2", "n3");
    has_path("n2", "n3", "direct");

    cluster.in_namespace("n3-nat", &["nft", "insert rule ip router to_home meta l4proto udp drop"]);
    reaches("n1", "n3");
    has_path("n1", "n3", "relayed");

    let agent = cluster.process("n3");
    run("kill", &["-9", &agent.to_string()]);
    cluster.until_ended(agent);
    let read = || fs::read(&file).expect("captured");
    cluster.until("the capture has as much as four downloads", || {
        reaches("n1", "n3");
        read().len() > 4 * 9000 * MARKER.len()
    });
    let captured = read();
    assert!(!captured.windows(MARKER.len()).any(|bytes| bytes == MARKER.as_bytes()));
}

#[test]
#[ignore = "needs root, cluster, tcpdump, iptables-nft"]
fn by_default_nothing_for_a_pod_crosses_in_plain_text_through_a_firewall_with_the_manuals_ports() {
    let cluster = LabCluster::up(1, 2);
    let rules = [
        "-A INPUT -i lo -j ACCEPT",
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-A INPUT -p tcp -m multiport --dports 80,443 -j ACCEPT",
        "-A INPUT -p udp --dport 8473 -j ACCEPT",
        "-P INPUT DROP",
        "-P FORWARD DROP",
    ];
    for node in ["n1", "n2"] {
        for rule in rules {
            cluster.in_namespace(node, &["iptables-nft"].into_iter().chain(rule.split(' ')).collect::<Vec<_>>());
        }
    }

    let serve = format!("echo {MARKER} > /tmp/index.html; exec busybox httpd -f -h /tmp -p 8080");
    apply_site(&cluster, "nodeName: n2", &serve);
    let file = cluster.directory().join("capture").display().to_string();
    let _capture = Capture::start(&file);

    // The client is on n1, so that only what n1 forwards crosses the link.
    let n1 = cluster.node_address("n1");
    until_the_client_gets_the_marker(&cluster, &["site:8080".to_owned(), format!("{n1}:30080"), n1.clone()]);
    assert_no_marker(&cluster, &file, &format!("{n1}:80"));
    assert!(cluster.ok(&["why", "node/n1"]).lines().any(|line| line.contains("direct") && line.contains("WireGuard")));
}

#[test]
#[ignore = "needs root, cluster, tcpdump"]
fn with_always_nothing_for_a_host_network_pod_crosses_in_plain_text() {
    let cluster = LabCluster::up_with_encryption("always", 2, &[]);
    let host = cluster.node_address("n2");
    let serve = format!("echo {MARKER} > /tmp/index.html; exec busybox httpd -f -h /tmp -p {host}:8080");
    apply_site(&cluster, "nodeName: n2, hostNetwork: true", &serve);
    let file = cluster.directory().join("capture").display().to_string();
    let _capture = Capture::start(&file);

    let n1 = cluster.node_address("n1");
    let addresses = [format!("{host}:8080"), "site:8080".to_owned(), format!("{n1}:30080"), n1];
    until_the_client_gets_the_marker(&cluster, &addresses);
    assert_no_marker(&cluster, &file, &format!("{host}:8080"));
}

/// Starts the pod `site` with a node port and an Ingress, and the pod `client` on n1.
fn apply_site(cluster: &LabCluster, spec: &str, serve: &str) {
    let pod = |name: &str, spec: &str, script: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: {name}}}}}, spec: {{{spec},
              terminationGracePeriodSeconds: 0, containers: [{{name: c, image: '{BUSYBOX}', args: [-c, '{script}']}}]}}}}"
        )
    };
    let objects = [
        pod("site", spec, serve),
        pod("client", "nodeName: n1", "exec busybox sleep 600"),
        "{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {type: NodePort, selector: {app: site},
          ports: [{port: 8080, nodePort: 30080}]}}"
            .to_owned(),
        "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: site},
          spec: {defaultBackend: {service: {name: site, port: {number: 8080}}}}}"
            .to_owned(),
    ];
    cluster.apply(&objects.join("\n---\n"));
    ["site", "client"].into_iter().for_each(|app| cluster.until_ready(app, 1));
}

fn until_the_client_gets_the_marker(cluster: &LabCluster, addresses: &[String]) {
    for address in addresses {
        cluster.until(&format!("the pod answers at {address}"), || {
            let output =
                cluster.try_run(&["exec", "client", "--", "busybox", "timeout", "10", "wget", "-qO-", address]);
            String::from_utf8_lossy(&output.stdout).contains(MARKER)
        });
    }
}

/// A last request from outside to `address` shows that the capture is complete.
fn assert_no_marker(cluster: &LabCluster, file: &str, address: &str) {
    let has = |text: &str| fs::read(file).expect("captured").windows(text.len()).any(|bytes| bytes == text.as_bytes());
    let _ = fetch(address, "/end-of-capture");
    cluster.until("the capture has the last request, which is in plain text", || has("/end-of-capture"));
    assert!(!has(MARKER));
}
