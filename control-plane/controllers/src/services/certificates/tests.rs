//! Certificates for Ingresses and Gateways.

use insta::assert_snapshot;
use serde_json::{Value, json};

use super::*;
use crate::{fixture::ControllerFixture, time};

const DAY: i64 = 24 * 3600;
const DIRECTORY: Option<&str> = Some("https://ca.test/dir");
const INGRESS: &str = "ingresses.networking.k8s.io default/web";

/// A cluster with the classes of its gateways, and its authority.
fn world() -> ControllerFixture {
    let mut world = ControllerFixture::read("node n1");
    let spec = json!({"spec": {"controller": "copepod.io/gateway"}});
    world.create("networking.k8s.io", "ingressclasses", "IngressClass", "", "copepod", spec);
    let spec = json!({"spec": {"controllerName": "copepod.io/gateway"}});
    world.create("gateway.networking.k8s.io", "gatewayclasses", "GatewayClass", "", "copepod", spec);
    world.create("", "namespaces", "Namespace", "", "other", json!({}));
    let secret = json!({"data": {"tls.crt": "YQ==", "tls.key": "YQ=="}});
    world.create("", "secrets", "Secret", "kube-system", "application-authority", secret);
    world
}

fn ingress(world: &mut ControllerFixture, namespace: &str, tls: Value) {
    let hosts: Vec<Value> = tls[0]["hosts"].as_array().into_iter().flatten().cloned().collect();
    let rules: Vec<Value> = hosts.into_iter().map(|host| json!({"host": host})).collect();
    let object = json!({"spec": {"ingressClassName": "copepod", "rules": rules, "tls": tls}});
    world.create("networking.k8s.io", "ingresses", "Ingress", namespace, "web", object);
}

/// Carries out what is planned for a Secret. The certificates are good for ninety days, and name their hosts.
fn look(world: &mut ControllerFixture, secret: &str) -> String {
    look_knowing(None, world, secret)
}

/// The same where servers know an ACME directory.
fn look_knowing(directory: Option<&str>, world: &mut ControllerFixture, secret: &str) -> String {
    let now = world.now;
    let sign = |hosts: &[String]| Ok(files(&format!("{} since {}", hosts.join(" "), now.as_second()), now));
    let directory =
        directory.map(|url| AcmeDirectory { url: url.to_owned(), dns_domains: vec!["own.test".to_owned()] });
    let plan = reconcile(&world.view, &world.key(&format!("secrets {secret}")), &sign, directory.as_ref(), now);
    let told = world.print(&plan);
    world.apply(&plan);
    told
}

fn files(chain: &str, now: Timestamp) -> CertificateFiles {
    let authority = Some("root".to_owned());
    CertificateFiles { chain: chain.to_owned(), key: "key".to_owned(), authority, end: time::after(now, 90 * DAY) }
}

/// The only order that stands.
fn order(world: &ControllerFixture) -> Option<CertificateOrder> {
    let mut orders = CertificateOrder::all(&world.view);
    assert!(orders.len() < 2, "{orders:?}");
    orders.pop().map(|(_, order)| order)
}

/// The authority issues what was ordered.
fn issue(world: &mut ControllerFixture, renewal: Option<Timestamp>) {
    let order = order(world).expect("something was ordered");
    let chain = format!("ordered at {}", world.now.as_second());
    let plan = issued(&world.view, &order, &files(&chain, world.now), renewal, world.now);
    world.apply(&plan);
}

fn certificate(world: &ControllerFixture, secret: &str) -> String {
    let value = world.value(&world.key(&format!("secrets {secret}")));
    let bytes: ByteString = serde_json::from_value(value["data"]["tls.crt"].clone()).unwrap();
    String::from_utf8(bytes.0).unwrap()
}

fn why(world: &ControllerFixture) -> String {
    reasons(&world.view, &world.view.get::<Ingress>("default", "web").unwrap()).join("\n")
}

