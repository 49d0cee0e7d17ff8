//! `copepod check` on machines with one thing broken, and nodes whose machines cannot run pods.
//!
//! A machine is a set of namespaces with its own mounts, network and processes. Nothing outside of them is changed.

use std::{
    fs,
    process::{Command, Output},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use crate::cluster::harness::{LAB, LabCluster, beside_program, clock, fetch, hello_manifest, program, run, text};

/// Sets up a healthy machine. `serve` starts a server at 127.0.0.1:7443, and `listen` a program at a port.
const HEALTHY: &str = r#"
set -e
mount -t tmpfs machine /var/lib
mount -t tmpfs machine /run
[ ! -d /etc/copepod ] || mount -t tmpfs machine /etc/copepod
mkdir /var/lib/copepod
ip link set lo up
ip link add uplink type veth peer name away
ip address add 198.19.79.1/24 dev uplink
ip link set away up
ip link set uplink up
ip route add default via 198.19.79.2
serve() {
    "$COPEPOD" server --config /dev/null --data-dir /run/other --listen 127.0.0.1:7443 2>/dev/null &
    until TOKEN=$("$COPEPOD" token create --kubeconfig /run/other/admin.kubeconfig 2>/dev/null); do sleep 0.1; done
}
listen() {
    busybox httpd -f -p "$1" -h /var/lib &
    until ss -Hltn | grep -q ":$1 "; do sleep 0.1; done
}
check() { "$COPEPOD" check "$@"; }
"#;

const WITHOUT_MEMORY: &str = "
if [ -d /sys/fs/cgroup/memory ]; then umount /sys/fs/cgroup/memory; else
    sed s/memory// /sys/fs/cgroup/cgroup.controllers > /run/controllers
    mount --bind /run/controllers /sys/fs/cgroup/cgroup.controllers
fi; check";

const ON_OVERLAY: &str = "mkdir /run/l /run/u /run/w
mount -t overlay o -o lowerdir=/run/l,upperdir=/run/u,workdir=/run/w";

fn on_machine(script: &str) -> Output {
    let mut machine = Command::new("unshare");
    machine.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation", "private"]);
    machine.args(["sh", "-c", &format!("{HEALTHY}{script}")]).env("COPEPOD", program()).env("CLOCK", clock());
    machine.env_remove("COPEPOD_LAB").env_remove("KUBECONFIG").output().expect("unshare runs")
}

/// The rows that have not passed, each with its fix.
fn complaints(output: &Output) -> Vec<String> {
    let table = String::from_utf8_lossy(&output.stdout).replace("\n ", " ");
    let is_complaint = |row: &&str| ["FAILED", "warning", "note"].iter().any(|outcome| row.starts_with(outcome));
    table.lines().filter(is_complaint).map(str::to_owned).collect()
}

/// Each case is a script that breaks the machine and checks it, and the words of the only complaint.
fn assert_named(cases: &[(&str, &[&str])]) {
    for (script, words) in cases {
        let output = on_machine(script);
        let found = complaints(&output);
        let is_named = found.len() == 1 && words.iter().chain(&["fix: "]).all(|word| found[0].contains(word));
        assert!(is_named, "{script}\nexpected {words:?}\n{}", text(&output));
        assert_eq!(output.status.success(), !found[0].starts_with("FAILED"), "{script}");
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_healthy_machine_gets_no_complaint_and_keeps_nothing() {
    // The mounts of other tests come and go, new links change their state, and zombies are for the first process to reap.
    let output = on_machine(
        r#"state() {
            find /var/lib /run; nft list ruleset
            grep copepod-check /proc/mounts || :
            ip -o link | cut -d: -f2
            pgrep --runstates D,R,S --list-name copepod || :
        }
        before=$(state); check; after=$(state)
        [ "$before" = "$after" ] || { echo "$before"; echo "became"; echo "$after"; exit 1; }
        serve; check agent --server 127.0.0.1:7443 --token $TOKEN"#,
    );
    assert!(output.status.success() && complaints(&output).is_empty(), "{}", text(&output));
    assert!(text(&output).contains("agrees with the server"), "{}", text(&output));
}

#[test]
#[ignore = "needs root, cluster"]
fn what_keeps_containers_from_starting_is_named() {
    assert_named(&[
        (WITHOUT_MEMORY, &["FAILED", "memory cgroup"]),
        ("mount -t tmpfs none /sys/fs/cgroup; check", &["FAILED", "no cgroups are mounted"]),
        (
            "for at in $(findmnt -rno TARGET -t cgroup,cgroup2); do mount -o remount,bind,ro $at; done; check",
            &["FAILED", "cannot create a cgroup", "Read-only"],
        ),
        (&format!("{ON_OVERLAY} /var/lib/copepod; check"), &["FAILED", "/var/lib/copepod (overlay)", "ext4"]),
        ("mount -t ramfs none /var/lib/copepod; check agent", &["FAILED", "(ramfs)", "--images-dir"]),
        ("mount -o remount,bind,ro /var/lib; check agent", &["FAILED", "cannot write to /var/lib/copepod"]),
        ("mount -t tmpfs -o size=8m none /var/lib/copepod; check", &["FAILED", "disk space", "MiB free"]),
        (
            "mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys; check",
            &["FAILED", "/proc/sys/net", "Read-only"],
        ),
        ("setpriv --bounding-set -net_admin --inh-caps -net_admin \"$COPEPOD\" check", &["FAILED", "CAP_NET_ADMIN"]),
    ]);
}

#[test]
#[ignore = "needs root, cluster"]
fn what_is_in_the_way_on_the_network_is_named() {
    let foreign_token = "$(echo $TOKEN | sed 's/.\\{8\\}$/00000000/')";
    assert_named(&[
        ("listen 6443; check", &["FAILED", "6443/tcp", "busybox", "--listen"]),
        ("listen 80; check", &["warning", "80/tcp", "busybox"]),
        ("ip link add flannel.1 up type vxlan id 1 dstport 8472; check", &["warning", "8472/udp"]),
        ("ip address add 10.244.0.50/24 dev uplink; check", &["FAILED", "10.244.0.0/24", "--cluster-cidr"]),
        ("ip route add 10.96.4.0/22 via 198.19.79.2; check", &["FAILED", "10.96.4.0/22", "--service-cidr"]),
        (
            "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }'; check",
            &["note", "inet own in", "tcp dport 6443 accept", "tcp dport 443 accept"],
        ),
        ("check agent --server 127.0.0.1:7443", &["FAILED", "127.0.0.1:7443", "refused"]),
        ("check server --join 198.19.79.9", &["FAILED", "cannot connect to 198.19.79.9:6443"]),
        (&format!("serve; check agent --server 127.0.0.1:7443 --token {foreign_token}"), &["FAILED", "issued the token"]),
        (
            "serve; echo -86400 > /run/clock
            COPEPOD_TEST_CLOCK=/run/clock LD_PRELOAD=$CLOCK \"$COPEPOD\" check agent --server 127.0.0.1:7443 --token $TOKEN",
            &["FAILED", "clock", "behind"],
        ),
    ]);
}

fn condition(cluster: &LabCluster, kind: &str) -> Value {
    let node = cluster.get(&["node", "n1"]);
    node["status"]["conditions"].as_array().unwrap().iter().find(|it| it["type"] == kind).cloned().unwrap_or_default()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_takes_pods_only_once_its_trial_has_passed() {
    let cluster = LabCluster::up(1, 1);
    let containers = cluster.directory().join("n1/containers").display().to_string();
    let files = tempfile::tempdir().unwrap();
    let restart_on_overlay = || {
        let agent = cluster.process("n1");
        kill(Pid::from_raw(agent), Signal::SIGTERM).unwrap();
        cluster.until_ended(agent);
        let overlay = ON_OVERLAY.replace("/run", &files.path().display().to_string()).replace("mkdir", "mkdir -p");
        let script = format!("{overlay} {containers} && exec \"$0\" lab heal n1");
        let mut heal = Command::new("unshare");
        heal.args(["--mount", "--propagation", "slave", "sh", "-c", &script]).arg(program()).env("COPEPOD_LAB", LAB);
        let healed = heal.output().unwrap();
        assert!(healed.status.success(), "{}", text(&healed));
    };
    restart_on_overlay();
    cluster.until("the node is not ready", || condition(&cluster, "Ready")["reason"] == "TrialFailed");
    let why = text(&cluster.try_run(&["why", "node/n1"]));
    assert!(why.contains("overlayfs does not work") && why.contains("ext4"), "{why}");
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until("the pod is refused", || {
        cluster.pods("hello").iter().any(|pod| pod.to_string().contains("Unschedulable"))
    });

    run("nsenter", &["--mount", "--target", &cluster.process("n1").to_string(), "umount", "--lazy", &containers]);
    cluster.until_ready("hello", 1);
    assert_eq!(condition(&cluster, "PodsCannotStart"), Value::Null);

    // A pod that runs is not evicted because no other could start.
    restart_on_overlay();
    cluster
        .until("the node is tainted", || cluster.get(&["node", "n1"])["spec"]["taints"][0]["effect"] == "NoSchedule");
    cluster.until("it says why", || condition(&cluster, "PodsCannotStart")["reason"] == "TrialFailedBesideRunningPods");
    assert_eq!(condition(&cluster, "Ready")["status"], "True");
    assert!(cluster.ok(&["get", "nodes"]).contains(" Ready,PodsCannotStart"));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_behind_nat_publishes_its_public_address_and_serves_at_its_private_one() {
    let settings = beside_program("behind-nat.yaml");
    fs::write(&settings, "agent: {externalAddress: 203.0.113.7}").unwrap();
    let cluster = LabCluster::up_with(1, 1, &["--config", &settings.display().to_string()]);
    cluster.apply(&hello_manifest(1, "hello"));
    let spec =
        json!({"type": "LoadBalancer", "selector": {"app": "hello"}, "ports": [{"port": 8088, "targetPort": 8080}]});
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "outer"}, "spec": spec}).to_string(),
    );
    let published = || cluster.get(&["service", "outer"])["status"]["loadBalancer"]["ingress"].clone();
    cluster.until("the Service has an address", || published().is_array());
    assert_eq!(published(), json!([{"ip": "203.0.113.7", "ipMode": "VIP"}]));
    let private = format!("{}:8088", cluster.node_address("n1"));
    cluster.until("the private address answers", || fetch(&private, "/").is_ok());
}
