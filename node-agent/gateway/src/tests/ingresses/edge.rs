//! The gateway's settings: load balancers in front of it, HSTS, and servers outside the cluster.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

fn client(answer: &str) -> String {
    ["x-real-ip", "x-forwarded-proto"].map(|name| line(answer, name).unwrap_or(status(answer))).join(" ")
}

#[tokio::test]
async fn only_trusted_proxies_say_who_asks() {
    let mut site = Site::start().await;
    site.main(ingress("a.test / web", &[])).await;
    site.apply("staff", ingress("b.test / web", &["force-ssl-redirect=true", "whitelist-source-range=192.0.2.7"]))
        .await;
    let forwarded = [
        "x-forwarded-for: ü, 198.51.100.1",
        "x-forwarded-for: ü, 192.0.2.7, 10.1.1.1",
        "x-forwarded-proto: https",
        "x-cdn: 192.0.2.9",
    ];
    for (proxies, header, seen, of_staff) in [
        ("10.0.0.0/8", "X-Forwarded-For", "127.0.0.1 http", "403"),
        ("127.0.0.1", "X-Forwarded-For", "10.1.1.1 https", "403"),
        ("127.0.0.1, 10.0.0.0/8", "X-Forwarded-For", "192.0.2.7 https", "200"),
        ("127.0.0.1", "X-CDN", "192.0.2.9 https", "403"),
    ] {
        site.settings(
            json!({"use-forwarded-headers": "true", "proxy-real-ip-cidr": proxies, "forwarded-for-header": header}),
        )
        .await;
        assert_eq!(client(&site.ask("a.test/", &forwarded).await), seen);
        assert_eq!(status(&site.ask("b.test/", &forwarded).await), of_staff);
    }
}

