//! What a Compose project expects of its machine, in a cluster with two nodes.

use std::{collections::BTreeSet, fs, process::Command};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, busybox_root, string};

const PROJECT: &str = r#"
name: home
x-usual: &usual {image: IMAGE, entrypoint: [], command: sleep 1000, stop_grace_period: 0s}
services:
  web:
    <<: *usual
    command: busybox httpd -f -p 80 -h /etc
    ports: ["8080:80"]
    extra_hosts: ["host.docker.internal:host-gateway"]
  vpn:
    <<: *usual
    devices: ["/dev/zero:/dev/stick"]
    sysctls: [net.ipv4.conf.all.src_valid_mark=1]
  vault:
    <<: *usual
    ports: ["127.0.0.1:8081:80"]
"#;

/// Returns the `/etc/hosts` of the service `web`, as a program on the node gets it from the loopback.
fn fetch_from_loopback(node: &str) -> String {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/copepod-{LAB}-{node}")).args(["timeout", "3"]);
    command.arg(busybox_root().join("bin/busybox")).args(["wget", "-Y", "off", "-qO-", "http://127.0.0.1:8080/hosts"]);
    String::from_utf8_lossy(&command.output().expect("started").stdout).into_owned()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_project_uses_one_machine_where_pod_security_allows_it() {
    let cluster = LabCluster::up(1, 2);
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, PROJECT.replace("IMAGE", &format!("'{BUSYBOX}'"))).expect("written");
    let file = file.to_str().expect("a plain path");

    cluster.apply(
        "{apiVersion: v1, kind: Namespace, metadata: {name: team, labels: {pod-security.kubernetes.io/enforce: baseline}}}",
    );
    let refusal = cluster.fails(&["apply", "-n", "team", "-f", file]);
    assert!(refusal.contains("violates PodSecurity"), "{refusal}");
    assert!(cluster.items(&["services", "-n", "team"]).is_empty());

    cluster.ok(&["apply", "--wait", "-f", file]);
    let nodes: BTreeSet<String> = cluster.items(&["pods"]).iter().map(|pod| string(&pod["spec"]["nodeName"])).collect();
    assert_eq!(nodes.len(), 1, "{nodes:?}");

    let entry = format!("{}\thost.docker.internal", cluster.node_address(nodes.first().expect("one node")));
    for node in ["n1", "n2"] {
        cluster.until("the port answers on the loopback", || fetch_from_loopback(node).contains(&entry));
    }

    let script = "test -c /dev/stick && cat /proc/sys/net/ipv4/conf/all/src_valid_mark";
    assert_eq!(cluster.ok(&["exec", "deployment/vpn", "--", "sh", "-c", script]).trim(), "1");
}
