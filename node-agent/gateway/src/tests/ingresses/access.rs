//! Annotations that keep clients out.

use copepod_api::resource::NETWORK_POLICIES;
use copepod_gateways::objects::{GATEWAY_CLASSES, GATEWAYS, HTTP_ROUTES, REFERENCE_GRANTS};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use tokio::{
    io::AsyncWriteExt,
    net::TcpListener,
    sync::mpsc::{UnboundedReceiver, unbounded_channel},
};

use super::*;
use crate::tests::pods::{head, pod_that_tells};

/// Of the password `right`.
const HASH: &str = "$apr1$abcd1234$xv1A9HPxHW3YRxIrhvUd81";

fn password(pair: &str) -> String {
    format!("authorization: Basic {}", BASE64_STANDARD.encode(pair))
}

/// Responds with the status in the cookie `login`, 401 without one, and tells what it was asked.
async fn login_server() -> (SocketAddr, UnboundedReceiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, (sender, told)) = (listener.local_addr().unwrap(), unbounded_channel());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let asked = head(&mut stream).await;
            let status = line(&asked, "cookie").and_then(|it| it.strip_prefix("login=")).unwrap_or("401").to_owned();
            let _ = sender.send(asked);
            let headers =
                "x-user: ann\r\nx-more: 1\r\nset-cookie: fresh=1\r\nwww-authenticate: Bearer\r\nconnection: close";
            let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\n{headers}\r\n\r\npage").as_bytes()).await;
        }
    });
    (address, told)
}

#[tokio::test]
async fn addresses_are_allowed_denied_and_limited() {
    let mut site = Site::start().await;
    for (annotations, answer) in [
        (&["allowlist-source-range=192.0.2.1, 127.0.0.0/8"][..], "web /"),
        (&["whitelist-source-range=192.0.2.1"], "403"),
        (&["denylist-source-range=192.0.2.1"], "web /"),
        (&["denylist-source-range=127.0.0.1", "allowlist-source-range=127.0.0.0/8"], "403"),
    ] {
        site.main(ingress("a.test / web", annotations)).await;
        assert_eq!(site.get("a.test/").await, answer, "{annotations:?}");
    }
    site.main(ingress("a.test / web", &["limit-rpm=1", "limit-burst-multiplier=1"])).await;
    assert_eq!(
        [site.get("a.test/").await, site.get("a.test/").await, site.get("a.test/").await],
        ["web /", "web /", "503"]
    );
    site.settings(json!({"limit-req-status-code": "429"})).await;
    assert_eq!(site.get("a.test/").await, "429", "a change of the table forgets nothing");
    for exempt in ["limit-whitelist=127.0.0.1", "limit-allowlist=127.0.0.0/8"] {
        site.main(ingress("a.test / web", &["limit-rpm=1", "limit-burst-multiplier=1", exempt])).await;
        assert_eq!(site.get("a.test/").await, "web /");
    }
    site.apply("quick", ingress("b.test / web", &["limit-rps=1"])).await;
    while site.get("b.test/").await != "429" {}

    let (address, mut told) = pod_that_tells().await;
    site.service("uploads", &[address]);
    site.apply("few", ingress("c.test / uploads", &["limit-connections=1"])).await;
    let (mut first, sent) = (site.gateway.connect().await, request("PUT /", "c.test", &["expect: 100-continue"], "a"));
    first.write_all(&sent.as_bytes()[..sent.len() - 1]).await.unwrap();
    assert_eq!((status(&head(&mut first).await), site.get("c.test/").await.as_str()), ("100", "429"));
    assert_eq!((status(&ask_on(first, "a").await), site.get("c.test/").await.as_str()), ("204", "204"));
    assert!(told.recv().await.unwrap().starts_with("PUT"));
}

