//! What routes can say of requests, each with a test that fails without it.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use copepod_routes::{
    BackendProtocol, BackendTls, CorsPolicy, HeaderChanges, Mirror, PathRewrite, Redirect, RetryPolicy, Rewrite,
    RouteAction, SessionPersistence,
};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::ext::Protocol;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    Gateway, certificate,
    clients::{get, http2, line, request, status},
    pods::{grpc_pod, head, pod, pod_by, pod_that_tells, pod_with_tls},
    weighted,
};

fn changes(set: &[(&str, &str)], remove: &[&str]) -> HeaderChanges {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let remove = remove.iter().map(|name| (*name).to_owned()).collect();
    HeaderChanges { set: set.iter().map(owned).collect(), remove, ..HeaderChanges::default() }
}

fn grpc_call(path: &str) -> Request<Full<Bytes>> {
    let request = Request::post(format!("http://a{path}")).header("content-type", "application/grpc");
    request.header("te", "trailers").body(Full::new(Bytes::from_static(b"hello"))).unwrap()
}

#[tokio::test]
async fn headers_and_addresses_are_changed_on_both_ways() {
    let gateway = Gateway::with_action(pod("web").await, |action| {
        action.request_headers = changes(&[("x-set", "route"), ("x-forwarded-proto", "own")], &["x-gone", "x-real-ip"]);
        action.response_headers = changes(&[("x-answer", "route")], &["x-pod"]);
        action.backends[0].request_headers = changes(&[("x-backend", "1")], &[]);
        action.backends[0].response_headers = changes(&[("x-answer-backend", "1")], &[]);
        let path = Some(PathRewrite::Prefix("/new".to_owned()));
        action.rewrite = Some(Rewrite { host: Some("inner.test".to_owned()), path, target: None });
    })
    .await;
    let answer = gateway.ask(&request("GET /a?b", "a.test", &["x-set: client", "x-gone: 1"], "")).await;
    assert!(answer.contains("web\nGET /new/a?b HTTP/1.1\r\n"), "{answer}");
    for (name, value) in [
        ("host", Some("inner.test")),
        ("x-forwarded-host", Some("a.test")),
        ("x-forwarded-for", Some("127.0.0.1")),
        ("x-forwarded-proto", Some("own")),
        ("x-real-ip", None),
        ("x-set", Some("route")),
        ("x-backend", Some("1")),
        ("x-gone", None),
        ("x-answer", Some("route")),
        ("x-answer-backend", Some("1")),
        ("x-pod", None),
    ] {
        assert_eq!(line(&answer, name), value, "{name} in {answer}");
    }
}

/// As the documentation of `HTTPRequestRedirectFilter` says it of ports.
#[tokio::test]
async fn redirects_name_what_differs() {
    let mut gateway = Gateway::with_action(pod("web").await, |_| ()).await;
    let own = gateway.port;
    let some = |text: &str| Some(text.to_owned());
    for (redirect, location) in [
        (Redirect::default(), format!("302 http://a.test:{own}/x?y")),
        (Redirect { scheme: some("https"), status: 308, ..Redirect::default() }, "308 https://a.test/x?y".to_owned()),
        (
            Redirect { scheme: some("https"), port: Some(8443), ..Redirect::default() },
            "302 https://a.test:8443/x?y".to_owned(),
        ),
        (Redirect { port: Some(80), host: some("b.test"), ..Redirect::default() }, "302 http://b.test/x?y".to_owned()),
        (
            Redirect {
                port: Some(80),
                path: Some(PathRewrite::Full("/z".to_owned())),
                status: 301,
                ..Redirect::default()
            },
            "301 http://a.test/z?y".to_owned(),
        ),
    ] {
        gateway.change_action("http ", |action| action.redirect = Some(redirect));
        gateway.serve().await;
        let answer = gateway.ask(&get("a.test:1", "/x?y")).await;
        assert_eq!(format!("{} {}", status(&answer), line(&answer, "location").unwrap()), location);
    }
}

