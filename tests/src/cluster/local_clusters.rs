//! `copepod up` and `down` on the machines where people try them, and the simulated cluster.

mod simulated;

use std::process::{Command, Stdio};

use super::harness::{LAB, LabCluster, busybox_root, program, text};

/// Sets up a machine with its own mounts, network and processes. `run_pod` starts the pod `box` in the current lab.
const MACHINE: &str = r#"
set -eux
mount -t tmpfs machine /var/lib
mount -t tmpfs machine /run
mkdir /var/lib/copepod
ip link set lo up
cd /run
export HOME=/run/home
copepod() { "$COPEPOD" "$@"; }
trap 'copepod down; COPEPOD_LAB=${COPEPOD_LAB}b copepod down' EXIT
eventually() {
    for _ in $(seq 300); do "$@" && return; sleep 0.3; done
    return 1
}
build_image() { copepod image build copepod.local/box:1 --directory "$BUSYBOX"; }
run_pod() {
    echo '{apiVersion: v1, kind: Pod, metadata: {name: box},
        spec: {containers: [{name: box, image: "copepod.local/box:1", command: [/bin/sleep, "3600"]}]}}' |
        copepod apply -f - --wait --timeout 90s
}
"#;

#[track_caller]
fn on_machine(script: &str) {
    let mut machine = Command::new("unshare");
    machine.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--propagation", "private"]);
    machine.args(["bash", "-c", &format!("{MACHINE}{script}")]).stdin(Stdio::null());
    machine.env("COPEPOD", program()).env("BUSYBOX", busybox_root()).env("COPEPOD_LAB", LAB);
    machine.env_remove("KUBECONFIG").env_remove("SUDO_USER").env_remove("SUDO_UID").env_remove("XDG_STATE_HOME");

    let output = machine.output().expect("unshare runs");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_repeated_up_keeps_the_size_and_the_kind() {
    let cluster = LabCluster::up(1, 1);
    cluster.ok(&["lab", "stop", "s1", "n1"]);

    let said = cluster.ok(&["up"]);
    assert!(said.starts_with("1 server and 1 node are up"), "{said}");
    assert_eq!(cluster.items(&["nodes"]).len(), 1);

    let said = cluster.fails(&["up", "--simulated"]);
    assert!(said.contains("is not simulated"), "{said}");
}

#[test]
#[ignore = "needs root, cluster, pgrep"]
fn down_leaves_another_cluster_and_an_installed_node_alone() {
    on_machine(
        r#"
echo 0 > /proc/sys/net/ipv4/ip_forward
copepod up --servers 1 --nodes 1

# The other cluster's name begins with that of the first.
other() { COPEPOD_LAB=${COPEPOD_LAB}b "$@"; }
other build_image
other copepod up --servers 1 --nodes 1
other run_pod

# This has the arguments of an installed node's DNS process.
mkfifo never
echo 'read line <> never' > dns
sh dns /run/copepod/dns.sock &
until pgrep -f '^sh dns'; do sleep 0.1; done

state() {
    pgrep -f "^sh dns|/${COPEPOD_LAB}b/"
    grep "/${COPEPOD_LAB}b/" /proc/mounts
    ip -o link | cut -d: -f2 | grep "${COPEPOD_LAB}b"
    nft list table ip "copepod_${COPEPOD_LAB}b"
    cat /proc/sys/net/ipv4/ip_forward
}
before=$(state)
copepod down
[ "$before" = "$(state)" ]
other copepod exec box -- echo

# With the record of an installed agent, the last cluster leaves forwarding on.
cp "/run/copepod/${COPEPOD_LAB}b/n1/agent.json" /run/copepod/
other copepod down
pgrep -f '^sh dns'
[ "$(cat /proc/sys/net/ipv4/ip_forward)" = 1 ]
"#,
    );
}

#[test]
#[ignore = "needs root, cluster, python3"]
fn nodes_and_pods_use_the_name_servers_of_the_host() {
    on_machine(
        r#"
# This name server answers every query for an IPv4 address with its second argument.
cat > server.py <<'END'
import socket, sys
server = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(1500)
    question = query[12 : query.index(0, 12) + 5]
    record = bytes.fromhex("c00c 0001 0001 00000001 0004") + socket.inet_aton(sys.argv[2])
    records = [record] if question[-3] == 1 else []
    header = query[:2] + bytes.fromhex(f"8180 0001 {len(records):04x} 0000 0000")
    server.sendto(b"".join([header, question, *records]), client)
END
serve() { python3 server.py "$@" & }
node_resolves() { nsenter --net="/run/netns/copepod-$COPEPOD_LAB-n1" getent ahostsv4 registry.test. | grep "$1"; }
pod_resolves() { copepod exec box -- nslookup -type=a registry.test. | grep "$1"; }

serve 127.0.0.53 192.0.2.1
echo nameserver 127.0.0.53 > resolv.conf
mkdir upper work
mount -t overlay etc -o lowerdir=/etc,upperdir=upper,workdir=work /etc
cp --remove-destination resolv.conf /etc/resolv.conf

build_image
copepod up --servers 1 --nodes 1
run_pod
eventually node_resolves 192.0.2.1
eventually pod_resolves 192.0.2.1

serve 127.0.0.11 192.0.2.2
echo nameserver 127.0.0.11 > /etc/resolv.conf
eventually node_resolves 192.0.2.2

# Members have no route to this one.
ip address add 2001:db8::53/128 dev lo nodad
serve 2001:db8::53 192.0.2.3
echo nameserver 2001:db8::53 > /etc/resolv.conf
eventually node_resolves 192.0.2.3
"#,
    );
}

#[test]
#[ignore = "needs root, cluster"]
fn a_container_needs_privileges_but_no_disk_of_its_own() {
    on_machine(
        r#"
mkdir lower upper work
mount -t overlay root -o lowerdir=lower,upperdir=upper,workdir=work /var/lib/copepod

unprivileged() { setpriv --bounding-set -sys_admin,-net_admin --inh-caps -all "$COPEPOD" "$@"; }
if unprivileged up 2> said; then exit 1; fi
grep CAP_SYS_ADMIN said
grep 'copepod up --simulated' said
[ -z "$(ls -A /var/lib/copepod)" ]
unprivileged down

build_image
copepod up --servers 1 --nodes 1
run_pod
copepod down
[ -z "$(ls -A /var/lib/copepod)" ]
"#,
    );
}
