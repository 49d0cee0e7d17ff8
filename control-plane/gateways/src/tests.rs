//! A cluster with Gateways and routes, and what its nodes are told.

mod access_changes;
mod costs;
mod holders;
mod previews;

use std::collections::BTreeMap;

use copepod_api::{
    EncodedObject, Key, Op, Precondition, Resource, Timestamp, Txn,
    backups::{REHEARSAL_ANNOTATION, RESTORES_NAMESPACE},
    resource::{INGRESS_CLASSES, INGRESSES, NAMESPACES, SERVICES},
};
use copepod_routes::{PathMatch, RouteEntry};
use copepod_store::{View, WatchEvent};
use serde_json::{Value, json};

use crate::{
    RouteTable,
    attachments::{attach, parent_key},
    claim_order::CLAIM_ORDER,
    claims::order_after,
    listeners::KnownListeners,
    objects::{self, GATEWAY_CLASSES, GATEWAYS, HTTP_ROUTES, LISTENER_SETS, REFERENCE_GRANTS, Route, TCP_ROUTES},
    route_rules,
};

struct Cluster {
    view: View,
    table: RouteTable,
    seconds: i64,
}

impl Cluster {
    /// With the class of Gateways and Ingresses that nodes serve, and the services `web` and `api`.
    fn new() -> Cluster {
        let mut cluster = Cluster { view: View::default(), table: RouteTable::default(), seconds: 1_000_000_000 };
        let controller = json!({"spec": {"controllerName": "copepod.io/gateway", "controller": "copepod.io/gateway"}});
        cluster.put(GATEWAY_CLASSES, "", "copepod", controller.clone());
        cluster.put(INGRESS_CLASSES, "", "copepod", controller);
        for name in ["web", "api"] {
            cluster.put(SERVICES, "default", name, json!({"spec": {"ports": [{"port": 80, "protocol": "TCP"}]}}));
        }
        cluster
    }

    /// Writes an object as the registry does, with the record of its claims.
    fn put(&mut self, resource: Resource, namespace: &str, name: &str, mut object: Value) {
        let key = Key::new(resource.clone(), namespace, name);
        object["metadata"]["name"] = json!(name);
        if resource == INGRESSES || resource.group == objects::GROUP {
            let put = Op::Put { key: key.clone(), body: EncodedObject::encode(&object), expect: Precondition::Any };
            let (after, _) = self.view.apply(&Txn { ops: vec![put] }, self.now()).unwrap();
            object["metadata"]["annotations"][CLAIM_ORDER] = json!(order_after(&self.view, &after, &key).to_string());
        }
        self.store(resource, namespace, name, object);
    }

    fn store(&mut self, resource: Resource, namespace: &str, name: &str, mut object: Value) {
        self.seconds += 1;
        let key = Key::new(resource, namespace, name);
        let former = self.view.object(&key);
        let created = former.and_then(|former| former.meta.creation_timestamp).unwrap_or(self.now());
        let generation = former.map_or(1, |former| former.meta.generation + 1);
        object["metadata"]["name"] = json!(name);
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["uid"] = json!(format!("{key}"));
        object["metadata"]["generation"] = json!(generation);
        object["metadata"]["creationTimestamp"] = json!(copepod_api::time::rfc3339(created));
        self.commit(Op::Put { key, body: EncodedObject::encode(&object), expect: Precondition::Any });
    }

    fn delete(&mut self, resource: Resource, namespace: &str, name: &str) {
        let key = Key::new(resource, namespace, name);
        if self.view.object(&key).is_some() {
            self.commit(Op::Delete { key, expect: Precondition::Present });
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.seconds).unwrap()
    }

    fn commit(&mut self, op: Op) {
        let (view, events) = self.view.apply(&Txn { ops: vec![op] }, self.now()).unwrap();
        self.view = view;
        let events: Vec<WatchEvent> = events.into_iter().collect();
        self.table.update(&self.view, &events);
    }

