//! Services at addresses of their own, asked for by a machine that is not part of the cluster.

use std::{net::SocketAddr, process::Command};

use serde_json::Value;

use crate::cluster::harness::{LAB, LabCluster, hello_manifest, run, string, text};

/// A machine on the cluster's network, with a network namespace as its nodes have one.
struct OutsideClient {
    /// The first three bytes of all addresses there.
    network: String,
    /// The same for IPv6, up to the `::`.
    ipv6_network: String,
}

impl OutsideClient {
    const NAMESPACE: &str = "client";

    fn connect(cluster: &LabCluster) -> OutsideClient {
        let network = cluster.node_address("n1").rsplit_once('.').expect("an address").0.to_owned();
        let (namespace, link) = (Self::namespace(Self::NAMESPACE), Self::link());
        let mut ipv6_network = None;
        cluster.until("the node has an IPv6 address", || {
            let ipv6 = string(&cluster.get(&["node", "n1"])["status"]["addresses"][1]["address"]);
            ipv6_network = ipv6.split_once("::").map(|(network, _)| network.to_owned());
            ipv6_network.is_some()
        });
        let client = OutsideClient { network, ipv6_network: ipv6_network.expect("found") };
        run("ip", &["netns", "add", &namespace]);
        run("ip", &["link", "add", &link, "type", "veth", "peer", "name", "eth0", "netns", &namespace]);
        run("ip", &["link", "set", &link, "master", &format!("cpd-{LAB}"), "up"]);
        cluster.in_namespace(Self::NAMESPACE, &["ip", "addr", "add", &client.address("99/24"), "dev", "eth0"]);
        let ipv6 = client.ipv6_address("999/64");
        cluster.in_namespace(Self::NAMESPACE, &["ip", "addr", "add", &ipv6, "dev", "eth0", "nodad"]);
        cluster.in_namespace(Self::NAMESPACE, &["ip", "link", "set", "eth0", "up"]);
        client
    }

    fn namespace(member: &str) -> String {
        format!("copepod-{LAB}-{member}")
    }

    fn link() -> String {
        format!("cpd{LAB}-client")
    }

    fn address(&self, last: &str) -> String {
        format!("{}.{last}", self.network)
    }

    fn ipv6_address(&self, last: &str) -> String {
        format!("{}::{last}", self.ipv6_network)
    }

    fn output(member: &str, command: &[&str]) -> String {
        let mut entered = Command::new("ip");
        entered.args(["netns", "exec", &Self::namespace(member)]).args(command).env_remove("http_proxy");
        text(&entered.output().expect("ip is installed"))
    }

    /// Whether the service answers at an address and port.
    fn is_answered(&self, address: &str, port: u16) -> bool {
        let url = format!("http://{}/", SocketAddr::new(address.parse().expect("an address"), port));
        Self::output(Self::NAMESPACE, &["curl", "-s", "--max-time", "2", &url]).starts_with("hello from")
    }

    /// The node that answers when the client asks anew where an address is.
    fn answering_node(&self, address: &str) -> Option<String> {
        Self::output(Self::NAMESPACE, &["ip", "neigh", "flush", "all"]);
        self.is_answered(address, 80);
        let neighbour = Self::output(Self::NAMESPACE, &["ip", "neigh", "show", address]);
        let mac = neighbour.split_whitespace().skip_while(|word| *word != "lladdr").nth(1)?.to_owned();
        let nodes = ["n1", "n2", "n3"].into_iter();
        nodes.map(str::to_owned).find(|node| Self::output(node, &["cat", "/sys/class/net/eth0/address"]).trim() == mac)
    }
}

impl Drop for OutsideClient {
    fn drop(&mut self) {
        for arguments in [["link", "del", &Self::link()], ["netns", "del", &Self::namespace(Self::NAMESPACE)]] {
            let _ = Command::new("ip").args(arguments).output();
        }
    }
}

fn announcer(cluster: &LabCluster, service: &str) -> String {
    string(&cluster.get(&["service", service])["metadata"]["annotations"]["copepod.io/announced-by"])
}

fn address(service: &Value) -> String {
    string(&service["status"]["loadBalancer"]["ingress"][0]["ip"])
}

#[test]
#[ignore = "needs root, cluster"]
fn a_service_keeps_its_own_address_when_the_node_that_announces_it_dies() {
    let cluster = LabCluster::up_with(1, 3, &["--ipv6"]);
    let client = OutsideClient::connect(&cluster);
    let service = |name: &str, port: u16| {
        format!(
            "
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  selector: {{app: hello}}
  ports: [{{port: {port}, targetPort: http}}]
"
        )
    };
    let range = format!("{}-{}", client.address("200"), client.address("209"));
    let (ipv6_range, web6) = (client.ipv6_address("200/120"), client.ipv6_address("200"));
    let pool = format!(
        "
apiVersion: copepod.io/v1
kind: AddressPool
metadata: {{name: home}}
spec: {{addresses: [{range}, '{ipv6_range}']}}
"
    );
    cluster.apply(&hello_manifest(3, "hello"));
    cluster.apply(&pool);
    // Both ports are in use on the nodes themselves.
    cluster.apply(&format!("{}{}", service("web", 80), service("git", 22)));
    cluster.until_ready("hello", 3);
    cluster.until("services have addresses", || {
        ["web", "git"].iter().all(|name| !address(&cluster.get(&["service", name])).is_empty())
    });
    let [web, git] = ["web", "git"].map(|name| address(&cluster.get(&["service", name])));
    // The Service that asked first gets the first address.
    assert_eq!([&*web, &*git], [client.address("200"), client.address("201")]);
    cluster.until("both are reached", || {
        client.is_answered(&web, 80) && client.is_answered(&web6, 80) && client.is_answered(&git, 22)
    });
    let first = announcer(&cluster, "web");
    assert_ne!(first, announcer(&cluster, "git"), "nodes share the work");
    let is_answered_by = |node: &str| [&web, &web6].iter().all(|it| client.answering_node(it).as_deref() == Some(node));
    assert!(is_answered_by(&first));
    let told = cluster.ok(&["why", "service/web"]);
    assert!(told.contains(&format!("node {first} announces {web}, {web6}")), "{told}");

    cluster.ok(&["lab", "stop", &first]);
    cluster.until("another node announces it", || announcer(&cluster, "web") != first);
    cluster.until("it is reached again", || client.is_answered(&web, 80) && client.is_answered(&web6, 80));
    let second = announcer(&cluster, "web");
    assert!(is_answered_by(&second));

    // The next one is cut off from the server alone. It hears the other, and gives way.
    let server = client.address("11");
    let cut = format!(
        "table ip cut {{ chain received {{ type filter hook input priority 0; ip saddr {server} drop; }}; \
         chain sent {{ type filter hook output priority 0; ip daddr {server} drop; }}; }}"
    );
    cluster.in_namespace(&second, &["nft", &cut]);
    cluster.until("a third node announces it", || announcer(&cluster, "web") != second);
    let third = announcer(&cluster, "web");
    cluster.until("only that one answers", || (0..5).all(|_| is_answered_by(&third)));
    cluster.in_namespace(&second, &["nft", "delete table ip cut"]);
    cluster.ok(&["lab", "heal"]);

    // Whoever drains a node leaves it running.
    cluster.until("all nodes are ready", || {
        let nodes = cluster.ok(&["get", "nodes"]);
        nodes.matches(" Ready").count() == 3
    });
    cluster.ok(&["cordon", &third]);
    cluster.until("a node that stays announces it", || announcer(&cluster, "web") != third);
    cluster.until("it answers", || is_answered_by(&announcer(&cluster, "web")));
}