#[test]
fn a_missing_secret_is_made_and_belongs_to_its_ingress() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test", "B.test"]}]));
    assert_eq!(all(&world.view), [world.key("secrets default/web-tls")]);
    assert_snapshot!(why(&world), @"there is no Secret web-tls, so no browser trusts the certificate that is shown");
    assert_snapshot!(look(&mut world, "default/web-tls"), @r"
        create secret web-tls
        patch secret web-tls {metadata:{managedFields:[{apiVersion:v1,fieldsType:FieldsV1,fieldsV1:{f:metadata:{f:annotations:{f:copepod.io/certificate:{}}}},manager:system:controller:certificate-controller,operation:Update}]}}
        event CertificateIssued: the Secret web-tls has a certificate from the cluster's own CA, which browsers do not trust; set --acme-directory on the servers to get publicly trusted certificates
    ");
    assert_eq!(certificate(&world, "default/web-tls"), "a.test b.test since 1000000000");
    let secret = world.value(&world.key("secrets default/web-tls"));
    assert_eq!(secret["type"], "kubernetes.io/tls");
    assert_eq!(secret["metadata"]["ownerReferences"][0]["name"], "web");
    assert_snapshot!(look(&mut world, "default/web-tls"), @"look again in 5184000s");
    assert_snapshot!(why(&world), @"the certificate in the Secret web-tls is from the cluster's own CA, which browsers do not trust");
}

#[test]
fn a_certificate_is_renewed_at_two_thirds_of_its_life_and_when_hosts_change() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"], "secretName": "own"}]));
    look(&mut world, "default/own");
    world.wait(60 * DAY - 1);
    assert_snapshot!(look(&mut world, "default/own"), @"look again in 1s");
    world.wait(1);
    look(&mut world, "default/own");
    assert_eq!(certificate(&world, "default/own"), "a.test since 1005184000");
    let woken = {
        let events = world.edited(INGRESS, |ingress| ingress["spec"]["tls"][0]["hosts"] = json!(["a.test", "b.test"]));
        events.iter().flat_map(|event| wakes(&world.view, event)).collect::<Vec<_>>()
    };
    assert_eq!(woken, [world.key("secrets default/own")]);
    look(&mut world, "default/own");
    assert_eq!(certificate(&world, "default/own"), "a.test b.test since 1005184000");
    // Another authority has taken the place of the first.
    world.wait(DAY);
    world.edit("secrets kube-system/application-authority", |secret| secret["data"]["tls.crt"] = json!("Yg=="));
    look(&mut world, "default/own");
    assert_eq!(certificate(&world, "default/own"), "a.test b.test since 1005270400");
}

#[test]
fn what_is_somebody_elses_is_left_alone() {
    let mut world = world();
    world.create("", "secrets", "Secret", "default", "theirs", json!({"data": {"tls.crt": "YQ=="}}));
    ingress(&mut world, "default", json!([{"hosts": ["a.test"], "secretName": "theirs"}, {"hosts": ["a.test"]}]));
    assert_eq!(look(&mut world, "default/theirs"), "");

    // A Secret that was made here is given away when somebody puts another certificate into it.
    look(&mut world, "default/web-tls");
    world.edit("secrets default/web-tls", |secret| secret["data"]["tls.crt"] = json!("YQ=="));
    assert_snapshot!(look(&mut world, "default/web-tls"), @"patch secret web-tls {metadata:{annotations:{copepod.io/certificate:null},labels:{app.kubernetes.io/managed-by:null},ownerReferences:[]}}");
    world.wait(90 * DAY);
    assert_eq!(look(&mut world, "default/web-tls"), "");
}

#[test]
fn cert_manager_keeps_what_is_its_own() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    let annotate = |world: &mut ControllerFixture, name: &str, value: &str| {
        world.edit(INGRESS, |ingress| ingress["metadata"]["annotations"] = json!({name: value}));
    };
    for (name, value) in [
        ("cert-manager.io/cluster-issuer", "letsencrypt"),
        ("acme.cert-manager.io/http01-edit-in-place", "true"),
        ("kubernetes.io/tls-acme", "true"),
        ("copepod.io/certificates", "none"),
    ] {
        annotate(&mut world, name, value);
        assert_eq!(look(&mut world, "default/web-tls"), "", "{name}");
        assert!(why(&world).contains(name), "{}", why(&world));
    }
    annotate(&mut world, "example.com/other", "x");
    let certificate = json!({"spec": {"secretName": "web-tls"}});
    world.create("cert-manager.io", "certificates", "Certificate", "default", "c", certificate);
    assert_eq!(look(&mut world, "default/web-tls"), "");
    assert_snapshot!(why(&world), @"there is no Secret web-tls (cert-manager's Certificate c issues it), so no browser trusts the certificate that is shown");
    world.delete("certificates.cert-manager.io default/c");
    assert_ne!(look(&mut world, "default/web-tls"), "");
}