#[tokio::test]
async fn copies_go_to_mirrors() {
    let (mirror, mut told) = pod_that_tells().await;
    let mut gateway = Gateway::with_action(pod("web").await, |action| {
        action.request_headers = changes(&[("x-set", "route")], &[]);
        let to = |share_per_million| Mirror { backend: "mirror".to_owned(), share_per_million };
        action.mirrors = vec![to(1_000_000), to(0)];
    })
    .await;
    gateway.backend("mirror", &[mirror]);
    gateway.serve().await;
    for body in ["", "hello"] {
        assert!(gateway.ask(&request("POST /a", "a.test", &[], body)).await.ends_with(body));
        let copy = told.recv().await.unwrap();
        assert!(copy.starts_with("POST /a HTTP/1.1") && copy.ends_with(&format!("\r\n\r\n{body}")), "{copy}");
        assert_eq!((line(&copy, "x-set"), line(&copy, "host")), (Some("route"), Some("a.test")));
    }
    assert!(told.try_recv().is_err(), "a share of nothing is nothing");
}

#[tokio::test]
async fn other_sites_are_let_in_by_the_gateway() {
    let (pod, mut told) = pod_that_tells().await;
    let policy = CorsPolicy {
        allow_origins: vec!["https://foo.test".to_owned()],
        allow_methods: vec!["PUT".to_owned()],
        ..CorsPolicy::default()
    };
    let gateway = Gateway::with_action(pod, |action| action.cors = Some(policy)).await;
    let headers = ["origin: https://foo.test", "access-control-request-method: PUT"];
    let asked = gateway.ask(&request("OPTIONS /", "a", &headers, "")).await;
    assert_eq!(status(&asked), "204");
    assert_eq!(line(&asked, "access-control-allow-methods"), Some("PUT"));
    assert!(told.try_recv().is_err(), "pods are not asked");
    for (origin, allowed) in [("https://foo.test", Some("https://foo.test")), ("https://bar.test", None)] {
        let answer = gateway.ask(&request("PUT /", "a", &[&format!("origin: {origin}")], "")).await;
        assert_eq!(line(&answer, "access-control-allow-origin"), allowed, "{answer}");
        assert_eq!(line(&answer, "vary"), Some("origin"));
    }
}

#[tokio::test]
async fn what_takes_too_long_is_given_up() {
    for change in [(|action| action.timeout_milliseconds = 50) as fn(&mut RouteAction), |action| {
        action.backend_timeout_milliseconds = 50
    }] {
        let gateway = Gateway::with_action(pod_by(|_| String::new()).await, change).await;
        assert_eq!(status(&gateway.ask(&get("a", "/")).await), "504");
    }
    // The answer has begun, and does not end.
    let pod = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = pod.local_addr().unwrap();
    let gateway = Gateway::with_action(address, |action| action.timeout_milliseconds = 500).await;
    let begun = async {
        let (mut asked, _) = pod.accept().await.unwrap();
        head(&mut asked).await;
        asked.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nab").await.unwrap();
        asked
    };
    let request = get("a", "/");
    let (answer, _held) = tokio::join!(gateway.ask(&request), begun);
    assert!(answer.is_empty() || answer.ends_with("\r\n\r\nab"), "{answer}");
}

#[tokio::test]
async fn routes_have_requests_tried_again() {
    let bad_until = |good: usize, code: u16| {
        move |number| match number < good {
            true => format!("HTTP/1.1 {code} Bad\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"),
            false => "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n".to_owned(),
        }
    };
    for (good, code, result) in [(2, 500, "200"), (4, 500, "500"), (1, 503, "503")] {
        let retry = RetryPolicy { attempts: 3, backoff_milliseconds: 1, codes: vec![500] };
        let gateway =
            Gateway::with_action(pod_by(bad_until(good, code)).await, |action| action.retry = Some(retry)).await;
        let answer = gateway.ask(&request("POST /", "a", &[], "hello")).await;
        assert_eq!(status(&answer), result, "{code} until {good}");
    }
    let gateway = Gateway::with_action(pod_by(bad_until(1, 500)).await, |_| ()).await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "500", "nobody has asked for it");
}

