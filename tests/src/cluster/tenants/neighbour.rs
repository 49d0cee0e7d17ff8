//! team-b: an ordinary team, which must not notice what team-a writes.

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, HELLO, LabCluster, fetch, is_ready, string};

/// The host that `fetch` names.
pub const HOST: &str = "test";

const NAMESPACE: &str = "team-b";

pub struct Neighbour<'c> {
    cluster: &'c LabCluster,
    gateway: String,
}

impl<'c> Neighbour<'c> {
    /// Starts two clients, and claims the host.
    pub fn settle(cluster: &'c LabCluster) -> Neighbour<'c> {
        cluster.kubectl(&format!("create namespace {NAMESPACE}"));
        let neighbour = Neighbour { cluster, gateway: format!("{}:80", cluster.node_address("n1")) };
        for name in ["friend", "stranger"] {
            neighbour.start(name, json!({"name": "c", "image": BUSYBOX, "command": ["sleep", "86400"]}));
        }
        neighbour.serve("first");
        neighbour
    }

    /// A new pod starts, its new Ingress is served, and its new NetworkPolicy is enforced.
    pub fn check(&self, round: usize) {
        let name = format!("web{round}");
        let address = self.serve(&name);
        let script = format!("echo GET / | busybox nc -w 1 {address} 8080 >/tmp/answer && echo open || echo closed");
        let sees = |client: &str, word: &str| {
            let output = self.cluster.try_run(&["exec", "-n", NAMESPACE, client, "--", "sh", "-c", &script]);
            String::from_utf8_lossy(&output.stdout).trim() == word
        };
        self.cluster.until("team-b's pods reach each other", || sees("stranger", "open"));
        let selector = |app: &str| json!({"matchLabels": {"app": app}});
        let spec =
            json!({"podSelector": selector(&name), "ingress": [{"from": [{"podSelector": selector("friend")}]}]});
        self.apply("networking.k8s.io/v1", "NetworkPolicy", &name, spec);
        self.cluster
            .until("team-b's NetworkPolicy is enforced", || sees("stranger", "closed") && sees("friend", "open"));
        self.cluster.ok(&["delete", "pod", &name, "-n", NAMESPACE, "--no-wait"]);
    }

    /// Serves a path of the host from a new pod, and returns the pod's address.
    fn serve(&self, name: &str) -> String {
        let address =
            self.start(name, json!({"name": "c", "image": HELLO, "env": [{"name": "GREETING", "value": name}]}));
        self.apply("v1", "Service", name, json!({"selector": {"app": name}, "ports": [{"port": 8080}]}));
        let (path, backend) = (format!("/{name}"), json!({"service": {"name": name, "port": {"number": 8080}}}));
        let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
        self.apply(
            "networking.k8s.io/v1",
            "Ingress",
            name,
            json!({"rules": [{"host": HOST, "http": {"paths": paths}}]}),
        );
        let is_served = || fetch(&self.gateway, &path).is_ok_and(|body| body.starts_with(name));
        self.cluster.until("team-b's Ingress is served", is_served);
        address
    }

    fn start(&self, name: &str, container: Value) -> String {
        self.apply("v1", "Pod", name, json!({"terminationGracePeriodSeconds": 0, "containers": [container]}));
        let get = || self.cluster.get(&["pod", name, "-n", NAMESPACE]);
        self.cluster.until("team-b's pod starts", || is_ready(&get()));
        string(&get()["status"]["podIP"])
    }

    fn apply(&self, api_version: &str, kind: &str, name: &str, spec: Value) {
        let mut metadata = json!({"name": name, "namespace": NAMESPACE, "labels": {"app": name}});
        if kind == "Ingress" {
            metadata["annotations"] = json!({"nginx.ingress.kubernetes.io/rewrite-target": "/"});
        }
        self.cluster
            .apply(&json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}).to_string());
    }
}
