//! What is rejected or left out for its cost, and what is closed because it cannot be enforced.

use copepod_routes::VirtualHost;

use super::*;
use crate::{limits::json_bytes, shared_limits};

/// Each host has these paths, and they take turns among so many Services.
fn wide(hosts: &[String], paths: &[String], n_services: usize, nginx: Value) -> Value {
    let path = |(number, path): (usize, &String)| {
        let service = json!({"name": format!("s{}", number % n_services), "port": {"number": 80}});
        json!({"path": path, "pathType": "ImplementationSpecific", "backend": {"service": service}})
    };
    let paths: Value = paths.iter().enumerate().map(path).collect();
    let rules: Value = hosts.iter().map(|host| json!({"host": host, "http": {"paths": paths}})).collect();
    annotated(json!({"spec": {"ingressClassName": "copepod", "rules": rules}}), nginx)
}

fn annotated(mut ingress: Value, nginx: Value) -> Value {
    for (name, value) in nginx.as_object().unwrap() {
        ingress["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")] = value.clone();
    }
    ingress
}

fn names(form: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| form.replace('N', &number.to_string())).collect()
}

fn allowing(count: usize) -> Value {
    let ranges: Vec<String> = (0..count).map(|number| format!("10.{}.{}.0/24", number >> 8, number & 255)).collect();
    json!({"whitelist-source-range": ranges.join(",")})
}

impl Cluster {
    /// Stores an object as an earlier release would have, and returns why the registry would reject it.
    fn offer(&mut self, resource: Resource, name: &str, object: Value) -> String {
        let before = self.view.clone();
        self.store(resource.clone(), "default", name, object);
        let admitted = shared_limits::admit(&before, &self.view, &Key::new(resource, "default", name));
        admitted.err().map(|excess| excess.to_string()).unwrap_or_default()
    }

    fn host(&self, name: &str) -> &VirtualHost {
        let RouteEntry::Host(host) = &self.table.entries()[&format!("host {name}")] else { unreachable!() };
        host
    }

    /// The Ingresses that are reported as left out.
    fn left_out(&self) -> Vec<&str> {
        let all = self.view.objects(&INGRESSES, None);
        all.filter(|ingress| shared_limits::left_out(&mut KnownListeners::new(&self.view), ingress).is_some())
            .map(|it| it.key.name())
            .collect()
    }
}

#[test]
fn paths_share_their_annotations() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.offer(INGRESSES, "a", wide(&names("a.test", 1), &names("/pN", 300), 1, allowing(1000))), "");
    let host = cluster.host("ingress a.test");
    assert_eq!((host.matches.len(), host.actions.len()), (300, 1));
    let canary = json!({"canary": "true", "canary-weight": "5", "canary-by-header": "new"});
    assert_eq!(cluster.offer(INGRESSES, "canary", wide(&names("a.test", 1), &names("/pN", 30), 1, canary)), "");
    assert_eq!(cluster.host("ingress a.test").actions.len(), 3);
}

#[test]
fn an_ingress_beyond_a_limit_is_rejected_or_left_out_and_closed() {
    let mut certificates = wide(&names("hN.test", 200), &names("/", 1), 1, json!({}));
    certificates["spec"]["tls"] = names("sN", 200).iter().map(|name| json!({"secretName": name})).collect();
    let (one, regex) = (names("h0.test", 1), json!({"use-regex": "true"}));
    for (ingress, expected) in [
        (certificates, "spec.tls: 40000 host names"),
        (wide(&names("hN.test", 2001), &names("/", 1), 1, json!({})), "spec.rules: 2001 hosts, and the limit is 2000"),
        (wide(&one, &names(r"/pN/\w{15}", 2001), 1, regex.clone()), "2001 regular expressions"),
        (wide(&one, &names("/pN/.{5000}", 200), 1, regex), "regular expressions need at least"),
    ] {
        let mut cluster = Cluster::new();
        let refusal = cluster.offer(INGRESSES, "big", ingress);
        assert!(refusal.contains(expected), "{refusal}");
        assert_eq!((cluster.hosts().as_str(), cluster.left_out()), ("", vec!["big"]));
    }
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "default", "open", ingress("h0.test", "/", "web"));
    let guarded = wide(&names("hN.test", 70), &names("/admin/pN", 3), 1, allowing(12_000));
    assert!(cluster.offer(INGRESSES, "big", guarded).contains("routes of this Ingress"));
    assert!(cluster.hosts().starts_with("ingress h0.test: /admin/→ /→default/web:80\n"));
    assert!(cluster.host("ingress h0.test").actions[1].closed.as_ref().unwrap().contains("the limit is 8192 KiB"));
}

#[test]
fn of_a_host_or_a_namespace_beyond_its_limit_the_largest_go() {
    let mut cluster = Cluster::new();
    cluster.put(INGRESSES, "default", "small", ingress("a.test", "/", "web"));
    let heavy = |path: &str, count| wide(&names("a.test", 1), &names(path, count), count, allowing(2000));
    assert_eq!(cluster.offer(INGRESSES, "larger", heavy("/x/N", 30)), "");
    assert!(cluster.offer(INGRESSES, "large", heavy("/y/N", 25)).contains("routes of the host a.test"));
    assert_eq!(cluster.left_out(), ["larger"]);
    assert!(cluster.hosts().starts_with("ingress a.test: /x/→ /y/"));
    assert_eq!(cluster.offer(INGRESSES, "large", heavy("/y/N", 24)), "", "it may shrink");

    let mut cluster = Cluster::new();
    let prefix = json!({"x-forwarded-prefix": "p".repeat(200_000)});
    for (number, name) in names("iN", 5).iter().enumerate() {
        let ingress = wide(&names(&format!("hN.{name}.test"), 35), &names("/", 1), 1, prefix.clone());
        assert_eq!(cluster.offer(INGRESSES, name, ingress).contains("the namespace default"), number == 4);
    }
    assert!(cluster.left_out() == ["i4"] && !cluster.hosts().contains("i4.test"));
    cluster.delete(INGRESSES, "default", "i0");
    assert!(cluster.left_out().is_empty() && cluster.hosts().contains("i4.test"));
}

