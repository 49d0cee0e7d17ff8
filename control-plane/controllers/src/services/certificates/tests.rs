//! Certificates for Ingresses and Gateways.

use std::time::Duration;

use copepod_api::acme::CertificateProgress;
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

/// The authority issues what was ordered, and may suggest when to renew it.
fn issue(world: &mut ControllerFixture, renewal: Option<Timestamp>) {
    issue_for(world, 90 * DAY, renewal);
}

fn issue_for(world: &mut ControllerFixture, lifetime: i64, renewal: Option<Timestamp>) {
    let order = order(world).expect("something was ordered");
    let chain = format!("ordered at {}", world.now.as_second());
    let files = CertificateFiles { end: time::after(world.now, lifetime), ..files(&chain, world.now) };
    let plan = issued(&world.view, &order, &files, world.now);
    world.apply(&plan);
    let mut plan = Plan::nothing();
    plan.requests.extend(renewal.and_then(|at| renew_at(&world.view, &order.target(), &chain, at)));
    world.apply(&plan);
}

/// The seconds until the only order is tried again after this failure.
fn fail(world: &mut ControllerFixture, is_final: bool, retry_after: Option<u64>) -> i64 {
    let retry_after = retry_after.map(Duration::from_secs);
    let refusal = OrderRefusal { message: "no such name".to_owned(), is_final, retry_after };
    let plan = refuse(&world.view, &order(world).unwrap(), &refusal, world.now);
    world.apply(&plan);
    order(world).unwrap().next_try().unwrap().duration_since(world.now).as_secs()
}

/// A world in which a certificate for the Ingress has been ordered.
fn ordering() -> ControllerFixture {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    world
}

/// Lets time pass until the next order is placed. Returns the seconds.
fn until_ordered(world: &mut ControllerFixture) -> i64 {
    let made = MadeCertificate::read(world.view.object(&world.key("secrets default/web-tls")).unwrap()).unwrap();
    let seconds = made.renewal().duration_since(world.now).as_secs();
    for (wait, is_ordered) in [(seconds - 1, false), (1, true)] {
        world.wait(wait);
        look_knowing(DIRECTORY, world, "default/web-tls");
        assert_eq!(order(world).is_some(), is_ordered);
    }
    seconds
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
        event CertificateIssued: the Secret web-tls has a certificate from the cluster's own CA, which browsers do not trust; an administrator can run `copepod letsencrypt on`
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
    let mut world = ordering();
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
    let mut world = ordering();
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
    let mut world = ordering();
    let pauses = [None, None, Some(3600), None, None, None].map(|pause| fail(&mut world, true, pause));
    assert_eq!(pauses, [60, 240, 3600, 3840, 15360, 43200]);
    assert_snapshot!(why(&world), @"no certificate for the Secret web-tls from https://ca.test/dir: no such name (next attempt at 2001-09-09T13:46:40Z)");
    let events = world.view.objects(&copepod_api::resource::EVENTS, None);
    assert!(events.into_iter().any(|event| event.value()["reason"] == "CertificateFailed"));
    // The order stands, and is not placed anew.
    let stands = order(&world);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world), stands);
}

