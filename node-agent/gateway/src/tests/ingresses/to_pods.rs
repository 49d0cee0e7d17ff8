//! Annotations about the way to a pod and back.

use std::{collections::BTreeSet, io::Read, time::Duration};

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::*;
use crate::tests::{
    log_path,
    pods::{grpc_pod, head, pod_by, pod_with_tls},
};

#[tokio::test]
async fn pods_are_spoken_to_with_tls() {
    let mut site = Site::start().await;
    let (of_pod, of_gateway) = (certificate(&["pod.test"]), certificate(&["gateway"]));
    site.service("secure", &[pod_with_tls("secure", &of_pod, None).await]);
    site.service("strict", &[pod_with_tls("strict", &of_pod, Some(&of_gateway)).await]);
    site.main(ingress("a.test / secure", &["backend-protocol=HTTPS"])).await;
    assert_eq!(site.get("a.test/").await, "secure /");
    site.main(ingress("a.test / web", &["backend-protocol=HTTPS", "proxy-read-timeout=1"])).await;
    assert_ne!(status(&site.ask("a.test/", &[]).await), "200");

    site.secret("pods", &[("ca.crt", &of_pod.chain), ("tls.crt", &of_gateway.chain)]);
    site.certificates.insert("default/pods".to_owned(), of_gateway);
    for (name, answer) in [("proxy-ssl-name=pod.test", "strict /"), ("proxy-ssl-name=else.test", "502")] {
        let annotations = ["backend-protocol=https", "proxy-ssl-secret=default/pods", "proxy-ssl-verify=on", name];
        site.main(ingress("a.test / strict", &annotations)).await;
        assert_eq!(site.get("a.test/").await, answer);
    }
    assert!(site.hidden_error(&[]).await.contains("the TLS handshake failed"));

    let mut of_traefik = ingress("a.test / secure", &[]);
    of_traefik["spec"]["ingressClassName"] = json!("traefik");
    site.store(SERVICES, "secure", Some(json!({"spec": {"ports": [{"name": "https", "port": 80}]}})));
    site.main(of_traefik).await;
    assert_eq!(site.get("a.test/").await, "secure /");
}

#[tokio::test]
async fn grpc_reaches_pods_with_and_without_tls() {
    let (mut site, listener) = (Site::start().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    site.service("plain", &[grpc_pod().await]);
    site.service("secure", &[listener.local_addr().unwrap()]);
    let https = copepod_routes::Listener { protocol: copepod_routes::ListenerProtocol::Https, ..Default::default() };
    let key = crate::tls::certified_key(&certificate(&["pod.test"])).unwrap();
    let settings = crate::tls::clients::with_certificate(&crate::tls::clients::settings(&https).unwrap(), key.into());
    tokio::spawn(async move {
        let stream =
            tokio_rustls::TlsAcceptor::from(settings).accept(listener.accept().await.unwrap().0).await.unwrap();
        let echo =
            service_fn(|request: Request<_>| async { Ok::<_, http::Error>(http::Response::new(request.into_body())) });
        hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(stream), echo)
            .await
    });
    for (service, protocol) in [("plain", "backend-protocol=GRPC"), ("secure", "backend-protocol=GRPCS")] {
        site.main(ingress(&format!("a.test / {service}"), &[protocol])).await;
        let call = Request::post("http://a.test/a.B/C").header("te", "trailers").body(Full::new(Bytes::from("call")));
        let answer = site.gateway.ask_http2(call.unwrap()).await;
        assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), "call");
    }
}

#[tokio::test]
async fn tls_is_passed_through_unless_the_host_has_a_guard() {
    let (mut site, of_pod) = (Site::start().await, certificate(&["a.test"]));
    site.service("secure", &[pod_with_tls("secure", &of_pod, None).await]);
    site.main(with_tls(ingress("a.test / secure", &["ssl-passthrough=true"]))).await;
    let mut stream = connect_tls(site.tls_address(), "a.test", &of_pod, None, &[]).await.unwrap();
    stream.write_all(request("GET /x", "a.test", &[], "").as_bytes()).await.unwrap();
    assert_eq!(line(&head(&mut stream).await, "x-pod"), Some("secure"));
    site.apply("admin", ingress("a.test /admin web", &["whitelist-source-range=192.0.2.1"])).await;
    assert_eq!(outcome(&site.ask_tls("a.test/admin", &[], None).await), "403");
    assert_eq!(outcome(&site.ask_tls("a.test/x", &[], None).await), "secure /x");
    assert!(site.warnings("main").starts_with("ssl-passthrough is off for a.test"));
}

#[tokio::test]
async fn a_missing_service_or_port_is_not_blamed_on_pods() {
    let mut site = Site::start().await;
    let mut wrong_port = ingress("a.test / web", &[]);
    wrong_port["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] = json!(81);
    for (ingress, reason) in
        [(wrong_port, "the Service web has no port 81"), (ingress("a.test / gone", &[]), "there is no Service gone")]
    {
        site.main(ingress).await;
        assert_eq!([site.get("a.test/").await, site.hidden_error(&[]).await], ["503", reason]);
    }
}

/// Reads the head of a request, writes this, and then neither reads nor writes.
async fn stalling_pod(first: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            head(&mut stream).await;
            stream.write_all(first.as_bytes()).await.unwrap();
            held.push(stream);
        }
    });
    address
}