#[test]
fn nobody_gets_a_certificate_for_the_host_of_another_namespace() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test", "b.c.test"]}]));
    world.wait(1);
    ingress(&mut world, "other", json!([{"hosts": ["a.test", "d.test", "*.c.test", "*.d.test"]}]));
    look(&mut world, "other/web-tls");
    assert_eq!(certificate(&world, "other/web-tls"), "*.d.test d.test since 1000000001");
    let told = reasons(&world.view, &world.view.get::<Ingress>("other", "web").unwrap()).join("\n");
    assert_snapshot!(told, @r"
        the certificate in the Secret web-tls is from the cluster's own CA, which browsers do not trust
        no certificate is issued for the host *.c.test, because it belongs to the namespace default
        no certificate is issued for the host a.test, because it belongs to the namespace default
    ");
    // It is looked at again, since nothing tells when a host is free.
    assert_snapshot!(look(&mut world, "other/web-tls"), @"look again in 600s");
    world.delete(INGRESS);
    look(&mut world, "other/web-tls");
    assert_eq!(certificate(&world, "other/web-tls"), "*.c.test *.d.test a.test d.test since 1000000001");
}

#[test]
fn objects_that_share_a_secret_share_its_certificate() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"], "secretName": "shared"}]));
    look(&mut world, "default/shared");
    let listener = |hostname: &str, secret: &str| json!({"hostname": hostname, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": secret}]}});
    let spec =
        json!({"gatewayClassName": "copepod", "listeners": [listener("b.test", "shared"), listener("c.test", "c")]});
    let metadata = json!({"annotations": {"copepod.io/certificates": "auto"}});
    let gateway = json!({"metadata": metadata, "spec": spec});
    world.create("gateway.networking.k8s.io", "gateways", "Gateway", "default", "g", gateway);
    look(&mut world, "default/shared");
    look(&mut world, "default/c");
    assert_eq!(certificate(&world, "default/shared"), "a.test b.test since 1000000000");
    assert_eq!(certificate(&world, "default/c"), "c.test since 1000000000");
    // The Secret stays while one of them does.
    world.delete(INGRESS);
    look(&mut world, "default/shared");
    let secret = world.value(&world.key("secrets default/shared"));
    assert_eq!(secret["metadata"]["ownerReferences"].as_array().unwrap().len(), 1);
}

#[test]
fn a_gateway_gets_certificates_only_if_it_asks() {
    let mut world = world();
    let listener = json!({"hostname": "a.test", "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "own"}]}});
    let gateway = json!({"spec": {"gatewayClassName": "copepod", "listeners": [listener]}});
    world.create("gateway.networking.k8s.io", "gateways", "Gateway", "default", "g", gateway);
    assert_eq!(look(&mut world, "default/own"), "");
    world.edit("gateways.gateway.networking.k8s.io default/g", |gateway| {
        gateway["metadata"]["annotations"] = json!({"copepod.io/certificates": "auto"});
    });
    assert_ne!(look(&mut world, "default/own"), "");
}

#[test]
fn an_authority_that_cannot_sign_says_why() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    let plan =
        reconcile(&world.view, &world.key("secrets default/web-tls"), &|_| Err("no key".to_owned()), None, world.now);
    assert_snapshot!(world.print(&plan), @r"
        event CertificateFailed: the Secret kube-system/application-authority cannot sign certificates: no key
        look again in 600s
    ");
}

#[test]
fn what_is_ordered_takes_the_place_of_what_the_cluster_signs() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(certificate(&world, "default/web-tls"), "a.test since 1000000000");
    assert_snapshot!(why(&world), @"a certificate for the Secret web-tls is being ordered from https://ca.test/dir");
    assert_snapshot!(look_knowing(DIRECTORY, &mut world, "default/web-tls"), @"look again in 5184000s");
    issue(&mut world, None);
    assert_eq!((certificate(&world, "default/web-tls").as_str(), order(&world)), ("ordered at 1000000000", None));
    assert_eq!(why(&world), "");
    assert_snapshot!(look_knowing(DIRECTORY, &mut world, "default/web-tls"), @"look again in 5184000s");
    // A server that knows no directory leaves it alone.
    assert_snapshot!(look(&mut world, "default/web-tls"), @"look again in 7772400s");
}

#[test]
fn a_certificate_that_browsers_trust_stays_until_the_next_one_is_there() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    let renewal = time::after(world.now, 10 * DAY);
    issue(&mut world, Some(renewal));
    world.wait(10 * DAY - 1);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world), None);
    world.wait(1);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world).unwrap().hosts.len(), 1);

    // Other hosts are another order.
    world.edit(INGRESS, |ingress| ingress["spec"]["tls"][0]["hosts"] = json!(["a.test", "b.test"]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world).unwrap().hosts.len(), 2);
    assert_eq!(certificate(&world, "default/web-tls"), "ordered at 1000000000");
    issue(&mut world, None);
    assert_eq!(certificate(&world, "default/web-tls"), "ordered at 1000864000");

    // Where nothing better comes before its end, the cluster signs one.
    world.wait(60 * DAY);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(certificate(&world, "default/web-tls"), "ordered at 1000864000");
    world.wait(30 * DAY);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(certificate(&world, "default/web-tls"), "a.test b.test since 1008640000");
}

