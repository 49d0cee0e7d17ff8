//! Who gets a host, a port or a Secret that several want.

use std::collections::BTreeSet;

use copepod_api::resource::SECRETS;

use super::*;
use crate::{claims, entry_points::refused_ports};

impl Cluster {
    fn refusals(&self, resource: Resource, namespace: &str, name: &str) -> String {
        claims::refusals(
            &mut KnownListeners::new(&self.view),
            self.view.object(&Key::new(resource, namespace, name)).unwrap(),
        )
        .join("; ")
    }

    /// A Gateway `front` at the nodes' addresses.
    pub(super) fn shared_gateway(&mut self, namespace: &str, listeners: Value) {
        self.put(GATEWAYS, namespace, "front", gateway(listeners));
        let service = json!({
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "Proxy"}]}},
            "metadata": {"labels": {"gateway.networking.k8s.io/gateway-name": "front"}},
        });
        self.put(SERVICES, namespace, "front-copepod", service);
    }

    fn is_taken(&self, host: &str) -> bool {
        matches!(&self.table.entries()[&format!("host {host}")], RouteEntry::Host(host) if host.is_taken)
    }

    fn listeners_at(&self, port: u16) -> String {
        let RouteEntry::Port(port) = &self.table.entries()[&format!("port :{port}")] else { unreachable!() };
        port.listeners.values().flatten().map(|listener| listener.name.as_str()).collect::<Vec<_>>().join(" ")
    }

    fn secrets(&self) -> String {
        self.table.secrets().iter().map(|key| key.name.to_string()).collect::<Vec<_>>().join(" ")
    }

    fn foreign(&self, namespace: &str, name: &str) -> Option<String> {
        claims::foreign_names(&self.view, namespace, &BTreeSet::from([name.to_owned()])).remove(name)
    }
}

fn with_tls(mut ingress: Value, host: &str) -> Value {
    ingress["spec"]["tls"] = json!([{"hosts": [host], "secretName": "cert"}]);
    ingress
}

#[test]
fn the_age_of_the_claim_decides_and_a_namespace_keeps_its_place() {
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "a", "old", ingress("a.test", "/", "web"));
    cluster.put(INGRESSES, "b", "shop", ingress("shop.test", "/", "web"));
    cluster.put(INGRESSES, "c", "waiting", ingress("shop.test", "/", "web"));
    cluster.put(INGRESSES, "a", "old", with_tls(ingress("shop.test", "/", "web"), "shop.test"));
    assert_eq!((cluster.hosts().as_str(), cluster.secrets().as_str()), ("ingress shop.test: /→b/web:80", ""));
    assert_eq!(
        cluster.refusals(INGRESSES, "a", "old"),
        "the host shop.test belongs to the namespace b, which claimed it first"
    );
    assert_eq!((cluster.foreign("a", "shop.test").as_deref(), cluster.foreign("b", "shop.test")), (Some("b"), None));

    cluster.put(INGRESSES, "b", "renamed", ingress("shop.test", "/", "web"));
    cluster.delete(INGRESSES, "b", "shop");
    assert_eq!(cluster.hosts(), "ingress shop.test: /→b/web:80");
    cluster.delete(INGRESSES, "b", "renamed");
    assert_eq!(cluster.hosts(), "ingress shop.test: /→c/web:80");
}

#[test]
fn a_wildcard_holds_the_names_below_it_against_later_claims_only() {
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "a", "early", ingress("early.b.test", "/", "web"));
    cluster.put(INGRESSES, "b", "all", ingress("*.b.test", "/", "web"));
    cluster.put(INGRESSES, "a", "late", with_tls(ingress("late.b.test", "/", "web"), "pay.b.test"));
    cluster.put(INGRESSES, "a", "rival", ingress("*.b.test", "/", "web"));
    cluster.put(INGRESSES, "b", "own", ingress("own.b.test", "/", "api"));
    insta::assert_snapshot!(cluster.hosts(), @r"
    ingress +.b.test: /→b/web:80
    ingress early.b.test: /→a/web:80
    ingress own.b.test: /→b/api:80
    ");
    assert_eq!(cluster.foreign("a", "pay.b.test").as_deref(), Some("b"));
    assert_eq!(cluster.foreign("b", "*.b.test").as_deref(), Some("a"));
    cluster.delete(INGRESSES, "a", "early");
    assert_eq!(cluster.foreign("b", "*.b.test"), None, "later names do not stop its renewal");
    cluster.delete(INGRESSES, "b", "all");
    assert!(cluster.hosts().contains("late.b.test: /→a/web:80") && cluster.hosts().contains("own.b.test: /→b/api:80"));
}

#[test]
fn objects_from_before_the_record_keep_what_they_have() {
    let mut cluster = Cluster::new();
    cluster.shared_gateway("default", json!([http("shop", "shop.test", "All")]));
    cluster.store(INGRESSES, "b", "all", ingress("*.b.test", "/", "web"));
    cluster.store(INGRESSES, "c", "certificate", with_tls(ingress("c.test", "/", "web"), "pay.b.test"));
    cluster.store(INGRESSES, "a", "below", ingress("pay.b.test", "/", "web"));
    cluster.store(INGRESSES, "a", "shop", ingress("shop.test", "/", "web"));
    cluster.store(INGRESSES, "b", "shop", ingress("shop.test", "/", "web"));
    let before = cluster.hosts();
    assert!(before.contains("pay.b.test: /→a/web:80") && before.contains("shop.test: /→a/web:80"), "{before}");
    assert!(cluster.refusals(INGRESSES, "b", "shop").contains("namespace a"));
    cluster.put(INGRESSES, "a", "below", with_tls(ingress("pay.b.test", "/", "web"), "pay.b.test"));
    cluster.put(INGRESSES, "b", "all", with_tls(ingress("*.b.test", "/", "web"), "shop.test"));
    assert_eq!(cluster.hosts(), before);
}

