//! A template for every kind that the role `edit` may create. Nothing in them names an address that is ever dialled
//! outside of the cluster.

use serde_json::{Value, json};

use self::TenantEdit::{Everything, Metadata, Workload};
use super::{
    generator::Generator,
    neighbour,
    pods::{self, metadata, selector},
    routes,
};

pub struct TenantKind {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub name_max: usize,
    /// The object without its type and name.
    pub template: fn(&mut Generator) -> Value,
    pub edit: TenantEdit,
}

/// What can be changed in an object.
#[derive(Clone, Copy, PartialEq)]
pub enum TenantEdit {
    Everything,
    Metadata,
    /// The template and the number of pods.
    Workload,
}

impl TenantKind {
    /// The path of the collection.
    pub fn collection(&self, namespace: &str) -> String {
        collection(self.api_version, namespace, self.plural)
    }
}

pub fn collection(api_version: &str, namespace: &str, plural: &str) -> String {
    let root = if api_version == "v1" { "api" } else { "apis" };
    format!("/{root}/{api_version}/namespaces/{namespace}/{plural}")
}

const fn kind(
    (api_version, kind, plural): (&'static str, &'static str, &'static str),
    name_max: usize,
    template: fn(&mut Generator) -> Value,
    edit: TenantEdit,
) -> TenantKind {
    TenantKind { api_version, kind, plural, name_max, template, edit }
}

pub const KINDS: &[TenantKind] = &[
    kind(("v1", "Pod", "pods"), 253, pods::pod, Metadata),
    kind(("v1", "ConfigMap", "configmaps"), 253, |g| json!({"data": data(g)}), Everything),
    kind(("v1", "Secret", "secrets"), 253, |g| json!({"stringData": data(g)}), Everything),
    kind(("v1", "Service", "services"), 63, service, Everything),
    kind(("v1", "ServiceAccount", "serviceaccounts"), 253, service_account, Everything),
    kind(("v1", "PersistentVolumeClaim", "persistentvolumeclaims"), 253, volume_claim, Metadata),
    kind(("v1", "ReplicationController", "replicationcontrollers"), 253, pods::replication_controller, Workload),
    kind(("v1", "Event", "events"), 253, core_event, Everything),
    kind(("events.k8s.io/v1", "Event", "events"), 253, event, Metadata),
    kind(("apps/v1", "Deployment", "deployments"), 253, pods::replica_set, Workload),
    kind(("apps/v1", "ReplicaSet", "replicasets"), 253, pods::replica_set, Workload),
    kind(("apps/v1", "StatefulSet", "statefulsets"), 63, pods::stateful_set, Workload),
    kind(("apps/v1", "DaemonSet", "daemonsets"), 253, pods::daemon_set, Workload),
    kind(("batch/v1", "Job", "jobs"), 52, pods::job, Metadata),
    kind(("batch/v1", "CronJob", "cronjobs"), 42, pods::cron_job, Everything),
    kind(("autoscaling/v2", "HorizontalPodAutoscaler", "horizontalpodautoscalers"), 253, autoscaler, Everything),
    kind(("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"), 253, disruption_budget, Everything),
    kind(("networking.k8s.io/v1", "Ingress", "ingresses"), 253, ingress, Everything),
    kind(("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"), 253, network_policy, Everything),
    kind((routes::API_VERSION, "HTTPRoute", "httproutes"), 253, routes::http_route, Everything),
    kind((routes::API_VERSION, "GRPCRoute", "grpcroutes"), 253, routes::grpc_route, Everything),
    kind((routes::API_VERSION, "TLSRoute", "tlsroutes"), 253, routes::tls_route, Everything),
    kind((routes::API_VERSION, "TCPRoute", "tcproutes"), 253, routes::port_route, Everything),
    kind((routes::API_VERSION, "UDPRoute", "udproutes"), 253, routes::port_route, Everything),
    kind((routes::API_VERSION, "BackendTLSPolicy", "backendtlspolicies"), 253, routes::backend_tls_policy, Everything),
    kind(("coordination.k8s.io/v1", "Lease", "leases"), 253, lease, Everything),
    kind(("resource.k8s.io/v1", "ResourceClaim", "resourceclaims"), 253, resource_claim, Metadata),
    kind(("resource.k8s.io/v1", "ResourceClaimTemplate", "resourceclaimtemplates"), 253, claim_template, Metadata),
];

fn data(g: &mut Generator) -> Value {
    g.map("keys", |g| g.text("value", 1_000_000))
}

/// The `n`th of 65,536 addresses, with gaps so that CIDRs of them cannot be merged.
fn address(n: usize) -> String {
    format!("100.{}.{}.{}", 64 + (n >> 15 & 1), n >> 7 & 255, (n & 127) * 2)
}

fn service(g: &mut Generator) -> Value {
    let port =
        |g: &mut Generator, n: usize| json!({"name": g.word("p", n, 63), "port": n % 65_535 + 1, "targetPort": 8080});
    let mut spec = json!({
        "type": g.dice.pick(&["ClusterIP", "ClusterIP", "NodePort", "LoadBalancer"]),
        "selector": {"app": "web"},
        "ports": g.list("ports", port),
        "externalIPs": g.list("external addresses", |_, n| json!(address(n))),
    });
    if spec["type"] == "LoadBalancer" {
        spec["loadBalancerSourceRanges"] = g.list("source CIDRs", |_, n| json!(format!("{}/32", address(n)))).into();
    }
    json!({"metadata": metadata(g), "spec": spec})
}

fn ingress(g: &mut Generator) -> Value {
    let (is_regex, is_canary) = (g.dice.below(2) == 0, g.dice.below(4) == 0);
    let path = |g: &mut Generator, n| {
        let path =
            format!("/{}/{}{}", g.word("p", n, 100), g.text("path", 100_000), if is_regex { r"\w{15}" } else { "" });
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        json!({"path": path, "pathType": "ImplementationSpecific", "backend": backend})
    };
    // Now and then it claims the other team's host too.
    let first = g.dice.pick(&["a.test", "*.a.test", neighbour::HOST]);
    let host = |g: &Generator, n| if n == 0 { first.to_owned() } else { format!("{}.test", g.word("h", n, 248)) };
    let rules = g.list("hosts", |g, n| json!({"host": host(g, n), "http": {"paths": g.list("paths", path)}}));
    let has_hosts = g.dice.below(2) == 0;
    let tls =
        g.list("tls", |g, n| json!({"secretName": g.word("tls", n, 253), "hosts": has_hosts.then(|| [host(g, n)])}));
    let joined = |items: Vec<Value>| items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",");
    let settings = [
        ("use-regex", is_regex.to_string()),
        ("canary", is_canary.to_string()),
        ("whitelist-source-range", joined(g.list("allowed CIDRs", |_, n| json!(format!("{}/32", address(n)))))),
        ("enable-cors", "true".to_owned()),
        ("cors-allow-origin", joined(g.list("origins", |g, n| json!(format!("https://{}.test", g.word("o", n, 63)))))),
        ("rewrite-target", format!("/{}", g.text("rewrite target", 100_000))),
    ];
    let annotations: Value =
        settings.into_iter().map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), value)).collect();
    json!({"metadata": {"annotations": annotations}, "spec": {"rules": rules, "tls": tls}})
}