#[test]
fn nothing_is_ordered_for_a_secret_that_somebody_brings() {
    let mut world = ordering();
    let placed = order(&world).unwrap();
    world.edit("secrets default/web-tls", |secret| secret["data"]["tls.crt"] = json!("YQ=="));
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    assert_eq!(order(&world), None);
    let plan = issued(&world.view, &placed, &files("late", world.now), world.now);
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

#[test]
fn an_order_is_resumed_after_a_fault_and_placed_anew_after_a_refusal() {
    let mut world = ordering();
    let mut plan = Plan::nothing();
    let placed = CertificateOrder { url: Some("1".to_owned()), ..order(&world).unwrap() };
    plan.push(placed.write(placed.standing(&world.view).map(|(stands, _)| stands), None));
    world.apply(&plan);
    let pauses = [(); 12].map(|()| fail(&mut world, false, None));
    assert!(pauses.is_sorted() && (2..=5).contains(&pauses[0]) && (450..=900).contains(&pauses[11]), "{pauses:?}");
    assert_eq!((fail(&mut world, false, Some(7200)), order(&world).unwrap().url), (7200, placed.url));
    assert_eq!((fail(&mut world, true, None), order(&world).unwrap().url), (60, None));
}

#[test]
fn margins_are_a_share_of_the_lifetime() {
    for lifetime in [1800, 6 * 3600, 6 * DAY] {
        let mut world = ordering();
        issue_for(&mut world, lifetime, None);
        assert_eq!(until_ordered(&mut world), lifetime / 3 * 2);
        // A suggestion beyond the end leaves time for retries, and these go on until the certificate is given up.
        let (late, end) = (time::after(world.now, 60 * DAY), time::after(world.now, lifetime));
        issue_for(&mut world, lifetime, Some(late));
        assert_eq!(until_ordered(&mut world), lifetime / 4 * 3);
        let mut n_attempts = 0;
        while !look_knowing(DIRECTORY, &mut world, "default/web-tls").contains("event CertificateExpired") {
            assert!(certificate(&world, "default/web-tls").starts_with("ordered"));
            let pause = fail(&mut world, true, None);
            world.wait(pause);
            n_attempts += 1;
        }
        assert!(world.now < end && (5..30).contains(&n_attempts), "{lifetime}: {n_attempts}");
    }
}

#[test]
fn a_ca_that_always_asks_for_renewal_causes_no_loop() {
    let mut world = ordering();
    let pauses = [(); 6].map(|()| {
        issue_for(&mut world, 6 * 3600, Some(Timestamp::UNIX_EPOCH));
        until_ordered(&mut world)
    });
    assert_eq!(pauses, [30, 120, 480, 1920, 7200, 7200]);
}

#[test]
fn an_order_that_waits_for_its_share_says_so_once() {
    let mut world = ordering();
    let plan = delay(&world.view, &order(&world).unwrap(), world.now);
    assert!(world.print(&plan).contains("event CertificateDelayed"));
    world.apply(&plan);
    assert_snapshot!(why(&world), @"the order for the Secret web-tls waits, because the namespace default has used its share of the cluster's ACME orders of the last 3 hours");
    assert!(delay(&world.view, &order(&world).unwrap(), world.now).requests.is_empty());
}

/// A Secret with a certificate for a.test that is valid for these days from now.
fn own_secret(world: &mut ControllerFixture, name: &str, days: [i64; 2]) {
    let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    [params.not_before, params.not_after] = days.map(|days| {
        let seconds = time::after(world.now, days * DAY).as_second().unsigned_abs();
        rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(seconds)
    });
    let key = rcgen::KeyPair::generate().unwrap();
    let chain = ByteString(params.self_signed(&key).unwrap().pem().into_bytes());
    let key = ByteString(key.serialize_pem().into_bytes());
    world.create("", "secrets", "Secret", "default", name, json!({"data": {"tls.crt": chain, "tls.key": key}}));
}

/// The events and the next look for an object.
fn watched(world: &ControllerFixture, object: &str) -> String {
    let plan = (watch::CONTROLLER.reconcile)(&world.view, &world.key(object), world.now);
    assert_eq!(plan.reasons.len(), plan.requests.len(), "`why` says what the events say");
    world.print(&Plan { reasons: Vec::new(), ..plan })
}

#[test]
fn a_certificate_of_ones_own_is_reported_before_and_after_it_expires() {
    let mut world = world();
    own_secret(&mut world, "own", [0, 90]);
    ingress(&mut world, "default", json!([{"hosts": ["a.test"], "secretName": "own"}]));
    let listener =
        json!({"name": "a", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "own"}]}});
    let gateway = json!({"spec": {"gatewayClassName": "copepod", "listeners": [listener]}});
    world.create("gateway.networking.k8s.io", "gateways", "Gateway", "default", "g", gateway);
    let objects = [INGRESS, "gateways.gateway.networking.k8s.io default/g"];
    let both = |world: &ControllerFixture| {
        assert_eq!(watched(world, objects[0]), watched(world, objects[1]));
        watched(world, INGRESS)
    };
    assert_eq!(both(&world), format!("look again in {}s", 72 * DAY));
    world.wait(72 * DAY);
    assert_snapshot!(both(&world), @r"
        event CertificateExpiring: the certificate in the Secret own expires at 2001-12-08T01:46:40Z; Copepod did not issue it and does not renew it
        look again in 3600s
    ");
    world.wait(18 * DAY);
    assert!(both(&world).starts_with("event CertificateExpired: the certificate in the Secret own expired at"));
    let events = world.edited("secrets default/own", |secret| secret["data"]["tls.key"] = json!("YQ=="));
    assert_eq!((watch::CONTROLLER.wakes)(&world.view, &events[0]), objects.map(|object| world.key(object)));
    assert!(watched(&world, INGRESS).contains("own cannot be served: tls: failed to find any PEM data in key input"));
}

