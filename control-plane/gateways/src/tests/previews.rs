//! What gateways serve of a preview, also if admission has let a route pass.

use copepod_api::{
    previews::{HOST_ANNOTATION, PARENT_LABEL, PreviewMark},
    resource::{DEPLOYMENTS, SECRETS},
};
use copepod_routes::{AuthFile, RouteAction};

use super::*;
use crate::{
    preview_images::{REGISTRIES_ANNOTATION, admit_image, images_of},
    previews::{admit_hosts, admit_route},
};

const HOST: &str = "pr-1.p.test";

/// The namespace `pr` is a preview of `staging`, whose password is `abc`.
fn with_preview() -> Cluster {
    let mut cluster = Cluster::new();
    add_preview(&mut cluster, "pr", HOST);
    cluster.put(SERVICES, "pr", "web", json!({"spec": {"ports": [{"port": 80}]}}));
    cluster.put(SECRETS, "staging", "previews", json!({"data": {"password": "YWJj"}}));
    cluster.put(GATEWAYS, "default", "front", gateway(json!([http("all", "", "All")])));
    cluster
}

fn add_preview(cluster: &mut Cluster, name: &str, host: &str) {
    let metadata = json!({"labels": {PARENT_LABEL: "staging"}, "annotations": {HOST_ANNOTATION: host}});
    cluster.put(NAMESPACES, "", name, json!({"metadata": metadata}));
}

fn annotated(host: &str, name: &str, value: &str) -> Value {
    let mut object = ingress(host, "/", "web");
    object["metadata"] = json!({"annotations": {format!("nginx.ingress.kubernetes.io/{name}"): value}});
    object
}

fn at_front(hosts: &[&str], backend: Value) -> Value {
    route(json!({"name": "front", "namespace": "default"}), hosts, "/", backend)
}

fn actions(cluster: &Cluster) -> Vec<&RouteAction> {
    let hosts = cluster.table.entries().values().filter_map(|entry| match entry {
        RouteEntry::Host(host) => Some(host),
        _ => None,
    });
    hosts.flat_map(|host| &host.actions).collect()
}

fn hash(cluster: &Cluster) -> String {
    let entry = &cluster.table.entries()["auth staging/previews+preview"];
    let RouteEntry::AuthFile(file) = entry else { panic!("{entry:?}") };
    let AuthFile::Users(users) = &**file else { panic!("no users") };
    users["preview"].clone()
}

fn refusal(cluster: &mut Cluster, resource: Resource, object: Value) -> String {
    cluster.put(resource.clone(), "pr", "new", object);
    let stored = cluster.view.object(&Key::new(resource.clone(), "pr", "new")).unwrap();
    let outcome = admit_route(&cluster.view, cluster.view.preview("pr").unwrap(), stored);
    cluster.delete(resource, "pr", "new");
    outcome.err().unwrap_or_else(|| "admitted".to_owned())
}

#[test]
fn every_action_of_a_preview_demands_the_current_password() {
    let mut cluster = with_preview();
    cluster.put(INGRESSES, "pr", "root", annotated(HOST, "app-root", "/app"));
    cluster.put(INGRESSES, "pr", "away", annotated("a-pr-1.p.test", "permanent-redirect", "https://b.test"));
    cluster.put(HTTP_ROUTES, "pr", "api", at_front(&["api-pr-1.p.test"], json!({"name": "web", "port": 80})));

    assert_eq!(actions(&cluster).len(), 4);
    for action in actions(&cluster) {
        let access = action.access.as_ref().unwrap();
        assert!(access.is_imposed && access.basic_auth.as_ref().unwrap().file == "staging/previews+preview");
    }
    // The test vector of FIPS 180.
    assert_eq!(hash(&cluster), "{SHA256}ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");

    let before = hash(&cluster);
    cluster.put(SECRETS, "staging", "previews", json!({"data": {"password": "eHl6"}}));
    assert_ne!(hash(&cluster), before);

    cluster.delete(SECRETS, "staging", "previews");
    assert_eq!(actions(&cluster).iter().filter(|it| it.closed.is_some() && it.redirect.is_none()).count(), 4);
}