#[test]
fn a_route_counts_for_each_listener_and_no_estimate_is_too_low() {
    let mut cluster = Cluster::new();
    let listener = |port: u16| json!({"name": format!("l{port}"), "port": port, "protocol": "HTTP"});
    cluster.put(GATEWAYS, "default", "front", gateway((8000..8064).map(listener).collect()));
    let hosts = names("hN.test", 16);
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
    let mut copied = route(json!({"name": "front"}), &hosts, "/", json!({"name": "web", "port": 80}));
    assert_eq!(cluster.offer(HTTP_ROUTES, "r", copied.clone()), "");
    let nginx =
        json!({"enable-cors": "true", "backend-protocol": "GRPCS", "force-ssl-redirect": "true", "app-root": "/a"});
    assert_eq!(cluster.offer(INGRESSES, "i", wide(&names("a.test", 1), &names("/pN", 20), 20, nginx)), "");
    for object in cluster.view.objects(&HTTP_ROUTES, None).chain(cluster.view.objects(&INGRESSES, None)) {
        let cost = shared_limits::cost_of(&mut KnownListeners::new(&cluster.view), object).unwrap();
        let (host, cost) = cost.hosts.first_key_value().unwrap();
        assert!(json_bytes(cluster.host(host)) <= cost.bytes, "{host}");
    }
    let set = json!([{"name": "a", "value": "v".repeat(10_000)}]);
    copied["spec"]["rules"][0]["filters"] =
        json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": set}}]);
    assert!(cluster.offer(HTTP_ROUTES, "r", copied).contains("routes of this route"));
    assert!(!cluster.hosts().contains("front"));
}

#[test]
fn no_pattern_passes_a_guard() {
    let mut cluster = Cluster::new();
    let (host, regex) = (names("a.test", 1), json!({"use-regex": "true"}));
    cluster.put(INGRESSES, "default", "app", wide(&host, &["/(.*)".into(), "/api/open/.*".into()], 1, regex));
    cluster.put(INGRESSES, "default", "static", ingress("a.test", "/static", "web"));
    cluster.put(INGRESSES, "default", "api", annotated(ingress("a.test", "/api", "api"), allowing(1)));
    let mut guarded = allowing(1);
    guarded["use-regex"] = json!("true");
    cluster.put(INGRESSES, "default", "ahead", wide(&host, &["/staff/(?!login)".into()], 1, guarded));
    insta::assert_snapshot!(cluster.hosts(), @"ingress a.test: /staff/→ ~(?i)/api/open/.*.*→default/s0:80 /static/→default/web:80 /api/→default/api:80 ~(?i)/(.*).*→default/s0:80");

    let of_host = annotated(ingress("a.test", "/x", "web"), json!({"auth-tls-secret": "default/ca"}));
    cluster.put(INGRESSES, "default", "of-host", of_host);
    assert!(cluster.hosts().starts_with("ingress a.test: /staff/→ /→ "));
}

#[test]
fn no_filter_of_a_backend_is_skipped() {
    let mut cluster = Cluster::new();
    cluster.put(GATEWAYS, "default", "front", gateway(json!([http("all", "", "All")])));
    let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"hostname": "b.test"}});
    for (filter, n_backends, is_closed) in
        [(json!({"type": "ExternalAuth"}), 1, true), (rewrite.clone(), 2, true), (rewrite, 1, false)]
    {
        let mut object = route(json!({"name": "front"}), &[], "/", Value::Null);
        object["spec"]["rules"][0]["backendRefs"] =
            json!(vec![json!({"name": "web", "port": 80, "filters": [filter]}); n_backends]);
        cluster.put(HTTP_ROUTES, "default", "r", object);
        let action = &cluster.host("default/front/all ").actions[0];
        assert_eq!(
            (action.closed.is_some(), action.backends.is_empty(), action.rewrite.is_none()),
            (is_closed, is_closed, is_closed)
        );
        assert_eq!(cluster.judgement("default", "r").ends_with("InvalidKind"), is_closed);
    }
}

#[test]
fn cors_sends_credentials_to_named_origins_only() {
    let mut cluster = Cluster::new();
    for (origins, allowed, has_credentials) in
        [("", "*", false), ("https://a.test, https://*b.test", "https://a.test", true)]
    {
        let nginx = json!({"enable-cors": "true", "cors-allow-origin": origins});
        cluster.put(INGRESSES, "default", "web", annotated(ingress("a.test", "/", "web"), nginx));
        let cors = cluster.host("ingress a.test").actions[0].cors.clone().unwrap();
        assert_eq!((cors.allow_origins, cors.allow_credentials), (vec![allowed.to_owned()], has_credentials));
    }
}