    /// Hosts with the paths and backends that their requests meet, in this order.
    fn hosts(&self) -> String {
        let mut lines = Vec::new();
        for (key, entry) in self.table.entries() {
            let RouteEntry::Host(host) = entry else { continue };
            let matches = host.matches.iter().map(|wanted| {
                let path = match &wanted.path {
                    PathMatch::Exact(path) => format!("={path}"),
                    PathMatch::Prefix(path) => format!("{path}/"),
                    PathMatch::Pattern(path) => format!("~{path}"),
                };
                let action = &host.actions[wanted.action];
                let backends: Vec<&str> = action.backends.iter().map(|backend| backend.backend.as_str()).collect();
                format!("{path}→{}", backends.join("+"))
            });
            lines.push(format!("{}: {}", key.trim_start_matches("host "), matches.collect::<Vec<_>>().join(" ")));
        }
        lines.join("\n")
    }

    /// Why a route is not served by its first parent, and what is wrong with its references.
    fn judgement(&self, namespace: &str, name: &str) -> String {
        let route = self.view.object(&Key::new(HTTP_ROUTES, namespace, name)).unwrap();
        let spec = &objects::read::<Route>(route).spec;
        let reference = &spec.parent_refs[0];
        let parent = parent_key(reference, namespace).unwrap();
        let Some(listeners) = KnownListeners::new(&self.view).of(&parent) else {
            return "another program's".to_owned();
        };
        let attached = attach(&self.view, route, spec, reference, &parent, &listeners);
        let accepted =
            attached.map_or_else(|fault| fault.reason.to_owned(), |found| format!("{} listeners", found.len()));
        let resolved = route_rules::reference_fault(&self.view, route).map_or("resolved", |fault| fault.reason);
        format!("{accepted}, {resolved}")
    }
}

fn gateway(listeners: Value) -> Value {
    json!({"spec": {"gatewayClassName": "copepod", "listeners": listeners}})
}

fn http(name: &str, hostname: &str, from: &str) -> Value {
    json!({"name": name, "port": 80, "protocol": "HTTP", "hostname": hostname, "allowedRoutes": {"namespaces": {"from": from}}})
}

fn route(parent: Value, hostnames: &[&str], path: &str, service: Value) -> Value {
    let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "backendRefs": [service]});
    json!({"spec": {"parentRefs": [parent], "hostnames": hostnames, "rules": [rule]}})
}

