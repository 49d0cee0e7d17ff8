//! Dual-stack clusters: one that adds IPv6 while it runs, and one whose machines have nothing else.

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, fetch, string, text};

/// A pod on each node that answers with the node's name.
fn start_web(cluster: &LabCluster, app: &str, n_nodes: usize) -> Vec<Value> {
    cluster.apply(&format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: {app}}}, spec: {{selector: {{matchLabels: {{app: {app}}}}},
          template: {{metadata: {{labels: {{app: {app}}}}}, spec: {{terminationGracePeriodSeconds: 0, containers: [
            {{name: c, image: '{BUSYBOX}', args: [-c, 'echo $NODE > /tmp/index.html; exec busybox httpd -f -h /tmp'],
              env: [{{name: NODE, valueFrom: {{fieldRef: {{fieldPath: spec.nodeName}}}}}}]}}]}}}}}}}}"
    ));
    cluster.until_ready(app, n_nodes);
    let mut pods = cluster.pods(app);
    pods.sort_by_key(|pod| string(&pod["spec"]["nodeName"]));
    pods
}

fn service(name: &str, more: Value) -> String {
    let mut spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    more.as_object().into_iter().flatten().for_each(|(field, value)| spec[field] = value.clone());
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}).to_string()
}

fn run_in(cluster: &LabCluster, pod: &Value, script: &str) -> String {
    text(&cluster.try_run(&["exec", &string(&pod["metadata"]["name"]), "--", "sh", "-c", script]))
}

fn until_answer(cluster: &LabCluster, from: &Value, address: &Value, expected: &str) {
    let host = string(address);
    let url = if host.contains(':') { format!("http://[{host}]/") } else { format!("http://{host}/") };
    let script = format!("busybox timeout 5 wget -qO- '{url}'");
    cluster.until(&format!("{url} answers {expected}"), || run_in(cluster, from, &script).trim() == expected);
}

