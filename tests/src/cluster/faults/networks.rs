//! Nodes in networks that do not route pod addresses, load balancers in front of nodes, and Services without a server.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    process::Stdio,
};

use crate::cluster::harness::{LabCluster, fetch, hello_manifest, run, string};

const OUTSIDE: &str = "203.0.113.7";

/// The nodes whose pods answer requests to this node's port.
fn answering(cluster: &LabCluster, node: &str) -> Vec<String> {
    let address = format!("{}:30080", cluster.node_address(node));
    let mut nodes: Vec<String> = (0..20).filter_map(|_| fetch(&address, "/").ok()).collect();
    nodes = nodes.iter().filter_map(|answer| answer.rsplit(' ').next()).map(str::to_owned).collect();
    nodes.sort();
    nodes.dedup();
    nodes
}

#[test]
#[ignore = "needs root, cluster, iptables-nft"]
fn unencrypted_pods_reach_each_other_past_firewalls_and_through_clouds() {
    let cluster = LabCluster::up_with_encryption("never", 2, &[]);
    // As in clouds: the network drops packets whose source is not the machine's own address.
    let cloud = "table ip cloud { chain sent { type filter hook postrouting priority 300; \
                 oifname \"eth0\" ip saddr 10.244.0.0/16 drop; }; }";
    for node in ["n1", "n2"] {
        cluster.in_namespace(node, &["nft", cloud]);
        cluster.in_namespace(node, &["iptables-nft", "-P", "FORWARD", "DROP"]);
    }
    // Restart the agents, so that they find this network when they start.
    cluster.ok(&["lab", "stop", "n1", "n2"]);
    cluster.ok(&["up", "--servers", "1", "--nodes", "2"]);
    cluster.apply(&hello_manifest(2, "hello"));
    cluster.until_ready("hello", 2);
    for node in ["n1", "n2"] {
        cluster.until("pods of both nodes answer", || answering(&cluster, node) == ["n1", "n2"]);
    }
    cluster.until("the node says that its network is available", || {
        let node = cluster.get(&["nodes", "n1"]);
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| condition["type"] == "NetworkUnavailable" && condition["status"] == "False")
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn a_load_balancer_finds_the_nodes_that_have_pods() {
    let cluster = LabCluster::up(1, 2);
    let balanced =
        format!("type: LoadBalancer\n  externalTrafficPolicy: Local\n  externalIPs: [{OUTSIDE}]\n  selector");
    cluster.apply(&hello_manifest(1, "hello").replace("type: NodePort\n  selector", &balanced));
    cluster.until_ready("hello", 1);
    let own = string(&cluster.ready_pods("hello")[0]["spec"]["nodeName"]);
    let port = cluster.get(&["service", "hello"])["spec"]["healthCheckNodePort"].as_u64().expect("a port to ask at");
    cluster.until("the node of the pod says that it has one, and the other that it has none", || {
        let has_pod = |node: &str| fetch(&format!("{}:{port}", cluster.node_address(node)), "/").is_ok();
        ["n1", "n2"].iter().all(|node| has_pod(node) == (own == *node))
    });
    // As if the node had announced the address. The route is removed with the lab's bridge.
    run("ip", &["route", "replace", OUTSIDE, "via", &cluster.node_address(&own)]);
    let answer = fetch(&format!("{OUTSIDE}:80"), "/").expect("the service is at its external address");
    assert!(answer.ends_with(&own), "{answer}");
    let health = fetch(&format!("{}:10256", cluster.node_address("n1")), "/healthz").expect("the node is well");
    assert!(health.contains("lastUpdated"), "{health}");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn requests_stay_in_their_zone_while_it_has_pods() {
    let cluster = LabCluster::up(1, 3);
    let near = "type: NodePort\n  trafficDistribution: PreferSameZone\n  selector";
    cluster.kubectl("cordon n3");
    cluster.apply(&hello_manifest(2, "hello").replace("type: NodePort\n  selector", near));
    cluster.until_ready("hello", 2);
    for (node, zone) in [("n1", "a"), ("n2", "b")] {
        cluster.kubectl(&format!("label node {node} topology.kubernetes.io/zone={zone}"));
    }
    for (zone, expected) in [("a", &["n1"][..]), ("c", &["n1", "n2"]), ("b", &["n2"])] {
        cluster.kubectl(&format!("label node n3 --overwrite topology.kubernetes.io/zone={zone}"));
        cluster.until(&format!("{expected:?} answer in the zone {zone}"), || answering(&cluster, "n3") == expected);
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn without_a_server_a_service_skips_a_dead_node_and_finds_its_pods_after_a_reboot() {
    // The handshake with a node behind NAT usually needs a server.
    for flags in [&[][..], &["--nat", "1"]] {
        let cluster = LabCluster::up_with(1, 2, flags);
        cluster.apply(&hello_manifest(2, "hello"));
        cluster.until_ready("hello", 2);

        let address = format!("{}:30080", cluster.node_address("n1"));
        let until_all_answers_come_from = |nodes: &[&str]| {
            cluster.until(&format!("all requests are answered by {nodes:?}"), || {
                let answers: Result<BTreeSet<String>, _> = (0..30).map(|_| fetch(&address, "/")).collect();
                answers.is_ok_and(|answers| {
                    answers.len() == nodes.len() && nodes.iter().all(|node| answers.iter().any(|it| it.ends_with(node)))
                })
            });
        };
        until_all_answers_come_from(&["n1", "n2"]);

        cluster.ok(&["lab", "stop", "s1"]);
        cluster.ok(&["lab", "stop", "n2"]);
        until_all_answers_come_from(&["n1"]);

        cluster.ok(&["lab", "stop", "n1"]);
        cluster.ok(&["lab", "heal", "n1"]);
        until_all_answers_come_from(&["n1"]);

        cluster.ok(&["lab", "heal", "n2"]);
        cluster.ok(&["lab", "heal", "s1"]);
        cluster.until("the server answers", || cluster.try_run(&["get", "nodes"]).status.success());
        cluster.ok(&["scale", "deployment/hello", "--replicas", "0"]);
        cluster.until("the pods are gone", || cluster.pods("hello").is_empty());
        cluster.ok(&["scale", "deployment/hello", "--replicas", "2"]);
        until_all_answers_come_from(&["n1", "n2"]);
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_reboot_withdraws_an_address_that_still_answers() {
    let cluster = LabCluster::up(1, 2);
    cluster.apply(&hello_manifest(1, "hello").replace("type: NodePort", "type: LoadBalancer"));
    cluster.until_ready("hello", 1);

    let [staying, leaving] = ["n1", "n2"].map(|node| cluster.node_address(node));
    let until_listed = |addresses: &[&String]| {
        cluster.until(&format!("the Service lists {addresses:?}"), || {
            let service = cluster.get(&["service", "hello"]);
            let entries = service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
            entries.map(|entry| string(&entry["ip"])).eq(addresses.iter().copied().cloned())
        });
    };
    until_listed(&[&staying, &leaving]);

    cluster.ok(&["annotate", "service", "hello", "external-dns.kubernetes.io/ttl=9m"]);
    let mut reboot = cluster.command(&["reboot", "n2", "--yes"]);
    let mut client = reboot.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut progress = BufReader::new(client.stderr.take().expect("piped")).lines().map_while(Result::ok);
    assert!(progress.any(|line| line.contains("its address is withdrawn first")));
    assert!(progress.any(|line| line.contains("waiting for the DNS records")));
    until_listed(&[&staying]);
    fetch(&format!("{leaving}:80"), "/").expect("the withdrawn address answers");

    cluster.ok(&["reboot", "--cancel"]);
    client.wait().expect("it ends");
    until_listed(&[&staying, &leaving]);
    assert!(!cluster.log("n2").contains("to simulate a reboot"));

    cluster.ok(&["annotate", "service", "hello", "external-dns.kubernetes.io/ttl-"]);
    cluster.ok(&["reboot", "n2", "--yes"]);
    until_listed(&[&staying, &leaving]);
}