#[tokio::test]
async fn backends_that_are_not_there_have_their_share() {
    let mut gateway = Gateway::with_action(pod("web").await, |action| {
        action.backends = vec![weighted("web", 1), weighted("", 1)];
    })
    .await;
    let mut counts = [0, 0];
    for _ in 0..100 {
        match status(&gateway.ask(&get("a", "/")).await) {
            "200" => counts[0] += 1,
            "500" => counts[1] += 1,
            other => panic!("{other}"),
        }
    }
    assert!(counts.iter().all(|count| *count > 20), "{counts:?}");
    for (is_invalid, result) in [(true, "500"), (false, "404")] {
        gateway.change_action("http ", |action| (action.backends, action.is_invalid) = (Vec::new(), is_invalid));
        gateway.serve().await;
        assert_eq!(status(&gateway.ask(&get("a", "/")).await), result);
    }
}

#[tokio::test]
async fn a_session_stays_with_its_pod() {
    for is_header in [false, true] {
        let session = SessionPersistence { name: "pod".to_owned(), is_header, lifetime_seconds: 0, attributes: None };
        let mut gateway = Gateway::with_action(pod("one").await, |action| action.session = Some(session)).await;
        let other = pod("two").await;
        gateway.backend("web", &[other, pod("three").await, pod("four").await]);
        gateway.serve().await;
        let first = gateway.ask(&get("a", "/")).await;
        let own = line(&first, "x-pod").unwrap();
        let token = match is_header {
            true => format!("pod: {}", line(&first, "pod").unwrap()),
            false => format!("cookie: {}", line(&first, "set-cookie").unwrap().split(';').next().unwrap()),
        };
        for _ in 0..20 {
            let answer = gateway.ask(&request("GET /", "a", &[&token], "")).await;
            assert_eq!((line(&answer, "x-pod"), line(&answer, "set-cookie")), (Some(own), None));
        }
        gateway.backend("web", &[pod("new").await]);
        gateway.serve().await;
        let moved = gateway.ask(&request("GET /", "a", &[&token], "")).await;
        assert_eq!(line(&moved, "x-pod"), Some("new"), "its pod is gone");
    }
}

#[tokio::test]
async fn routes_refuse_clients_and_bodies() {
    let mut gateway = Gateway::with_action(pod("web").await, |action| {
        action.allowed_clients = vec!["10.0.0.0/8".to_owned(), "not a range".to_owned()];
    })
    .await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "403");
    gateway.change_action("http ", |action| {
        action.allowed_clients.push("127.0.0.0/8".to_owned());
        action.body_bytes_max = 5;
    });
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&request("POST /", "a", &[], "12345")).await), "200");
    assert_eq!(status(&gateway.ask(&request("POST /", "a", &[], "123456")).await), "413");
    let chunked = request("POST /", "a", &["transfer-encoding: chunked"], "");
    assert_eq!(status(&gateway.ask(&format!("{chunked}6\r\n123456\r\n0\r\n\r\n")).await), "413");
}

#[tokio::test]
async fn pods_are_spoken_to_with_tls() {
    let (server, client) = (certificate(&["pod.test", "other.test"]), certificate(&["gateway.test"]));
    let tls =
        BackendTls { hostname: "pod.test".to_owned(), authorities: server.chain.clone(), ..BackendTls::default() };
    let named = |hostname: &str, names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        BackendTls { hostname: hostname.to_owned(), names, ..tls.clone() }
    };
    let shows = |secret: &str| Some(BackendTls { client_certificate: Some(secret.to_owned()), ..tls.clone() });
    let mut gateway = Gateway::with_action(pod("plain").await, |_| ()).await;
    gateway.certificate("d/client", &client);
    let secured = [pod_with_tls("tls", &server, None).await];
    let mutual = [pod_with_tls("mutual", &server, Some(&client)).await];
    for (pods, tls, result) in [
        (secured, Some(tls.clone()), "200"),
        (secured, None, "502"),
        (secured, Some(named("wrong.test", &[])), "502"),
        (secured, Some(named("wrong.test", &["a.test", "other.test"])), "200"),
        (secured, Some(named("pod.test", &["a.test", "spiffe://pod"])), "502"),
        (secured, Some(BackendTls { authorities: client.chain.clone(), ..tls.clone() }), "502"),
        (secured, Some(BackendTls { authorities: String::new(), is_unverified: true, ..tls.clone() }), "200"),
        (mutual, Some(tls.clone()), "502"),
        (mutual, shows("d/client"), "200"),
        (mutual, shows("d/gone"), "502"),
    ] {
        let backend = gateway.backend("web", &pods);
        backend.tls.clone_from(&tls);
        gateway.serve().await;
        let answer = gateway.ask(&request("POST /", "a", &[], "hello")).await;
        assert_eq!(status(&answer), result, "{tls:?}: {answer}");
    }
}