#[test]
fn ingresses_and_gateways_do_not_take_each_others_hosts() {
    let mut cluster = Cluster::new();
    let to = |namespace: &str, host: &str| {
        route(json!({"name": "front", "namespace": namespace}), &[host], "/", json!({"name": "web", "port": 80}))
    };
    cluster.shared_gateway("other", json!([http("all", "other.test", "All")]));
    cluster.put(HTTP_ROUTES, "other", "waiting", to("other", "shop.test"));
    cluster.shared_gateway("default", json!([http("all", "", "All")]));
    cluster.put(HTTP_ROUTES, "default", "shop", to("default", "shop.test"));
    cluster.put(INGRESSES, "default", "shop", ingress("shop.test", "/", "api"));
    assert_eq!(cluster.hosts(), "default/front/all shop.test: /→default/web:80");
    assert!(cluster.refusals(INGRESSES, "default", "shop").contains("a Gateway in the namespace default"));

    // The older Gateway lets in the older route.
    cluster.put(GATEWAYS, "other", "front", gateway(json!([http("all", "", "All")])));
    assert!(cluster.is_taken("other/front/all shop.test") && !cluster.is_taken("default/front/all shop.test"));
    assert!(cluster.refusals(HTTP_ROUTES, "other", "waiting").contains("namespace default"));
    cluster.delete(HTTP_ROUTES, "default", "shop");
    assert!(cluster.is_taken("other/front/all shop.test") && cluster.hosts().contains("ingress shop.test"));
    cluster.delete(INGRESSES, "default", "shop");
    assert!(!cluster.is_taken("other/front/all shop.test"));
}

#[test]
fn an_edit_takes_no_port_and_no_listener() {
    let mut cluster = Cluster::new();
    let tcp = |port: u16| json!([{"name": "tcp", "port": port, "protocol": "TCP"}]);
    cluster.shared_gateway("a", tcp(7000));
    cluster.shared_gateway("b", tcp(443));
    cluster.put(GATEWAYS, "a", "front", gateway(tcp(443)));
    cluster.put(INGRESSES, "c", "first", ingress("c.test", "/", "web"));
    cluster.put(INGRESSES, "b", "second", ingress("b.test", "/", "web"));
    assert_eq!((cluster.listeners_at(443).as_str(), cluster.listeners_at(80).as_str()), ("b/front/tcp", "ingress"));
    let refused: Vec<_> =
        refused_ports(&cluster.view).into_iter().map(|(who, _)| who.map(|key| key.name.to_string())).collect();
    assert_eq!(refused, [None, Some("a/front".to_owned())]);

    let mut open = gateway(json!([http("own", "own.test", "All")]));
    open["spec"]["allowedListeners"] = json!({"namespaces": {"from": "All"}});
    cluster.put(GATEWAYS, "default", "sets", open);
    for (namespace, host) in [("a", "a.test"), ("b", "b.test"), ("a", "b.test")] {
        let parent = json!({"name": "sets", "namespace": "default"});
        cluster.put(
            LISTENER_SETS,
            namespace,
            "set",
            json!({"spec": {"parentRef": parent, "listeners": [http("l", host, "All")]}}),
        );
    }
    let found = KnownListeners::new(&cluster.view).of(&Key::new(GATEWAYS, "default", "sets")).unwrap();
    let served: Vec<&str> = found.listeners.iter().filter(|it| it.is_served()).map(|it| it.owner.namespace()).collect();
    assert_eq!(served, ["default", "b"]);
}

#[test]
fn a_secret_goes_to_nodes_only_while_its_use_is_permitted() {
    let mut cluster = Cluster::new();
    let pem = |label: &str| {
        copepod_api::k8s_openapi::ByteString(format!("-----BEGIN {label}-----\nYQ==\n-----END {label}-----\n").into())
    };
    for namespace in ["vault", "stranger"] {
        cluster.put(
            SECRETS,
            namespace,
            "cert",
            json!({"data": {"tls.crt": pem("CERTIFICATE"), "tls.key": pem("PRIVATE KEY")}}),
        );
    }
    let https = |namespace: &str| json!([{"name": namespace, "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"namespace": namespace, "name": "cert"}]}}]);
    cluster.put(GATEWAYS, "default", "front", gateway(https("vault")));
    let parent = json!({"name": "front", "namespace": "default"});
    cluster.put(
        LISTENER_SETS,
        "stranger",
        "set",
        json!({"spec": {"parentRef": parent, "listeners": https("stranger")}}),
    );
    assert_eq!(cluster.secrets(), "");
    let from = json!([{"group": "gateway.networking.k8s.io", "kind": "Gateway", "namespace": "default"}]);
    cluster.put(
        REFERENCE_GRANTS,
        "vault",
        "grant",
        json!({"spec": {"from": from, "to": [{"group": "", "kind": "Secret"}]}}),
    );
    assert_eq!(cluster.secrets(), "vault/cert");
    cluster.delete(REFERENCE_GRANTS, "vault", "grant");
    assert_eq!((cluster.secrets().as_str(), crate::named_secrets(&cluster.view).count()), ("", 2));
}