#[test]
fn a_preview_is_served_only_at_its_hosts_and_by_its_services() {
    let mut cluster = with_preview();
    let grant = |from: &str| {
        let from = json!({"group": objects::GROUP, "kind": "HTTPRoute", "namespace": from});
        json!({"spec": {"from": [from], "to": [{"group": "", "kind": "Service"}]}})
    };
    cluster.put(REFERENCE_GRANTS, "default", "out", grant("pr"));
    cluster.put(REFERENCE_GRANTS, "pr", "in", grant("default"));
    let web_of = |namespace: &str| json!({"name": "web", "namespace": namespace, "port": 80});
    cluster.put(HTTP_ROUTES, "pr", "out", at_front(&[HOST], web_of("default")));
    cluster.put(HTTP_ROUTES, "default", "in", at_front(&["open.test"], web_of("pr")));
    assert_eq!(cluster.judgement("pr", "out"), "1 listeners, RefNotPermitted");
    assert_eq!(cluster.judgement("default", "in"), "1 listeners, RefNotPermitted");

    cluster.put(INGRESSES, "pr", "shop", ingress("shop.test", "/", "web"));
    assert!(!cluster.hosts().contains("shop.test"), "{}", cluster.hosts());

    cluster.put(INGRESSES, "pr", "asks", annotated("a-pr-1.p.test", "auth-url", "http://mail.test/"));
    assert!(actions(&cluster).iter().any(|it| it.route == "ingress/pr/asks" && it.closed.is_some()));
    assert!(!cluster.table.entries().keys().any(|key| key.starts_with("backend ") && key.contains("mail")));
}

#[test]
fn a_route_cannot_match_on_the_password() {
    let mut cluster = with_preview();
    let mut guessing = at_front(&[HOST], json!({"name": "web", "port": 80}));
    guessing["spec"]["rules"][0]["matches"][0]["headers"] = json!([{"name": "Authorization", "value": "Basic a"}]);
    cluster.put(HTTP_ROUTES, "pr", "guess", guessing);
    assert!(cluster.hosts().ends_with("pr-1.p.test: "), "{}", cluster.hosts());
}