#[tokio::test]
async fn basic_auth_follows_its_secret() {
    let mut site = Site::start().await;
    let (right, wrong) = (password("ann:right"), password("ann:wrong"));
    site.apply("open", ingress("a.test / other", &[])).await;
    site.apply(
        "main",
        ingress("a.test /admin web", &["auth-type=basic", "auth-secret=users", "auth-realm=Staff only"]),
    )
    .await;
    assert!(site.ask("a.test/admin", &[&right]).await.ends_with(PLAIN_PAGE));
    assert!(site.warnings("main").contains("there is no Secret users"));
    site.secret("users", &[("auth", &format!("ann:{HASH}\r\n"))]);
    site.serve().await;
    assert_eq!(line(&site.ask("a.test/admin", &[]).await, "www-authenticate"), Some("Basic realm=\"Staff only\""));
    for (header, answer) in
        [(&right, "web /admin"), (&wrong, "401"), (&right, "web /admin"), (&password("bob:right"), "401")]
    {
        let said = site.ask("a.test/admin", &[header]).await;
        assert_eq!((outcome(&said).as_str(), line(&said, "authorization")), (answer, None));
    }
    for path in ["/admin", "//admin", "/admin%2Fa", "/x/../admin", "/ADMIN", "/admin;a/b", "/admin\\a"] {
        assert!(site.get(&format!("a.test{path}")).await.starts_with("40"), "{path}");
    }
    site.secret("users", &[("bob", HASH)]);
    site.main(ingress("a.test /admin web", &["auth-type=basic", "auth-secret=users", "auth-secret-type=auth-map"]))
        .await;
    assert_eq!(status(&site.ask("a.test/admin", &[&right]).await), "401");
    assert_eq!(status(&site.ask("a.test/admin", &[&password("bob:right")]).await), "200");

    for (satisfy, allowed, answers) in [
        ("satisfy=any", "127.0.0.1", ["200", "200"]),
        ("satisfy=any", "192.0.2.1", ["401", "200"]),
        ("satisfy=all", "127.0.0.1", ["401", "200"]),
        ("satisfy=all", "192.0.2.1", ["403", "403"]),
    ] {
        let allowed = format!("whitelist-source-range={allowed}");
        site.main(ingress(
            "a.test /admin web",
            &["auth-type=basic", "auth-secret=users", "auth-secret-type=auth-map", satisfy, &allowed],
        ))
        .await;
        let said = [site.ask("a.test/admin", &[]).await, site.ask("a.test/admin", &[&password("bob:right")]).await];
        assert_eq!(said.each_ref().map(|it| status(it)), answers, "{satisfy} {allowed}");
    }
}

#[tokio::test]
async fn forward_auth_works_as_oauth2_proxy_and_authelia_use_it() {
    let (mut site, (address, mut told)) = (Site::start().await, login_server().await);
    site.service("login", &[address]);
    let annotations =
        ["auth-url=https://$host/oauth2/auth", "auth-signin=https://$host/oauth2/start?rd=$escaped_request_uri"];
    site.main(ingress("a.test / web", &annotations)).await;
    assert!(site.hidden_error(&["cookie: login=200"]).await.contains("needs an Ingress on this host without a login"));
    site.apply("oauth2", ingress("a.test /oauth2 login", &[])).await;
    assert_eq!(site.get("a.test/a?b=c").await, "302 https://a.test/oauth2/start?rd=%2Fa%3Fb%3Dc");
    assert!(told.recv().await.unwrap().starts_with("GET /oauth2/auth HTTP"));

    let annotations = [
        "auth-url=http://login.default.svc.cluster.local/api/authz",
        "auth-method=POST",
        "auth-signin=https://login.test?rm=$request_method",
        "auth-signin-redirect-param=back",
        "auth-response-headers=X-User, X-Groups",
        "auth-request-redirect=/home",
        "auth-snippet=proxy_set_header X-Asked $http_host;",
    ];
    site.main(ingress("a.test / web", &annotations)).await;
    let forged = [
        "cookie: login=202",
        "x-user: root",
        "x_user: root",
        "x-groups: root",
        "x-forwarded-uri: /root",
        "connection: x-user",
    ];
    let answer = site.gateway.ask(&request("PUT /a?b", "a.test", &forged, "body")).await;
    assert!(!answer.contains(": root") && answer.ends_with("body") && !answer.contains("x-more"), "{answer}");
    assert_eq!(["x-user", "set-cookie"].map(|name| line(&answer, name).unwrap()), ["ann", "fresh=1"]);
    let asked = told.recv().await.unwrap();
    let names = [
        "host",
        "x-original-url",
        "x-original-method",
        "x-forwarded-uri",
        "x-auth-request-redirect",
        "x-asked",
        "content-length",
    ];
    let expected = ["login.default.svc.cluster.local", "http://a.test/a?b", "PUT", "/a?b", "/home", "a.test", "0"];
    assert_eq!((names.map(|name| line(&asked, name).unwrap()), &asked[..15]), (expected, "POST /api/authz"));
    for (login, answer) in
        [("401", "302 https://login.test?rm=GET&back=http://a.test%2Fa"), ("403", "403"), ("302", "500"), ("x", "500")]
    {
        assert_eq!(outcome(&site.ask("a.test/a", &[&format!("cookie: login={login}")]).await), answer);
    }
    site.main(ingress("a.test / web", &["auth-url=http://login.default.svc/", "auth-always-set-cookie=true"])).await;
    let answer = site.ask("a.test/", &[]).await;
    assert_eq!(
        (status(&answer), line(&answer, "www-authenticate"), line(&answer, "set-cookie")),
        ("401", Some("Bearer"), Some("fresh=1"))
    );
    site.service("login", &[]);
    site.serve().await;
    assert_eq!(status(&site.ask("a.test/", &["cookie: login=200"]).await), "500");
}