#[tokio::test]
async fn a_pod_that_hangs_holds_no_request_and_a_slow_client_is_not_blamed() {
    let mut site = Site::start().await;
    site.service("silent", &[stalling_pod("").await]);
    site.service("half", &[stalling_pod("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").await]);
    // Its queue of connections is full, so the kernel drops further ones.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let full = socket.listen(0).unwrap();
    let _queued = tokio::net::TcpStream::connect(full.local_addr().unwrap()).await.unwrap();
    site.service("full", &[full.local_addr().unwrap()]);
    for (name, rule, annotations) in [
        ("silent", "silent.test / silent", &["proxy-read-timeout=1"][..]),
        ("half", "half.test / half", &["proxy-read-timeout=6"]),
        ("deaf", "deaf.test / silent", &["proxy-send-timeout=1", "proxy-read-timeout=600"]),
        ("web", "web.test / web", &["proxy-send-timeout=5", "proxy-read-timeout=5"]),
        // With the usual limit, three tries would have ended with 502 by then.
        ("full", "full.test / full", &["proxy-connect-timeout=600", "proxy-read-timeout=7"]),
    ] {
        site.apply(name, ingress(rule, annotations)).await;
    }
    let upload = async {
        let (mut from, mut to) = site.gateway.connect().await.into_split();
        let sent = request("PUT /", "deaf.test", &[], &"x".repeat(32 << 20));
        tokio::spawn(async move { (to.write_all(sent.as_bytes()).await, to) });
        head(&mut from).await
    };
    let slow = async {
        let (mut stream, sent) = (site.gateway.connect().await, request("PUT /", "web.test", &[], "ab"));
        stream.write_all(&sent.as_bytes()[..sent.len() - 1]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(6500)).await;
        outcome(&ask_on(stream, "b").await)
    };
    let (silent, half, full, upload, slow) =
        tokio::join!(site.get("silent.test/"), site.ask("half.test/", &[]), site.get("full.test/"), upload, slow);
    assert_eq!([&silent, &full, status(&upload), &slow], ["504", "504", "504", "web /"]);
    assert!(half.ends_with("\r\n\r\nhalf"));
}

#[tokio::test]
async fn requests_stay_with_a_pod_by_cookie_or_by_hash() {
    let mut site = Site::start().await;
    site.service("many", &[pod("a").await, pod("b").await, pod("c").await]);
    let all = [
        "affinity=cookie",
        "session-cookie-name=pod",
        "session-cookie-path=/s",
        "session-cookie-domain=a.test",
        "session-cookie-samesite=None",
        "session-cookie-secure=true",
        "session-cookie-max-age=60",
    ];
    for (annotations, name, attributes) in [
        (&all[..], "pod", " Path=/s; Domain=a.test; SameSite=None; Secure; HttpOnly; Max-Age=60"),
        (&["affinity=cookie", "session-cookie-expires=5"], "INGRESSCOOKIE", " Path=/shop; HttpOnly; Max-Age=5"),
    ] {
        site.main(ingress("a.test /shop/ many", annotations)).await;
        let first = site.ask("a.test/shop", &[]).await;
        let (cookie, rest) = line(&first, "set-cookie").unwrap().split_once(';').unwrap();
        assert_eq!((cookie.split('=').next().unwrap(), rest), (name, attributes));
        for _ in 0..10 {
            assert_eq!(outcome(&site.ask("a.test/shop", &[&format!("cookie: {cookie}")]).await), outcome(&first));
        }
    }
    site.main(ingress("a.test / many", &["upstream-hash-by=${cookie_user}-$arg_room"])).await;
    let mut chosen = BTreeSet::new();
    for number in 0..120 {
        let answer = site.ask(&format!("a.test/{number}?room={}", number % 40), &["cookie: user=ann"]).await;
        chosen.insert((line(&answer, "x-pod").unwrap().to_owned(), number % 40));
    }
    assert!(chosen.len() == 40 && chosen.first().unwrap().0 != chosen.last().unwrap().0);
}

