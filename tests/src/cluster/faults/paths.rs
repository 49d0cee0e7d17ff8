//! Paths between nodes of one subnet that stop carrying pod traffic.

use std::time::Duration;

use crate::cluster::harness::{LabCluster, string, within};

/// A fallback and its end each take some rounds of probes.
const VERDICT_MAX: Duration = Duration::from_secs(240);

#[test]
#[ignore = "long: waits for probes to fail, to fall back, to fail there too, and to succeed; needs root, cluster"]
fn a_plain_path_that_fails_falls_back_to_wireguard_is_reported_and_comes_back() {
    let cluster = LabCluster::up_with_encryption("between-links", 2, &["--ipv6"]);
    let why = || cluster.ok(&["why", "node/n1"]);
    let until_row = |words: [&str; 2]| {
        let has_row = || why().lines().any(|line| words.iter().all(|word| line.contains(word)));
        assert!(within(VERDICT_MAX, has_row), "no row with {words:?}: {}", why());
    };
    let reason = || {
        let node = cluster.get(&["node", "n1"]);
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        conditions.find(|it| it["type"] == "NetworkUnavailable").map(|it| string(&it["reason"])).unwrap_or_default()
    };
    let drop_at_n2 = |rule: &str| {
        let chain = format!("chain c {{ type filter hook prerouting priority -450; {rule} drop; }}");
        cluster.in_namespace("n2", &["nft", &format!("table inet faults {{ {chain}; }}")]);
    };
    until_row(["routed", "IPv4 ok, IPv6 ok"]);

    drop_at_n2("udp dport 8472");
    until_row(["WireGuard", "IPv4 ok, IPv6 ok"]);

    drop_at_n2("iifname cpwire");
    assert!(within(VERDICT_MAX, || reason() == "PeersUnreachable"), "{}", why());

    cluster.in_namespace("n2", &["nft", "delete table inet faults"]);
    until_row(["routed", "IPv4 ok, IPv6 ok"]);
    cluster.until("the condition ends", || reason() == "PodsAreConnected");

    cluster.ok(&["lab", "stop", "n2"]);
    until_row(["routed", "the node is down"]);
    assert_eq!(reason(), "PodsAreConnected");
    // Other problems may be real, such as a full disk of this machine.
    let report = why();
    let (problems, _) = report.split_once("pod traffic to other nodes").expect("a table of paths");
    assert!(!problems.contains("n2"), "{report}");
}