#[tokio::test]
async fn an_auth_url_reaches_only_what_the_pods_of_its_namespace_may() {
    let (mut site, (address, mut told)) = (Site::start().await, login_server().await);
    site.service("sso/login", &[address]);
    let policy = |direction| Some(json!({"spec": {"podSelector": {}, "policyTypes": [direction]}}));
    let ask = async |site: &mut Site| {
        site.serve().await;
        outcome(&site.ask("a.test/", &["cookie: login=200"]).await)
    };
    // Nothing is dialled: these are closed when the table is compiled.
    for host in ["127.0.0.1", "localhost", "10.244.0.5", "10.96.0.1", "10-244-0-5.sso.pod.cluster.local"] {
        site.store(INGRESSES, "main", Some(ingress("a.test / web", &[&format!("auth-url=http://{host}/")])));
        assert!(site.warnings("main").contains("is not outside the cluster"), "{host}");
    }
    site.store(INGRESSES, "main", Some(ingress("a.test / web", &["auth-url=http://node.test:30080/"])));
    assert!(site.warnings("main").contains("30080 is a node port"));
    // Another spelling of the loopback, which only a resolver understands.
    site.main(ingress("a.test / web", &[&format!("auth-url=http://127.1:{}/", address.port())])).await;
    assert!(site.hidden_error(&["cookie: login=200"]).await.contains("no IPv4 address outside the cluster"));
    assert!(told.try_recv().is_err());
    site.allow_loopback().await;
    assert_eq!(outcome(&site.ask("a.test/", &["cookie: login=200"]).await), "web /");
    site.store(NETWORK_POLICIES, "own", policy("Egress"));
    assert!(ask(&mut site).await == "500" && site.warnings("main").contains("restricts egress"));
    site.store(NETWORK_POLICIES, "own", None);

    site.main(ingress("a.test / web", &["auth-url=http://login.sso.svc.cluster.local/"])).await;
    assert_eq!(ask(&mut site).await, "web /");
    site.store(NETWORK_POLICIES, "sso/own", policy("Ingress"));
    assert!(ask(&mut site).await == "500" && site.warnings("main").contains("add a ReferenceGrant in sso"));
    let from = json!([{"group": "networking.k8s.io", "kind": "Ingress", "namespace": "default"}]);
    site.store(
        REFERENCE_GRANTS,
        "sso/all",
        Some(json!({"spec": {"from": from, "to": [{"group": "", "kind": "Service"}]}})),
    );
    assert_eq!(ask(&mut site).await, "web /");
}