#[tokio::test]
async fn headers_change_on_both_ways() {
    let mut site = Site::start().await;
    let annotations =
        ["upstream-vhost=inner.test", "x-forwarded-prefix=/shop", "proxy-body-size=1k", "enable-access-log=true"];
    site.main(ingress("a.test / web", &annotations)).await;
    let answer = site.ask("a.test/", &[]).await;
    assert_eq!(
        ["host", "x-forwarded-prefix", "server"].map(|name| line(&answer, name).unwrap()),
        ["inner.test", "/shop", "copepod"]
    );
    assert_eq!(status(&site.gateway.ask(&request("PUT /", "a.test", &[], &"x".repeat(1025))).await), "413");
    while !std::fs::read_to_string(log_path(site.gateway.directory.path())).unwrap().contains("ingress/default/main") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let moved = "HTTP/1.1 302 Found\r\nlocation: http://a.test/in\r\nset-cookie: path=/; Path=/x; Domain=.inner\r\nserver: own\r\n\r\n";
    site.service("moving", &[pod_by(|_| moved.to_owned()).await]);
    let annotations = [
        "proxy-redirect-from=http://$host/",
        "proxy-redirect-to=https://$host/shop/",
        "proxy-cookie-path=/ /shop/",
        "proxy-cookie-domain=inner a.test",
    ];
    site.main(ingress("a.test / moving", &annotations)).await;
    let answer = site.ask("a.test/", &[]).await;
    let expected = ["https://a.test/shop/in", "path=/; Path=/shop/x; Domain=a.test", "own"];
    assert_eq!(["location", "set-cookie", "server"].map(|name| line(&answer, name).unwrap()), expected);

    let annotations = [
        "enable-cors=true",
        "cors-allow-origin=https://*.b.test",
        "cors-allow-methods=PUT",
        "cors-allow-headers=X-A",
        "cors-expose-headers=X-B",
        "cors-allow-credentials=false",
        "cors-max-age=9",
    ];
    site.main(ingress("a.test / web", &annotations)).await;
    let headers = ["origin: https://x.b.test", "access-control-request-method: PUT"];
    let answer = site.gateway.ask(&request("OPTIONS /", "a.test", &headers, "")).await;
    let names = ["allow-origin", "allow-methods", "allow-headers", "expose-headers", "max-age", "allow-credentials"];
    let said = names.map(|name| line(&answer, &format!("access-control-{name}")).unwrap_or("-"));
    assert_eq!(said, ["https://x.b.test", "PUT", "X-A", "X-B", "9", "-"]);
}

#[tokio::test]
async fn text_is_compressed_for_clients_that_accept_it() {
    let mut site = Site::start().await;
    let text: String = (0..50_000).map(|number| format!("{number} ")).collect();
    let answer = |kind: &str| {
        format!("HTTP/1.1 200 OK\r\ncontent-type: {kind}\r\netag: \"1\"\r\nconnection: close\r\n\r\n{text}")
    };
    let (html, image) = (answer("text/html; charset=utf-8"), answer("image/png"));
    site.service("html", &[pod_by(move |_| html.clone()).await]);
    site.service("image", &[pod_by(move |_| image.clone()).await]);
    site.service("events", &[stalling_pod("HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\n\r\nfirst").await]);
    site.main(ingress("a.test / web", &[])).await;
    site.settings(json!({"use-gzip": "true"})).await;
    for (service, annotations, accepted, is_compressed) in [
        ("html", &[][..], "br, gzip;q=0.5", true),
        ("html", &[], "gzip;q=0.0", false),
        ("html", &["copepod.io/compress=false"], "gzip", false),
        ("image", &["copepod.io/compress=true"], "gzip", false),
    ] {
        site.main(ingress(&format!("a.test / {service}"), annotations)).await;
        let asked = Request::get("http://a.test/").header("accept-encoding", accepted).body(Full::default());
        let (head, body) = site.gateway.ask_http2(asked.unwrap()).await.into_parts();
        let (body, mut plain) = (body.collect().await.unwrap().to_bytes(), String::new());
        assert_eq!(
            (head.headers.contains_key("content-encoding"), head.headers["etag"] == "W/\"1\""),
            (is_compressed, is_compressed)
        );
        match is_compressed {
            true => flate2::read::GzDecoder::new(&body[..]).read_to_string(&mut plain).unwrap(),
            false => Read::read_to_string(&mut &body[..], &mut plain).unwrap(),
        };
        assert!(plain == text && (body.len() < text.len()) == is_compressed);
    }
    // What a pod has sent does not wait for the rest.
    site.main(ingress("a.test / events", &[])).await;
    let mut stream = site.gateway.connect().await;
    stream.write_all(request("GET /", "a.test", &["accept-encoding: gzip"], "").as_bytes()).await.unwrap();
    assert!(head(&mut stream).await.contains("vary: accept-encoding"));
    let mut piece = Vec::new();
    while !piece.ends_with(b"\0\0\xff\xff\r\n") && !piece.ends_with(b"\0\0\xff\xff") {
        piece.push(stream.read_u8().await.unwrap());
    }
}

#[tokio::test]
async fn the_buffering_annotations_reach_the_gateway() {
    let mut site = Site::start().await;
    for (annotations, expected) in [
        (&[][..], (None, None)),
        (&["proxy-request-buffering=on", "proxy-buffering=on"], (Some(true), Some(1 << 30))),
        (&["proxy-request-buffering=off", "proxy-buffering=off"], (Some(false), None)),
        (&["proxy-buffering=on", "proxy-max-temp-file-size=0"], (None, Some(0))),
        (&["proxy-request-buffering=on", "copepod.io/request-buffering=off"], (Some(false), None)),
    ] {
        site.main(ingress("a.test / web", annotations)).await;
        let mut actions = site.gateway.state.hosts.values().flat_map(|host| &host.actions);
        let action = actions.find(|action| action.route == "ingress/default/main").unwrap();
        assert_eq!((action.buffers_requests, action.response_buffer_bytes), expected, "{annotations:?}");
    }
}
