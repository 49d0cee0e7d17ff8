//! Templates for the routes of the Gateway API, and the Gateway that an administrator gives them.

use serde_json::{Value, json};

use super::{generator::Generator, neighbour};

pub const API_VERSION: &str = "gateway.networking.k8s.io/v1";

/// The length that the CRDs allow most lists.
const LIST_MAX: usize = 16;

pub fn gateway(namespace: &str) -> Value {
    let listeners = json!([
        {"name": "http", "port": 80, "protocol": "HTTP"},
        {"name": "tls", "port": 8443, "protocol": "TLS", "tls": {"mode": "Passthrough"}},
        {"name": "tcp", "port": 9000, "protocol": "TCP"},
        {"name": "udp", "port": 9001, "protocol": "UDP"},
    ]);
    json!({
        "apiVersion": API_VERSION, "kind": "Gateway", "metadata": {"name": "door", "namespace": namespace},
        "spec": {"gatewayClassName": "copepod", "listeners": listeners},
    })
}

fn some(g: &mut Generator, label: &'static str, most: usize, item: fn(&mut Generator, usize) -> Value) -> Vec<Value> {
    let length = if g.is_inflated(label) { most } else { 1 };
    (0..length).map(|n| item(g, n)).collect()
}

fn backends(g: &mut Generator) -> Vec<Value> {
    some(g, "backends", LIST_MAX, |_, n| json!({"name": "web", "port": 80, "weight": n + 1}))
}

fn headers(g: &mut Generator) -> Vec<Value> {
    let header = |g: &mut Generator, n| {
        let value = format!(r"\w{{15}}{}", g.text("header", 4000));
        json!({"type": "RegularExpression", "name": g.word("h", n, 63), "value": value})
    };
    some(g, "headers", LIST_MAX, header)
}

fn route(g: &mut Generator, rules: &[Value]) -> Value {
    let mut hosts = some(g, "hosts", LIST_MAX, |g, n| json!(format!("{}.test", g.word("h", n, 248))));
    hosts[0] = json!(g.dice.pick(&["a.test", "*.a.test", neighbour::HOST]));
    json!({"spec": {"parentRefs": [{"name": "door"}], "hostnames": hosts, "rules": rules}})
}

pub fn http_route(g: &mut Generator) -> Value {
    let matches = |g: &mut Generator, n| {
        let path = format!("/{}/{}", g.word("p", n, 63), g.text("path", 900));
        json!({"path": {"value": path}, "headers": headers(g)})
    };
    let rule = move |g: &mut Generator| json!({"matches": some(g, "matches", 8, matches), "backendRefs": backends(g)});
    let rules = vec![rule(g); if g.is_inflated("rules") { LIST_MAX } else { 1 }];
    route(g, &rules)
}

pub fn grpc_route(g: &mut Generator) -> Value {
    let rules =
        some(g, "rules", LIST_MAX, |g, _| json!({"matches": [{"headers": headers(g)}], "backendRefs": backends(g)}));
    route(g, &rules)
}

pub fn tls_route(g: &mut Generator) -> Value {
    let rule = json!({"backendRefs": backends(g)});
    route(g, &[rule])
}

pub fn port_route(g: &mut Generator) -> Value {
    json!({"spec": {"parentRefs": [{"name": "door"}], "rules": [{"backendRefs": backends(g)}]}})
}

pub fn backend_tls_policy(g: &mut Generator) -> Value {
    let targets =
        some(g, "targets", LIST_MAX, |g, n| json!({"group": "", "kind": "Service", "name": g.word("s", n, 63)}));
    let validation = json!({"hostname": g.word("h", 0, 253), "wellKnownCACertificates": "System"});
    json!({"spec": {"targetRefs": targets, "validation": validation}})
}