#[test]
fn a_refusal_is_told_in_the_authoritys_words_and_followed_by_growing_pauses() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    let refuse = |world: &mut ControllerFixture, is_final: bool, pause: Option<i64>| {
        let refusal = OrderRefusal { message: "no such name".to_owned(), is_final, pause };
        let placed = CertificateOrder { url: Some("1".to_owned()), ..order(world).unwrap() };
        let plan = super::refuse(&world.view, &placed, &refusal, world.now);
        world.apply(&plan);
        let next = order(world).unwrap().next_try().unwrap();
        next.duration_since(world.now).as_secs()
    };
    let pauses = [None, None, Some(3600), None, None, None].map(|pause| refuse(&mut world, true, pause));
    assert_eq!(pauses, [60, 240, 3600, 3840, 15360, 43200]);
    assert_snapshot!(why(&world), @"no certificate for the Secret web-tls from https://ca.test/dir: no such name");
    let events = world.view.objects(&copepod_api::resource::EVENTS, None);
    assert!(events.into_iter().any(|event| event.value()["reason"] == "CertificateFailed"));
    // The order stands, and is not placed anew.
    let stands = order(&world);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world), stands);
}

#[test]
fn nothing_is_ordered_for_a_secret_that_somebody_brings() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    let placed = order(&world).unwrap();
    world.edit("secrets default/web-tls", |secret| secret["data"]["tls.crt"] = json!("YQ=="));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world), None);
    let plan = issued(&world.view, &placed, &files("late", world.now), None, world.now);
    assert!(plan.requests.is_empty(), "{}", world.print(&plan));
}

#[test]
fn names_with_a_star_are_signed_by_the_cluster() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["*.a.test"]}]));
    assert!(look_knowing(DIRECTORY, &mut world, "default/web-tls").contains("require the DNS-01 challenge"));
    assert_eq!(order(&world), None);
}

#[test]
fn names_with_a_star_are_ordered_in_domains_whose_dns_servers_can_change() {
    for (host, is_ordered) in [("*.own.test", true), ("*.a.own.test", true), ("*.unknown.test", false)] {
        let mut world = world();
        ingress(&mut world, "default", json!([{"hosts": [host, "a.test"]}]));
        look_knowing(DIRECTORY, &mut world, "default/web-tls");
        assert_eq!(order(&world).is_some(), is_ordered, "{host}");
    }
}
