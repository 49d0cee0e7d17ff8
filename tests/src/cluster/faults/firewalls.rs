//! A local cluster on a machine whose firewall drops forwarded packets by default, as Docker, ufw and firewalld set it
//! up.

use std::process::{Command, Stdio};

use crate::cluster::harness::{LAB, program, text};

/// Runs the test in a network namespace, so that the machine's own firewall stays as it is. `world` is a neighbour that
/// the lab can reach, and that must not reach the lab.
const MACHINE: &str = r#"
set -eu
mount --make-rprivate /
groups=$(mktemp -d)
mount --rbind /sys/fs/cgroup "$groups"
mount -t sysfs sys /sys
mount --rbind "$groups" /sys/fs/cgroup
mkdir -p /run/netns
mount -t tmpfs names /run/netns
ip link set lo up
ip netns add world
ip link add outside type veth peer name eth0 netns world
ip addr add 192.0.2.1/24 dev outside
ip link set outside up
ip -n world addr add 192.0.2.2/24 dev eth0
ip -n world link set eth0 up
ip -n world route add default via 192.0.2.1

iptables-nft -P FORWARD DROP
iptables-legacy -P FORWARD DROP || echo "this kernel has no older tables"
nft -f - <<RULES
table inet firewall {
    chain zones { iifname "outside" reject; }
    chain through { type filter hook forward priority 10; policy accept; ct state established accept; jump zones; reject; }
}
RULES
rules() { nft --stateless list ruleset; iptables-legacy -S || true; }
before=$(rules)

echo 0 > /proc/sys/net/ipv4/ip_forward
trap '"$COPEPOD" down; COPEPOD_LAB=${COPEPOD_LAB}b "$COPEPOD" down' EXIT
"$COPEPOD" up --servers 1 --nodes 1
node="ip netns exec copepod-$COPEPOD_LAB-n1"
$node busybox ping -c 1 -w 10 192.0.2.2
address=$($node ip -4 -o addr show dev eth0 | sed 's/.* inet \([0-9.]*\).*/\1/')
if ip netns exec world busybox ping -c 1 -w 1 "$address"; then
    echo "neighbours reach the lab"
    exit 1
fi
# Once more, as after a firewall has begun anew.
iptables-nft -F FORWARD
"$COPEPOD" up --servers 1 --nodes 1
$node busybox ping -c 1 -w 10 192.0.2.2
# Another lab begins later and ends later: the machine forwards for as long as one of them is there.
COPEPOD_LAB=${COPEPOD_LAB}b "$COPEPOD" up --servers 1 --nodes 0
"$COPEPOD" down
ip netns exec "copepod-${COPEPOD_LAB}b-s1" busybox ping -c 1 -w 10 192.0.2.2
COPEPOD_LAB=${COPEPOD_LAB}b "$COPEPOD" down
after=$(rules)
[ "$before" = "$after" ] || { echo "left behind: $after"; exit 1; }
echo "all is well"
"#;

#[test]
#[ignore = "needs root, cluster"]
fn a_cluster_comes_up_where_others_drop_what_passes_the_machine() {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "sh", "-c", MACHINE]).stdin(Stdio::null());
    command.env("COPEPOD", program()).env("COPEPOD_LAB", LAB).env("KUBECONFIG", "/dev/null");
    let output = command.output().expect("util-linux is installed");
    let said = text(&output);
    assert!(output.status.success() && said.contains("all is well"), "{said}");
}