#[test]
fn admission_says_what_a_route_of_a_preview_must_change() {
    let mut cluster = with_preview();
    add_preview(&mut cluster, "other", "a-pr-1.p.test");
    cluster.put(INGRESSES, "default", "taken", ingress("b-pr-1.p.test", "/", "web"));

    let mut foreign_class = ingress(HOST, "/", "web");
    foreign_class["spec"]["ingressClassName"] = json!("another");
    for (object, expected) in [
        (ingress(HOST, "/", "web"), "admitted"),
        (ingress("api-pr-1.p.test", "/", "web"), "admitted"),
        (ingress("shop.test", "/", "web"), "${PREVIEW_HOST:-shop.test}"),
        (ingress("xpr-1.p.test", "/", "web"), "serves only"),
        (ingress("a.b-pr-1.p.test", "/", "web"), "serves only"),
        (ingress("*.p.test", "/", "web"), "not *.p.test"),
        (ingress("", "/", "web"), "not every host"),
        (annotated(HOST, "server-alias", "shop.test"), "not shop.test"),
        (ingress("a-pr-1.p.test", "/", "web"), "belongs to the namespace other"),
        (ingress("x-a-pr-1.p.test", "/", "web"), "belongs to the namespace other"),
        (ingress("b-pr-1.p.test", "/", "web"), "belongs to the namespace default"),
        (annotated(HOST, "auth-url", "http://mail.test/"), "remove auth-url"),
        (annotated(HOST, "ssl-passthrough", "true"), "ssl-passthrough"),
        (foreign_class, "ingressClassName"),
    ] {
        let refusal = refusal(&mut cluster, INGRESSES, object);
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }

    let web = json!({"name": "web", "port": 80});
    assert!(refusal(&mut cluster, HTTP_ROUTES, at_front(&[HOST], web.clone())).contains("to an HTTPS listener"));

    let mut secure = http("secure", "", "All");
    (secure["port"], secure["protocol"]) = (json!(443), json!("HTTPS"));
    secure["tls"] = json!({"certificateRefs": [{"name": "front"}]});
    cluster.put(GATEWAYS, "default", "front", gateway(json!([http("all", "", "All"), secure])));
    let plain = json!({"name": "front", "namespace": "default", "sectionName": "all"});
    let plain = route(plain, &[HOST], "/", web.clone());
    let mut redirect = plain.clone();
    redirect["spec"]["rules"] =
        json!([{"filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}}]}]);
    for (object, expected) in [
        (plain, "to an HTTPS listener"),
        (redirect, "admitted"),
        (at_front(&[HOST], web.clone()), "admitted"),
        (at_front(&[], web.clone()), "not every host"),
        (at_front(&[HOST], json!({"name": "web", "namespace": "default"})), "to the namespace default"),
        (route(json!({"name": "mesh"}), &[HOST], "/", web), "the parent mesh"),
    ] {
        let refusal = refusal(&mut cluster, HTTP_ROUTES, object);
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
}

#[test]
fn a_new_preview_takes_no_host_that_is_in_use() {
    let mut cluster = with_preview();
    cluster.put(INGRESSES, "pr", "a", ingress("a-pr-1.p.test", "/", "web"));
    cluster.put(INGRESSES, "default", "www", ingress("www.p.test", "/", "web"));

    let is_free = |host| admit_hosts(&cluster.view, "new", PreviewMark { parent: "x", host, expires_at: None }).is_ok();
    assert_eq!([HOST, "a-pr-1.p.test", "www.p.test"].map(is_free), [false; 3]);
    assert_eq!(["pr-2.p.test", "b-pr-1.p.test", "1.p.test"].map(is_free), [true; 3]);
}

#[test]
fn a_preview_pulls_only_from_public_registries_and_those_of_its_parent() {
    let mut cluster = with_preview();
    let running = |image: &str| json!({"spec": {"template": {"spec": {"containers": [{"image": image}]}}}});
    cluster.put(DEPLOYMENTS, "staging", "web", running("10.0.0.1:5000/web"));
    cluster.put(DEPLOYMENTS, "default", "web", running("10.0.0.2:5000/web"));

    // It is `{"auths":{"https://own.test:5000/v1/":{}}}`.
    let data = json!({".dockerconfigjson": "eyJhdXRocyI6eyJodHRwczovL293bi50ZXN0OjUwMDAvdjEvIjp7fX19"});
    let login = json!({"type": "kubernetes.io/dockerconfigjson", "data": data});
    cluster.put(SECRETS, "staging", "login", login);

    let is_admitted = |image| admit_image(&cluster.view, cluster.view.preview("pr").unwrap(), image).is_ok();
    for image in ["db", "team/db:1", "db@sha256:00", "copepod.local/a", "10.0.0.1:5000/other", "own.test:5000/a"] {
        assert!(is_admitted(image), "{image}");
    }
    for image in [
        "mail.test:25/a",
        "mail.test:25/a@sha256:00",
        "own.test:25/a",
        "10.0.0.2:5000/web",
        "127.0.0.1/a",
        "localhost/a",
        "redirects.test/a",
        "docker.io.test/a",
    ] {
        assert!(!is_admitted(image), "{image}");
    }

    let spec = json!({"ephemeralContainers": [{"image": "a"}], "volumes": [{"image": {"reference": "b"}}, {}]});
    assert_eq!(Vec::from_iter(images_of(&json!({"spec": spec}))), ["a", "b"]);
}

#[test]
fn the_command_in_a_refusal_allows_the_registry_and_keeps_the_others() {
    let mut cluster = with_preview();
    let admit = |cluster: &Cluster, image| admit_image(&cluster.view, cluster.view.preview("pr").unwrap(), image);

    for (image, list) in [("a.test/app", "a.test"), ("B.test:5000/app:1", "a.test,b.test:5000")] {
        let command = format!("`copepod annotate namespace/staging --overwrite copepod.io/preview-registries={list}`");
        assert!(admit(&cluster, image).unwrap_err().ends_with(&command), "{image}");

        cluster.put(NAMESPACES, "", "staging", json!({"metadata": {"annotations": {REGISTRIES_ANNOTATION: list}}}));
        assert_eq!([admit(&cluster, image), admit(&cluster, "a.test/other")], [Ok(()), Ok(())]);
    }

    assert!(admit(&cluster, "a.test:25/app").is_err());
    for image in ["c.test,d.test/app", "c.test;reboot/app"] {
        assert!(admit(&cluster, image).unwrap_err().contains("invalid registry"), "{image}");
    }
}