#[tokio::test]
async fn external_auth_of_a_route_relays_denials() {
    let (mut site, (address, mut told)) = (Site::start().await, login_server().await);
    site.service("login", &[address]);
    site.store(GATEWAY_CLASSES, "/copepod", Some(json!({"spec": {"controllerName": "copepod.io/gateway"}})));
    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    site.store(GATEWAYS, "front", Some(json!({"spec": {"gatewayClassName": "copepod", "listeners": listeners}})));
    let route = |service: &str| {
        let http = json!({"path": "/check", "allowedHeaders": ["Cookie"]});
        let filter = json!({"type": "ExternalAuth", "externalAuth": {"protocol": "HTTP", "backendRef": {"name": service, "port": 80}, "http": http}});
        let rule = json!({"filters": [filter], "backendRefs": [{"name": "web", "port": 80}]});
        Some(json!({"spec": {"parentRefs": [{"name": "front"}], "rules": [rule]}}))
    };
    site.store(HTTP_ROUTES, "web", route("login"));
    site.serve().await;
    let answer = site
        .gateway
        .ask(&request("DELETE /a?b", "a.test", &["cookie: login=200", "x-own: 1", "x-user: root"], ""))
        .await;
    assert_eq!(
        (outcome(&answer).as_str(), line(&answer, "x-user"), line(&answer, "x-more")),
        ("web /a?b", Some("ann"), Some("1"))
    );
    let asked = told.recv().await.unwrap();
    assert!(
        asked.starts_with("DELETE /check/a?b ") && line(&asked, "host") == Some("a.test") && !asked.contains("x-own"),
        "{asked}"
    );
    let denied = site.ask("a.test/", &["cookie: login=202"]).await;
    assert!(status(&denied) == "202" && denied.ends_with("\r\n\r\npage"));
    site.store(HTTP_ROUTES, "web", route("gone"));
    site.serve().await;
    assert_eq!(status(&site.ask("a.test/", &["cookie: login=200"]).await), "500");
}

fn named(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Shop, Inc");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
    params.serial_number = Some(name.as_bytes().to_vec().into());
    params
}

fn client_of(issuer: &CertifiedIssuer<'_, KeyPair>, name: &str) -> TlsCertificate {
    let key = KeyPair::generate().unwrap();
    TlsCertificate {
        chain: named(name, false).signed_by(&key, issuer).unwrap().pem() + &issuer.pem(),
        key: key.serialize_pem(),
    }
}

