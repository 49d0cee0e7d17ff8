//! Nodes behind NAT: their pods reach each other through WireGuard, directly or through a server.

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
#[ignore = "needs root, cluster, tcpdump"]
fn with_always_nothing_for_a_host_network_pod_crosses_in_plain_text() {
    let settings = tempfile::NamedTempFile::new().expect("created");
    fs::write(settings.path(), "agent: {encryption: always}").expect("written");
    let cluster = LabCluster::up_with(1, 2, &["--config", &settings.path().display().to_string()]);
    let host = cluster.node_address("n2");
    let pod = |name: &str, spec: &str, script: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: {name}}}}}, spec: {{{spec},
              terminationGracePeriodSeconds: 0, containers: [{{name: c, image: '{BUSYBOX}', args: [-c, '{script}']}}]}}}}"
        )
    };
    let serve = format!("echo {MARKER} > /tmp/index.html; exec busybox httpd -f -h /tmp -p {host}:8080");
    let objects = [
        pod("host", "nodeName: n2, hostNetwork: true", &serve),
        pod("client", "nodeName: n1", "exec busybox sleep 600"),
        "{apiVersion: v1, kind: Service, metadata: {name: host}, spec: {type: NodePort, selector: {app: host},
          ports: [{port: 8080, nodePort: 30080}]}}"
            .to_owned(),
        "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: host},
          spec: {defaultBackend: {service: {name: host, port: {number: 8080}}}}}"
            .to_owned(),
    ];
    cluster.apply(&objects.join("\n---\n"));
    ["host", "client"].into_iter().for_each(|app| cluster.until_ready(app, 1));
    let file = cluster.directory().join("capture").display().to_string();
    let _capture = Capture::start(&file);
    let n1 = cluster.node_address("n1");
    for address in [format!("{host}:8080"), "host:8080".to_owned(), format!("{n1}:30080"), n1] {
        cluster.until(&format!("the pod answers at {address}"), || {
            let output =
                cluster.try_run(&["exec", "client", "--", "busybox", "timeout", "10", "wget", "-qO-", &address]);
            String::from_utf8_lossy(&output.stdout).contains(MARKER)
        });
    }
    let has = |text: &str| fs::read(&file).expect("captured").windows(text.len()).any(|bytes| bytes == text.as_bytes());
    let _ = fetch(&format!("{host}:8080"), "/end-of-capture");
    cluster.until("the capture has the last request, which is in plain text", || has("/end-of-capture"));
    assert!(!has(MARKER));
}