fn network_policy(g: &mut Generator) -> Value {
    let style = g.dice.below(3);
    let peer = move |g: &mut Generator, n| match style {
        0 => json!({"ipBlock": {"cidr": format!("{}/32", address(n))}}),
        1 => {
            let except = g.list("exceptions", |_, n| json!(format!("{}/32", address(n))));
            json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": except}})
        }
        _ => json!({"namespaceSelector": {}, "podSelector": selector(g)}),
    };
    let rules = |g: &mut Generator, label, peers: &str| {
        let port = |_: &mut Generator, n: usize| json!({"port": 2 * n % 65_534 + 1});
        g.list(label, |g, _| json!({peers: g.list("peers", peer), "ports": g.list("ports", port)}))
    };
    json!({"spec": {"podSelector": {}, "ingress": rules(g, "ingress rules", "from"), "egress": rules(g, "egress rules", "to")}})
}

fn autoscaler(g: &mut Generator) -> Value {
    let metric = |g: &mut Generator, n| {
        let metric = json!({"name": g.word("m", n, 253), "selector": selector(g)});
        json!({"type": "Pods", "pods": {"metric": metric, "target": {"type": "AverageValue", "averageValue": "1"}}})
    };
    let policies = g.list("policies", |_, n| json!({"type": "Pods", "value": n + 1, "periodSeconds": 1800}));
    let longest = g.dice.pick(&[1000, 200_000]);
    json!({
        "metadata": {"annotations": {"copepod.io/scrape": format!("8080/{}", g.text("scrape path", longest))}},
        "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 2,
            "metrics": g.list("metrics", metric), "behavior": {"scaleUp": {"policies": policies}},
        },
    })
}

fn service_account(g: &mut Generator) -> Value {
    let secrets = |g: &mut Generator, label| g.list(label, |g, n| json!({"name": g.word("s", n, 253)}));
    json!({"metadata": metadata(g), "secrets": secrets(g, "secrets"), "imagePullSecrets": secrets(g, "pull secrets")})
}

fn volume_claim(g: &mut Generator) -> Value {
    let mut spec = pods::claim_spec();
    spec["selector"] = selector(g);
    json!({"metadata": metadata(g), "spec": spec})
}

fn core_event(g: &mut Generator) -> Value {
    let about = json!({"kind": "Pod", "namespace": super::tenant::NAMESPACE, "name": g.text("object", 100_000)});
    json!({"metadata": metadata(g), "involvedObject": about, "message": g.text("message", 1_000_000), "series": {"count": 2}})
}

fn event(g: &mut Generator) -> Value {
    json!({
        "metadata": metadata(g), "regarding": {"namespace": super::tenant::NAMESPACE}, "note": g.text("note", 1024),
        "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal", "reason": "Written", "action": "Write",
        "reportingController": "example.com/writer", "reportingInstance": "one",
    })
}

fn disruption_budget(g: &mut Generator) -> Value {
    json!({"spec": {"minAvailable": g.count("minAvailable"), "selector": selector(g)}})
}

fn lease(g: &mut Generator) -> Value {
    json!({"metadata": metadata(g), "spec": {"holderIdentity": g.text("holder", 1_000_000)}})
}

fn resource_claim(g: &mut Generator) -> Value {
    let request = |g: &mut Generator, n| {
        let exactly = json!({"deviceClassName": g.word("class", 0, 253), "count": g.count("devices")});
        json!({"name": g.word("r", n, 63), "exactly": exactly})
    };
    json!({"metadata": metadata(g), "spec": {"devices": {"requests": g.list("requests", request)}}})
}

fn claim_template(g: &mut Generator) -> Value {
    json!({"spec": resource_claim(g)})
}