#[tokio::test]
async fn grpc_reaches_pods_with_its_trailers() {
    let mut gateway = Gateway::with_routes(&[" /service web", " /none none"], &[]).await;
    gateway.backend("web", &[grpc_pod().await]).protocol = BackendProtocol::H2c;
    gateway.backend("none", &[]);
    gateway.serve().await;
    let answer = gateway.ask_http2(grpc_call("/service/Method")).await.into_body().collect().await.unwrap();
    assert_eq!(answer.trailers().unwrap()["grpc-status"], "0");
    assert_eq!(answer.to_bytes(), "hello");
    for (path, code) in [("/other/Method", "12"), ("/none/Method", "14")] {
        let refused = gateway.ask_http2(grpc_call(path)).await;
        assert_eq!((refused.status(), &refused.headers()["grpc-status"]), (StatusCode::OK, &code.parse().unwrap()));
    }
}

#[tokio::test]
async fn websockets_come_over_http_2_as_well() {
    let gateway = Gateway::with_action(pod("web").await, |_| ()).await;
    let mut request = Request::new(Full::new(Bytes::new()));
    (*request.method_mut(), *request.uri_mut()) = (Method::CONNECT, "http://a/socket".parse().unwrap());
    request.extensions_mut().insert(Protocol::from_static("websocket"));
    let mut sender = http2(gateway.connect().await).await;
    // The server has to say first that it knows of this.
    let plain = Request::get("http://a/").body(Full::new(Bytes::new())).unwrap();
    assert_eq!(sender.send_request(plain).await.unwrap().status(), StatusCode::OK);
    let agreed = sender.send_request(request).await.unwrap();
    assert_eq!(agreed.status(), StatusCode::OK);
    let mut stream = TokioIo::new(hyper::upgrade::on(agreed).await.unwrap());
    stream.write_all(b"hello").await.unwrap();
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"hello");
}

#[tokio::test]
async fn events_come_when_they_are_sent() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let gateway = Gateway::with_action(listener.local_addr().unwrap(), |_| ()).await;
    let mut client = gateway.connect().await;
    client.write_all(get("a", "/events").as_bytes()).await.unwrap();
    let (mut pod, _) = listener.accept().await.unwrap();
    head(&mut pod).await;
    pod.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n").await.unwrap();
    head(&mut client).await;
    for event in ["data: one\n\n", "data: two\n\n"] {
        pod.write_all(event.as_bytes()).await.unwrap();
        // A chunk: its length and a line's end before it, and another behind it.
        let mut chunk = vec![0; event.len() + 5];
        client.read_exact(&mut chunk).await.unwrap();
        assert_eq!(String::from_utf8(chunk).unwrap(), format!("{:X}\r\n{event}\r\n", event.len()));
    }
}

#[tokio::test]
async fn certificate_authorities_get_their_answer_before_redirects() {
    let redirect = Redirect { scheme: Some("https".to_owned()), is_for_plain_requests: true, ..Redirect::default() };
    let mut gateway = Gateway::with_action(pod("web").await, |action| action.redirect = Some(redirect)).await;
    gateway.state.challenges.insert("token".to_owned(), Arc::new("token.thumbprint".to_owned()));
    gateway.serve().await;
    let answer = gateway.ask(&get("a", "/.well-known/acme-challenge/token")).await;
    assert!(status(&answer) == "200" && answer.ends_with("\r\n\r\ntoken.thumbprint"), "{answer}");
    assert_eq!(status(&gateway.ask(&get("a", "/.well-known/acme-challenge/other")).await), "302");
}

#[tokio::test]
async fn a_pod_is_not_asked_twice_for_what_it_may_have_done() {
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = asked.clone();
    let pod = pod_by(move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        "no HTTP\r\n\r\n".to_owned()
    });
    let gateway = Gateway::with_action(pod.await, |_| ()).await;
    assert_eq!(status(&gateway.ask(&request("POST /", "a", &[], "hello")).await), "502");
    assert_eq!(asked.load(Ordering::Relaxed), 1);
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "502");
    assert_eq!(asked.load(Ordering::Relaxed), 4, "a GET may be done again");
}