#[tokio::test]
async fn trusted_proxies_speak_the_proxy_protocol() {
    let mut site = Site::start().await;
    site.main(with_tls(ingress("a.test / web", &["ssl-redirect=false"]))).await;
    let ask = async |site: &Site, header: &[u8]| {
        let mut stream = site.gateway.connect().await;
        stream.write_all(&[header, request("GET /", "a.test", &[], "").as_bytes()].concat()).await.unwrap();
        client(&ask_on(stream, "").await)
    };
    let binary = |rest: &[u8]| [b"\r\n\r\n\0\r\nQUIT\n", rest].concat();
    site.settings(json!({"use-proxy-protocol": "true", "proxy-real-ip-cidr": "127.0.0.1"})).await;
    for (header, seen) in [
        (b"PROXY TCP4 192.0.2.7 192.0.2.8 40000 80\r\n".to_vec(), "192.0.2.7 http"),
        (b"PROXY TCP6 2001:db8::7 2001:db8::8 40000 443\r\n".to_vec(), "2001:db8::7 https"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1 http"),
        (binary(b"\x21\x11\0\x10\xc0\0\x02\x07\xc0\0\x02\x08\x9c\x40\0\x50\x04\0\x01\0"), "192.0.2.7 http"),
        (binary(b"\x20\0\0\0"), "127.0.0.1 http"),
        (binary(b"\x21\x11\0\x02ab"), " "),
        (format!("PROXY {}", "x".repeat(200)).into_bytes(), " "),
        (Vec::new(), " "),
    ] {
        assert_eq!(ask(&site, &header).await, seen);
    }
    site.settings(json!({"use-proxy-protocol": "true", "proxy-real-ip-cidr": "192.0.2.1"})).await;
    assert_eq!([ask(&site, b"").await, ask(&site, b"PROXY UNKNOWN\r\n").await], ["127.0.0.1 http", "400 400"]);
}

#[tokio::test]
async fn hosts_that_redirect_to_https_have_hsts() {
    let mut site = Site::start().await;
    site.main(with_tls(ingress("a.test / web", &[]))).await;
    site.apply("both", with_tls(ingress("b.test / web", &["ssl-redirect=false"]))).await;
    let all = json!({"hsts-max-age": "60", "hsts-include-subdomains": "true", "hsts-preload": "true"});
    for (settings, url, hsts) in [
        (json!({}), "a.test/", Some("max-age=31536000")),
        (json!({}), "b.test/", None),
        (all, "a.test/", Some("max-age=60; includeSubDomains; preload")),
        (json!({"hsts": "false"}), "a.test/", None),
    ] {
        site.settings(settings).await;
        assert_eq!(line(&site.ask_tls(url, &[], None).await, "strict-transport-security"), hsts);
        assert_eq!(line(&site.ask(url, &[]).await, "strict-transport-security"), None);
    }
}

#[tokio::test]
async fn an_external_name_is_served_behind_a_switch() {
    let (mut site, outside) = (Site::start().await, pod("outside").await);
    let service = |name: &str, port: u16| {
        Some(
            json!({"spec": {"type": "ExternalName", "externalName": name, "ports": [{"port": 80, "targetPort": port}]}}),
        )
    };
    site.store(SERVICES, "far", service("127.1", outside.port()));
    site.apply("main", ingress("a.test / far", &[])).await;
    assert!(
        site.ask("a.test/", &[]).await.ends_with(PLAIN_PAGE) && site.warnings("main").contains("allow-external-name")
    );
    site.settings(json!({"allow-external-name": "true"})).await;
    assert_eq!(site.get("a.test/").await, "502");
    site.allow_loopback().await;
    for port in [0, outside.port()] {
        site.gateway.state.inside.clear();
        site.gateway.state.inside.insert(port, Arc::new([std::net::Ipv4Addr::LOCALHOST].into()));
        site.gateway.serve().await;
        assert_eq!(site.get("a.test/").await, "502", "the address of a machine, or of a load balancer");
    }
    site.gateway.state.inside.clear();
    site.gateway.serve().await;
    assert_eq!(site.get("a.test/").await, "outside /");
    site.store(SERVICES, "far", service("other.default.svc.cluster.local.", 80));
    site.serve().await;
    assert_eq!(site.get("a.test/").await, "other /");
}

#[tokio::test]
async fn the_default_host_answers_health_checks_unless_a_route_does() {
    let mut site = Site::start().await;
    site.main(ingress("a.test /shop web", &[])).await;
    assert_eq!(site.get("127.0.0.1/healthz").await, "200");
    assert_eq!(status(&site.gateway.ask("OPTIONS /healthz HTTP/1.0\r\n\r\n").await), "200");
    assert_eq!(site.get("127.0.0.1/other").await, "404");
    assert_eq!(site.get("a.test/healthz").await, "404");

    for (rule, expected) in [(" /shop web", "200"), (" / web", "web /healthz")] {
        site.apply("main", ingress(rule, &[])).await;
        assert_eq!(site.get("127.0.0.1/healthz").await, expected);
    }
}

#[tokio::test]
async fn keep_alive_sets_when_an_idle_connection_is_closed() {
    let mut site = Site::start().await;
    site.main(ingress("a.test / web", &[])).await;
    site.settings(json!({"keep-alive": "1"})).await;

    // The header `TE` passes the connection to hyper.
    for header in ["x: 1", "te: trailers"] {
        let mut client = site.gateway.connect().await;
        client.write_all(format!("GET / HTTP/1.1\r\nhost: a.test\r\n{header}\r\n\r\n").as_bytes()).await.unwrap();
        let mut answer = String::new();
        let closed = tokio::time::timeout(std::time::Duration::from_secs(25), client.read_to_string(&mut answer));
        closed.await.expect(header).unwrap();
        assert_eq!(status(&answer), "200");
    }
}

#[tokio::test]
async fn a_challenge_is_answered_after_the_redirect_of_a_cdn() {
    let mut site = Site::start().await;
    site.main(with_tls(ingress("a.test / web", &["whitelist-source-range=192.0.2.1"]))).await;
    site.gateway.state.challenges.insert("token".to_owned(), Arc::new("token.thumbprint".to_owned()));
    site.gateway.serve().await;

    let answer = site.ask_tls("a.test/.well-known/acme-challenge/token", &[], None).await;
    assert!(status(&answer) == "200" && answer.ends_with("\r\n\r\ntoken.thumbprint"), "{answer}");
    assert_eq!(status(&site.ask_tls("a.test/.well-known/acme-challenge/other", &[], None).await), "403");
}

#[tokio::test]
async fn a_probe_is_confirmed_only_for_the_certificate_of_its_host() {
    let url_for = |certificate: &TlsCertificate| {
        let mut probe = copepod_routes::SiteProbe::default();
        probe.add(b"the certificate of another Ingress");
        probe.add(&copepod_transport::tls::certificates(certificate.chain.as_bytes()).unwrap()[0]);
        format!("a.test{}", probe.path())
    };
    let is_confirmed = |answer: String| answer.ends_with(copepod_routes::SiteProbe::CONFIRMATION);
    let mut site = Site::start().await;
    let (own, foreign) = (url_for(&site.certificates["default/own"]), url_for(&certificate(&["a.test"])));

    site.main(with_tls(ingress("a.test /admin web", &["whitelist-source-range=192.0.2.1"]))).await;
    assert!(is_confirmed(site.ask_tls(&own, &[], None).await));
    assert_eq!(status(&site.ask_tls(&foreign, &[], None).await), "404");

    // A CDN that connects over plain HTTP gets the redirect that its visitors get.
    assert_eq!(site.get(&own).await, format!("307 https://{own}"));
    site.main(with_tls(ingress("a.test / web", &["ssl-redirect=false"]))).await;
    assert!(is_confirmed(site.ask(&own, &[]).await));
}