#[test]
fn what_clients_reject_is_reported() {
    for (days, host, expected) in [
        ([-3650, 22], "a.test", "look again in 86400s"),
        ([1, 90], "a.test", "is not valid before 2001-09-10T01:46:40Z"),
        ([0, 90], "b.test", "is not valid for the host b.test"),
    ] {
        let mut world = world();
        own_secret(&mut world, "own", days);
        ingress(&mut world, "default", json!([{"hosts": [host], "secretName": "own"}]));
        assert!(watched(&world, INGRESS).contains(expected), "{}", watched(&world, INGRESS));
    }
}

#[test]
fn an_annotation_for_a_missing_cert_manager_is_reported() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    world.edit(INGRESS, |ingress| ingress["metadata"]["annotations"] = json!({"cert-manager.io/issuer": "public"}));
    assert!(watched(&world, INGRESS).starts_with("event CertManagerMissing"));
    let (kind, name) = ("CustomResourceDefinition", "certificates.cert-manager.io");
    world.create("apiextensions.k8s.io", "customresourcedefinitions", kind, "", name, json!({}));
    assert_eq!(watched(&world, INGRESS), "");
}

#[test]
fn a_certificate_from_a_clock_that_was_ahead_is_replaced() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["web.test"], "secretName": "web-tls"}]));
    world.wait(30 * DAY);
    look(&mut world, "default/web-tls");
    world.wait(-30 * DAY);
    look(&mut world, "default/web-tls");
    let secret = world.view.object(&world.key("secrets default/web-tls")).unwrap();
    assert_eq!(MadeCertificate::read(secret).unwrap().start(), Some(world.now));
}

/// Retries the order as `apply` does, and returns the seconds until its next attempt.
fn retry(world: &mut ControllerFixture) -> i64 {
    let mut plan = Plan::nothing();
    plan.requests.extend(sites::retry(&world.view, &world.view.get::<Ingress>("default", "web").unwrap(), world.now));
    world.apply(&plan);
    order(world).unwrap().next_try().unwrap().duration_since(world.now).as_secs()
}

#[test]
fn retries_allow_five_failures_at_once_and_then_one_every_twelve_minutes() {
    let mut world = ordering();
    for expected in [0, 0, 0, 0, 720, 720] {
        fail(&mut world, true, None);
        assert_eq!(retry(&mut world), expected);
        world.wait(expected);
    }

    world.wait(3600);
    fail(&mut world, true, None);
    assert_eq!(retry(&mut world), 0);
}

#[test]
fn a_retry_honours_retry_after() {
    for is_final in [true, false] {
        let mut world = ordering();
        fail(&mut world, is_final, Some(7200));
        assert_eq!(retry(&mut world), 7200);
    }
}

fn site_progress(world: &ControllerFixture, directory: Option<&str>) -> CertificateProgress {
    let directory = directory.map(|url| AcmeDirectory { url: url.to_owned(), dns_domains: Vec::new() });
    let ingress = world.view.get::<Ingress>("default", "web").unwrap();
    sites::report(&world.view, &ingress, directory.as_ref(), world.now).certificates[0].progress
}

#[test]
fn the_report_of_a_site_follows_its_order() {
    let mut world = world();
    ingress(&mut world, "default", json!([{"hosts": ["a.test"]}]));
    assert_eq!(site_progress(&world, None), CertificateProgress::Preparing);
    look(&mut world, "default/web-tls");
    assert_eq!(site_progress(&world, None), CertificateProgress::Settled);

    assert_eq!(site_progress(&world, DIRECTORY), CertificateProgress::Preparing);
    look_knowing(DIRECTORY, &mut world, "default/web-tls");
    fail(&mut world, true, None);
    assert_eq!(site_progress(&world, DIRECTORY), CertificateProgress::Failed);

    retry(&mut world);
    assert_eq!(site_progress(&world, DIRECTORY), CertificateProgress::Ordering);
    issue(&mut world, None);
    assert_eq!(site_progress(&world, DIRECTORY), CertificateProgress::Settled);
}