#[tokio::test]
async fn client_certificates_hold_for_the_whole_host() {
    let mut site = Site::start().await;
    let ca = CertifiedIssuer::self_signed(named("ca", true), KeyPair::generate().unwrap()).unwrap();
    let sub = CertifiedIssuer::signed_by(named("sub", true), KeyPair::generate().unwrap(), &ca).unwrap();
    let (ann, bob, stranger) = (client_of(&ca, "ann"), client_of(&sub, "bob"), certificate(&["ann"]));
    site.secret("ca", &[("ca.crt", &ca.pem())]);
    site.apply("neighbour", ingress("a.test /open other", &[])).await;
    site.apply("else", with_tls(ingress("b.test / other", &[]))).await;
    for (option, answers) in [
        ("auth-tls-verify-client=on", ["200", "200", "400", "400"]),
        ("auth-tls-verify-client=optional", ["200", "200", "400", "200"]),
        ("auth-tls-verify-client=optional_no_ca", ["200", "200", "200", "200"]),
        ("auth-tls-verify-depth=0", ["200", "400", "400", "400"]),
        ("auth-tls-match-cn=CN=(bob|eve),", ["403", "200", "400", "400"]),
        ("auth-tls-error-page=https://b.test/", ["200", "200", "302", "302"]),
    ] {
        site.main(with_tls(ingress("a.test / web", &["auth-tls-secret=default/ca", option]))).await;
        for (own, answer) in [Some(&ann), Some(&bob), Some(&stranger), None].into_iter().zip(answers) {
            assert_eq!(status(&site.ask_tls("a.test/open", &[], own).await), answer, "{option}");
        }
    }
    site.main(with_tls(ingress("a.test / web", &["auth-tls-secret=ca", "auth-tls-pass-certificate-to-upstream=true"])))
        .await;
    let answer = site.ask_tls("a.test/", &["ssl-client-subject-dn: CN=root"], Some(&ann)).await;
    let told = ["verify", "subject-dn", "issuer-dn"].map(|name| line(&answer, &format!("ssl-client-{name}")).unwrap());
    assert_eq!(told, ["SUCCESS", "CN=ann,O=Shop\\, Inc", "CN=ca,O=Shop\\, Inc"]);
    assert!(line(&answer, "ssl-client-cert").unwrap().starts_with("-----BEGIN%20CERTIFICATE-----%0A"));
    // Neither plain HTTP nor a connection for another host gets past it.
    assert_eq!(site.get("a.test/open").await, "400");
    let stream = connect_tls(site.tls_address(), "b.test", &site.certificates["default/own"], None, &[]).await.unwrap();
    assert_eq!(status(&ask_on(stream, &request("GET /", "a.test", &[], "")).await), "421");

    let (long_ago, serial_number) = (rcgen::date_time_ymd(2020, 1, 1), b"ann".to_vec().into());
    let list = rcgen::CertificateRevocationListParams {
        this_update: long_ago,
        next_update: rcgen::date_time_ymd(2999, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number,
            revocation_time: long_ago,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    site.secret("ca", &[("ca.crt", &ca.pem()), ("ca.crl", &list.signed_by(&ca).unwrap().pem().unwrap())]);
    site.serve().await;
    assert!(site.ask_tls("a.test/", &[], Some(&ann)).await.contains("Revoked"));
    assert_eq!(status(&site.ask_tls("a.test/", &[], Some(&client_of(&ca, "eve"))).await), "200");
    site.apply("neighbour", ingress("a.test /open other", &["auth-tls-secret=ca", "auth-tls-verify-client=optional"]))
        .await;
    assert!(site.get("a.test/open").await == "500" && site.warnings("main").contains("has other auth-tls annotations"));
}

#[tokio::test]
async fn a_preview_answers_only_with_its_password_and_never_learns_it() {
    use copepod_api::previews::{HOST_ANNOTATION, PARENT_LABEL};

    let mut site = Site::start().await;
    let metadata = json!({"labels": {PARENT_LABEL: "staging"}, "annotations": {HOST_ANNOTATION: "a.test"}});
    site.store(copepod_api::resource::NAMESPACES, "/default", Some(json!({"metadata": metadata})));
    site.secret("staging/previews", &[("password", "right")]);

    for (annotations, expected) in [
        (&[][..], "web /"),
        (&["rewrite-target=/seen$http_authorization"], "web /seen"),
        (&["permanent-redirect=https://b.test/"], "301 https://b.test/"),
        (&["allowlist-source-range=127.0.0.1"], "web /"),
    ] {
        site.apply("main", with_tls(ingress("a.test / web", annotations))).await;

        for (pair, expected) in [("preview:wrong", "401"), ("preview:right", expected)] {
            let answer = site.ask_tls("a.test/", &[&password(pair)], None).await;
            assert_eq!(outcome(&answer), expected, "{annotations:?}");
            assert!(!answer.contains(&BASE64_STANDARD.encode(pair)), "{answer}");
        }
    }

    let moved = "HTTP/1.1 302 Found\r\nlocation: /in\r\ncontent-length: 0\r\n\r\n";
    site.service("moving", &[crate::tests::pods::pod_by(|_| moved.to_owned()).await]);
    let quoting = ["proxy-redirect-from=/in", "proxy-redirect-to=/seen/$http_authorization"];
    site.apply("main", with_tls(ingress("a.test / moving", &quoting))).await;
    assert_eq!(outcome(&site.ask_tls("a.test/", &[&password("preview:right")], None).await), "302 /seen/");

    for annotations in [
        &[][..],
        &["ssl-redirect=false"],
        &["app-root=/app"],
        &["permanent-redirect=https://b.test/"],
        &["temporal-redirect=https://b.test/"],
    ] {
        let plain = ingress("a.test / web", annotations);
        for object in [plain.clone(), with_tls(plain)] {
            site.apply("main", object).await;
            for headers in [&[][..], &[&*password("preview:right")], &["x-forwarded-proto: https"]] {
                assert_eq!(outcome(&site.ask("a.test/?a", headers).await), "308 https://a.test/?a", "{annotations:?}");
            }

            site.gateway.state.challenges.insert("token".to_owned(), Arc::new("token.thumbprint".to_owned()));
            site.gateway.serve().await;
            assert!(site.ask("a.test/.well-known/acme-challenge/token", &[]).await.ends_with("token.thumbprint"));
        }
        assert_eq!(outcome(&site.ask_tls("a.test/", &[], None).await), "401", "{annotations:?}");
    }
}
