//! A cluster with a configuration file instead of the defaults, as machines have in /etc/copepod/config.yaml.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, beside_program, fetch, hello_manifest, string, text};

const SETTINGS: &str = "\
server:
  clusterCIDR: 10.42.0.0/20
  nodeCIDRMaskSize: 26
  serviceCIDR: 10.43.0.0/24
  serviceNodePortRange: 31000-31099
  clusterDomain: corp.test
  certSANs: [api.corp.test, 192.0.2.9]
agent:
  maxPods: 17
  systemReserved: {cpu: 100m}
  nodeLabels: {zone: a}
  registerWithTaints:
    - {key: example.com/new, value: node, effect: PreferNoSchedule}
";

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_cluster_with_ranges_a_domain_and_nodes_of_its_own() {
    let file = beside_program("settings.yaml");
    fs::write(&file, SETTINGS).expect("written");
    let cluster = LabCluster::up_with(2, 2, &["--config", &file.display().to_string()]);

    // Both nodes have got the cluster's network from the servers, and both servers allocate from the same ranges.
    cluster.apply(&hello_manifest(2, "hello").replace("30080", "31080"));
    cluster.until_ready("hello", 2);
    let service = string(&cluster.get(&["service", "hello"])["spec"]["clusterIP"]);
    assert!(service.starts_with("10.43.0."), "{service}");
    for pod in cluster.pods("hello") {
        assert!(string(&pod["status"]["podIP"]).starts_with("10.42.0."), "{pod}");
    }
    for node in ["n1", "n2"] {
        let node = format!("{}:31080", cluster.node_address(node));
        cluster.until("the node port leads to a pod", || fetch(&node, "/").is_ok());
    }

    let script = "until wget -qO- http://hello.default.svc.corp.test/ && wget -qO- http://hello/; do sleep 1; done; \
                  echo api=$KUBERNETES_SERVICE_HOST; nslookup kubernetes.default.svc.corp.test; cat /etc/resolv.conf";
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "asker"},
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": BUSYBOX, "args": ["-c", script]}]},
    });
    cluster.apply(&pod.to_string());
    cluster.until("the pod has asked", || cluster.get(&["pod", "asker"])["status"]["phase"] == "Succeeded");
    let said = cluster.kubectl("logs asker");
    for expected in
        ["hello from hello-", "api=10.43.0.1", "nameserver 10.43.0.10", "default.svc.corp.test svc.corp.test"]
    {
        assert!(said.contains(expected), "{expected}\n{said}");
    }

    let node = cluster.get(&["node", "n1"]);
    let amount = |of: &str, name: &str| string(&node["status"][of][name]);
    assert_eq!((amount("capacity", "pods"), &node["metadata"]["labels"]["zone"]), ("17".to_owned(), &json!("a")));
    assert_ne!(amount("capacity", "cpu"), amount("allocatable", "cpu"));
    let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
    assert!(taints.any(|taint| taint["key"] == "example.com/new" && taint["effect"] == "PreferNoSchedule"), "{node}");

    // Programs that verify service account tokens find the keys under a name in this cluster's domain.
    let issuer = cluster.kubectl("get --raw /.well-known/openid-configuration");
    assert!(issuer.contains("https://kubernetes.default.svc.corp.test/openid/v1/jwks"), "{issuer}");

    // The server's certificate is valid for the additional names.
    for (name, is_known) in [("api.corp.test", true), ("192.0.2.9", true), ("api.other.test", false)] {
        let output = cluster.try_kubectl(&[&format!("--tls-server-name={name}"), "get", "nodes"]);
        assert_eq!(output.status.success(), is_known, "{name}: {}", text(&output));
    }

    // Settings that all objects depend on cannot be changed later.
    let kept: Value = cluster.get(&["configmap", "copepod-network", "-n", "kube-system"]);
    assert_eq!((&kept["immutable"], &kept["data"]["clusterDomain"]), (&json!(true), &json!("corp.test")));
    let refused = cluster.fails(&["delete", "configmap", "copepod-network", "-n", "kube-system"]);
    assert!(refused.contains("cannot be deleted"), "{refused}");
    cluster.ok(&["lab", "stop", "s1"]);
    let data_dir = cluster.directory().join("s1").display().to_string();
    let begin =
        ["server", "--name", "s1", "--advertise", "127.0.0.1:9", "--data-dir", &data_dir, "--config", "/dev/null"];
    let refused = cluster.fails(&[&begin[..], &["--cluster-cidr", "10.50.0.0/16"]].concat());
    for expected in ["clusterCIDR is 10.42.0.0/20 in this cluster", "another --data-dir"] {
        assert!(refused.contains(expected), "{refused}");
    }
}