fn ipv6(pod: &Value) -> &Value {
    &pod["status"]["podIPs"][1]["ip"]
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_running_cluster_adds_ipv6_and_a_service_cidr() {
    // n1 and n2 share a link. n3 is reached through WireGuard.
    let cluster = LabCluster::up_with_encryption("between-links", 3, &["--nat", "1"]);
    let old = start_web(&cluster, "old", 3);
    let dual = service("web", json!({"ipFamilyPolicy": "RequireDualStack"}));
    assert!(text(&cluster.try_apply(&dual)).contains("not configured for dual-stack"));
    cluster.kubectl(
        r#"patch servicecidr kubernetes --type merge -p {"spec":{"cidrs":["10.96.0.0/16","fd00:10:96::/112"]}}"#,
    );
    let more =
        "{apiVersion: networking.k8s.io/v1, kind: ServiceCIDR, metadata: {name: more}, spec: {cidrs: [10.97.0.0/24]}}";
    cluster.apply(more);
    cluster.until("the nodes have both ranges", || {
        ["n1", "n2", "n3"].iter().all(|node| {
            let ranges = std::fs::read_to_string(cluster.directory().join(node).join("added-ranges"));
            ranges.is_ok_and(|ranges| ranges.lines().count() == 3)
        })
    });
    let web = start_web(&cluster, "web", 3);
    for (from, to) in [(0, 1), (0, 2), (2, 1)] {
        until_answer(&cluster, &web[from], ipv6(&web[to]), &format!("n{}", to + 1));
    }
    until_answer(&cluster, &old[0], &old[2]["status"]["podIP"], "n3");
    assert!(cluster.pods("old").iter().all(|pod| pod["status"]["containerStatuses"][0]["restartCount"] == 0));

    cluster.apply(&dual);
    cluster.apply(&service("far", json!({"clusterIP": "10.97.0.7"})));
    let addresses = cluster.get(&["service", "web"])["spec"]["clusterIPs"].clone();
    for address in [&addresses[0], &addresses[1], &json!("10.97.0.7")] {
        // The pod itself, too.
        ["n1", "n3"].iter().for_each(|node| until_answer(&cluster, &web[0], address, node));
    }
    let asked = "nslookup -type=AAAA web.default.svc.cluster.local";
    cluster
        .until("the name has the IPv6 address", || run_in(&cluster, &web[0], asked).contains(&string(&addresses[1])));

    policies_hold_for_ipv6(&cluster, &web);

    cluster.kubectl("delete servicecidr more --wait=false");
    let reason = || cluster.get(&["servicecidr", "more"])["status"]["conditions"][0]["reason"].clone();
    cluster.until("the range waits for its Service", || reason() == "Terminating");
    cluster.kubectl("delete service far");
    cluster.until("the range is gone", || cluster.get(&["servicecidr", "more"]).is_null());
}

fn policies_hold_for_ipv6(cluster: &LabCluster, web: &[Value]) {
    let allow = |peers: Value| {
        let spec = json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": [{"from": peers}]});
        let metadata = json!({"name": "web"});
        let policy =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
        cluster.apply(&policy.to_string());
    };
    let block = format!("{}/128", string(ipv6(&web[2])));
    allow(json!([{"ipBlock": {"cidr": "0.0.0.0/0"}}, {"ipBlock": {"cidr": block}}]));
    let script = format!("busybox timeout 2 wget -qO- 'http://[{}]/' || echo closed", string(ipv6(&web[1])));
    cluster.until("the policy keeps n1's pod out", || run_in(cluster, &web[0], &script).contains("closed"));
    until_answer(cluster, &web[2], ipv6(&web[1]), "n2");
    until_answer(cluster, &web[0], &web[1]["status"]["podIP"], "n2");
    allow(json!([{"podSelector": {"matchLabels": {"app": "web"}}}]));
    until_answer(cluster, &web[0], ipv6(&web[1]), "n2");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn machines_without_ipv4_are_servers_and_nodes() {
    let cluster = LabCluster::up_with(1, 2, &["--ipv6", "only"]);
    let web = start_web(&cluster, "web", 2);
    for address in [&web[1]["status"]["podIP"], ipv6(&web[1])] {
        until_answer(&cluster, &web[0], address, "n2");
    }
    let api = "busybox nc -w 5 $KUBERNETES_SERVICE_HOST 443 < /dev/null && echo reached";
    cluster.until("a pod reaches the API", || run_in(&cluster, &web[0], api).contains("reached"));

    cluster.apply(&service("web", json!({"type": "LoadBalancer", "ipFamilyPolicy": "PreferDualStack"})));
    let listed = || cluster.get(&["service", "web"])["status"]["loadBalancer"]["ingress"].clone();
    cluster.until("the load balancer has the nodes' addresses", || !listed()[1].is_null());
    let node_port = cluster.get(&["service", "web"])["spec"]["ports"][0]["nodePort"].clone();
    for address in [json!(80), node_port].map(|port| format!("[{}]:{port}", string(&listed()[0]["ip"]))) {
        for node in ["n1", "n2"] {
            cluster.until(&format!("{node} answers at {address}"), || fetch(&address, "/").as_deref() == Ok(node));
        }
    }

    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
        "spec": {"defaultBackend": backend},
    });
    let node = string(&listed()[1]["ip"]);
    cluster.kubectl("delete service web");
    cluster.apply(&service("web", json!({"ipFamilies": ["IPv6"]})));
    cluster.apply(&ingress.to_string());
    cluster.until("the gateway reaches an IPv6 Service", || fetch(&format!("[{node}]:80"), "/").as_deref() == Ok("n1"));

    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: host-port}}, spec: {{nodeName: n2, terminationGracePeriodSeconds: 0,
          containers: [{{name: c, image: '{BUSYBOX}', ports: [{{containerPort: 80, hostPort: 8088}}],
            args: [-c, 'echo here > /tmp/index.html; exec busybox httpd -f -h /tmp']}}]}}}}"
    ));
    cluster.until("a host port answers", || fetch(&format!("[{node}]:8088"), "/").as_deref() == Ok("here"));
}