fn ingress(host: &str, path: &str, service: &str) -> Value {
    let backend = json!({"service": {"name": service, "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    json!({"spec": {"ingressClassName": "copepod", "rules": [{"host": host, "http": {"paths": paths}}]}})
}

#[test]
fn a_rehearsal_routes_only_to_services_with_a_selector() {
    let mut cluster = Cluster::new();
    let mark = json!({"metadata": {"annotations": {REHEARSAL_ANNOTATION: "true"}}});
    cluster.put(NAMESPACES, "", RESTORES_NAMESPACE, mark);
    cluster.put(GATEWAYS, "default", "front", gateway(json!([http("all", "", "Same")])));
    let backend = json!({"name": "web", "port": 80});
    cluster.put(HTTP_ROUTES, "default", "a", route(json!({"name": "front"}), &[], "/", backend));
    assert_eq!(cluster.judgement("default", "a"), "1 listeners, RefNotPermitted");

    cluster.put(SERVICES, "default", "web", json!({"spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}));
    assert_eq!(cluster.judgement("default", "a"), "1 listeners, resolved");
}

#[test]
fn routes_are_served_where_listener_and_route_agree() {
    let mut cluster = Cluster::new();
    cluster.put(
        GATEWAYS,
        "default",
        "front",
        gateway(json!([http("all", "", "Same"), http("shop", "*.shop.test", "All")])),
    );
    let web = json!({"name": "web", "port": 80});
    cluster.put(HTTP_ROUTES, "default", "a", route(json!({"name": "front"}), &["a.shop.test"], "/", web.clone()));
    cluster.put(
        HTTP_ROUTES,
        "default",
        "b",
        route(json!({"name": "front"}), &[], "/api", json!({"name": "api", "port": 80})),
    );
    insta::assert_snapshot!(cluster.hosts(), @r"
    default/front/all : /api/→default/api:80
    default/front/all a.shop.test: /→default/web:80
    default/front/shop *.shop.test: /api/→default/api:80
    default/front/shop a.shop.test: /→default/web:80
    ");

    let other = json!({"name": "front", "namespace": "default"});
    let foreign = json!({"name": "web", "namespace": "default", "port": 80});
    cluster.put(HTTP_ROUTES, "other", "far", route(other.clone(), &["far.shop.test"], "/", foreign.clone()));
    assert_eq!(cluster.judgement("other", "far"), "1 listeners, RefNotPermitted");
    let grant = json!({"spec": {
        "from": [{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "other"}],
        "to": [{"group": "", "kind": "Service"}],
    }});
    cluster.put(REFERENCE_GRANTS, "default", "grant", grant);
    assert_eq!(cluster.judgement("other", "far"), "1 listeners, resolved");
    for (parent, hostnames, service, expected) in [
        (
            json!({"name": "front", "namespace": "default", "sectionName": "gone"}),
            &["x.shop.test"][..],
            &foreign,
            "NoMatchingParent, resolved",
        ),
        (
            json!({"name": "front", "namespace": "default", "sectionName": "all"}),
            &[],
            &foreign,
            "NotAllowedByListeners, resolved",
        ),
        (other.clone(), &["x.test"], &foreign, "NoMatchingListenerHostname, resolved"),
        (other, &[], &json!({"name": "gone", "port": 80}), "1 listeners, BackendNotFound"),
    ] {
        cluster.put(HTTP_ROUTES, "other", "far", route(parent, hostnames, "/", service.clone()));
        assert_eq!(cluster.judgement("other", "far"), expected);
    }
}

#[test]
fn of_two_listeners_that_conflict_the_first_is_served() {
    let mut cluster = Cluster::new();
    let listeners = json!([http("first", "a.test", "All"), http("again", "A.test", "All"), {"name": "tcp", "port": 80, "protocol": "TCP"}]);
    let mut object = gateway(listeners);
    object["spec"]["allowedListeners"] = json!({"namespaces": {"from": "Same"}});
    cluster.put(GATEWAYS, "default", "front", object);
    let set = json!({"spec": {"parentRef": {"name": "front"}, "listeners": [http("late", "a.test", "All"), http("own", "b.test", "All")]}});
    cluster.put(LISTENER_SETS, "default", "more", set.clone());
    cluster.put(
        LISTENER_SETS,
        "other",
        "far",
        json!({"spec": {"parentRef": {"name": "front", "namespace": "default"}}}),
    );
    let found = KnownListeners::new(&cluster.view).of(&Key::new(LISTENER_SETS, "default", "more")).unwrap();
    let told = found.listeners.iter().map(|listener| {
        let conflict = listener.conflict.as_ref().map_or("served", |fault| fault.reason);
        format!("{} {conflict}", listener.spec.name)
    });
    let expected =
        ["first served", "again HostnameConflict", "tcp ProtocolConflict", "late HostnameConflict", "own served"];
    assert_eq!(told.collect::<Vec<_>>(), expected);
    assert_eq!(found.sets.iter().filter(|(_, allowed)| allowed.is_ok()).count(), 1);
}

#[test]
fn a_host_belongs_to_the_namespace_whose_ingress_named_it_first() {
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "default", "first", ingress("a.test", "/", "web"));
    cluster.put(INGRESSES, "default", "second", ingress("a.test", "/api", "api"));
    cluster.put(INGRESSES, "other", "late", ingress("a.test", "/login", "web"));
    assert_eq!(cluster.hosts(), "ingress a.test: /api/→default/api:80 /→default/web:80");
    cluster.delete(INGRESSES, "default", "first");
    cluster.delete(INGRESSES, "default", "second");
    assert_eq!(cluster.hosts(), "ingress a.test: /login/→other/web:80");
}

#[test]
fn a_canary_shares_the_requests_of_its_own_namespace_only() {
    let mut cluster = Cluster::new();
    let mut canary = ingress("a.test", "/", "api");
    canary["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/canary": "true", "nginx.ingress.kubernetes.io/canary-weight": "10"});
    cluster.put(INGRESSES, "default", "web", ingress("a.test", "/", "web"));
    cluster.put(INGRESSES, "other", "canary", canary.clone());
    assert_eq!(cluster.hosts(), "ingress a.test: /→default/web:80");
    cluster.put(INGRESSES, "default", "canary", canary);
    assert_eq!(cluster.hosts(), "ingress a.test: /→default/web:80+default/api:80");
}

#[test]
fn an_application_is_closed_where_nobody_would_keep_clients_out() {
    let mut cluster = Cluster::new();
    let mut closed = ingress("a.test", "/", "web");
    closed["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/auth-type": "digest"});
    cluster.put(INGRESSES, "default", "web", closed);
    assert_eq!(cluster.hosts(), "ingress a.test: /→");
}

/// What changes have made of the table is what a new leader makes of the view.
#[test]
fn changes_lead_to_the_same_as_a_new_start() {
    for seed in 0..40_u64 {
        let mut cluster = Cluster::new();
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut draw = |below: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % below
        };
        for step in 0..60 {
            let (namespace, name) = (["default", "other"][draw(2) as usize], ["x", "y", "z"][draw(3) as usize]);
            let host = ["a.test", "b.test", "*.test", ""][draw(4) as usize];
            let target = ["web", "api"][draw(2) as usize];
            let service = json!({"name": target, "namespace": "default", "port": 80});
            let parent = json!({"name": "front", "namespace": (["default", "other"][draw(2) as usize])});
            match draw(12) {
                0 => cluster.shared_gateway(namespace, json!([http("one", host, "All")])),
                1 => cluster.delete(GATEWAYS, namespace, "front"),
                2..=4 => {
                    let mut object = ingress(host, "/p", "web");
                    object["spec"]["tls"] = json!([{"hosts": [(["a.test", "c.test"][draw(2) as usize])]}]);
                    cluster.put(INGRESSES, namespace, name, object);
                }
                5 => cluster.delete(INGRESSES, namespace, name),
                6..=8 => cluster.put(
                    HTTP_ROUTES,
                    namespace,
                    name,
                    route(parent, &["a.test", host][..draw(3) as usize], "/r", service),
                ),
                9 => cluster.delete(HTTP_ROUTES, namespace, name),
                10 => cluster.put(
                    SERVICES,
                    "default",
                    "web",
                    json!({"spec": {"ports": [{"port": 80 + draw(2), "protocol": "TCP"}]}}),
                ),
                _ => cluster.put(
                    TCP_ROUTES,
                    namespace,
                    name,
                    json!({"spec": {"parentRefs": [parent], "rules": [{"backendRefs": [service]}]}}),
                ),
            }
            let anew = RouteTable::of(&cluster.view);
            let differing: BTreeMap<_, _> = anew
                .entries()
                .iter()
                .filter(|(key, entry)| cluster.table.entries().get(*key) != Some(*entry))
                .collect();
            assert!(differing.is_empty(), "seed {seed}, step {step}: {differing:?}");
            assert_eq!(anew.entries().len(), cluster.table.entries().len(), "seed {seed}, step {step}");
            assert_eq!(anew.secrets(), cluster.table.secrets());
        }
    }
}

#[test]
fn a_gateway_takes_no_port_from_others_at_the_addresses_of_nodes() {
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "default", "web", ingress("a.test", "/", "web"));
    let listeners = json!([http("http", "a.test", "All"), {"name": "tcp", "port": 443, "protocol": "TCP"}, {"name": "ssh", "port": 22, "protocol": "TCP"}]);
    cluster.put(GATEWAYS, "other", "late", gateway(listeners));
    let service = json!({
        "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.9"},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "Proxy"}]}},
        "metadata": {"labels": {"gateway.networking.k8s.io/gateway-name": "late"}},
    });
    cluster.put(SERVICES, "other", "late-copepod", service);
    let ports = cluster.table.entries().iter().filter_map(|(key, entry)| match entry {
        RouteEntry::Port(port) => {
            let patterns = port.listeners.iter().map(|(pattern, listeners)| {
                let names: Vec<&str> = listeners.iter().map(|listener| listener.name.as_str()).collect();
                format!("{pattern:?} {}", names.join("+"))
            });
            Some(format!("{key}: {}", patterns.collect::<Vec<_>>().join(" ")))
        }
        _ => None,
    });
    insta::assert_snapshot!(ports.collect::<Vec<_>>().join("\n"), @r#"
    port :443: "" ingress
    port :80: "" ingress+other/late/http
    port other/late:443: "" other/late/tcp
    port other/late:80: "a.test" other/late/http
    "#);
}
