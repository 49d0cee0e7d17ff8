//! Ports, and who has the connections that come there.

use std::{net::SocketAddr, sync::Arc};

use copepod_routes::{ClientValidation, GatewayState, ListenerProtocol};
use http::{Request, StatusCode};
use http_body_util::Full;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    Gateway, certificate,
    clients::{ask_on, connect_tls, get, http2, line, status},
    pods::{pod, pod_with_tls, tcp_pod},
    reserved_port,
};

/// With HTTPS for these hosts, each at a listener of its own, and one certificate.
async fn https(hosts: &[&str]) -> (Gateway, copepod_routes::TlsCertificate) {
    let (mut gateway, shown) = (Gateway::start().await, certificate(hosts));
    gateway.certificate("d/cert", &shown);
    for host in hosts {
        gateway.listen(host, host, ListenerProtocol::Https).certificates = vec!["d/cert".to_owned()];
        gateway.route(&format!("{host} {host}"), "/", "web");
    }
    gateway.backend("web", &[pod("web").await]);
    gateway.serve().await;
    (gateway, shown)
}

#[tokio::test]
async fn ports_open_and_close_as_they_are_named() {
    let mut gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let (first, second) = (gateway.address(), reserved_port());
    gateway.port = second;
    gateway.listen("", "http", ListenerProtocol::Http);
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "200");
    assert_eq!(status(&ask_on(TcpStream::connect(first).await.unwrap(), &get("a", "/")).await), "200");
    gateway.state.ports.remove(&format!(":{}", first.port()));
    gateway.serve().await;
    while TcpStream::connect(first).await.is_ok() {
        tokio::task::yield_now().await;
    }
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "200");
}

#[tokio::test]
async fn an_address_belongs_to_a_gateway() {
    let mut gateway = Gateway::with_routes(&[" / shared"], &[("shared", pod("shared").await)]).await;
    gateway.state.addresses.insert([127, 0, 0, 2].into(), Arc::new("d/own".to_owned()));
    gateway.state.addresses.insert([127, 0, 0, 3].into(), Arc::new("d/elsewhere".to_owned()));
    let port = (*gateway.state.ports[&format!(":{}", gateway.port)]).clone();
    let mut own = port;
    own.listeners.get_mut("").unwrap()[0].name = "d/own/http".to_owned();
    gateway.state.ports.insert(format!("d/own:{}", gateway.port), Arc::new(own));
    gateway.route("d/own/http ", "/", "own");
    gateway.backend("own", &[pod("own").await]);
    gateway.serve().await;
    for (last, answer) in [(1, Some("shared")), (2, Some("own")), (3, None), (4, Some("shared"))] {
        let address = SocketAddr::from(([127, 0, 0, last], gateway.port));
        let answered = ask_on(TcpStream::connect(address).await.unwrap(), &get("a", "/")).await;
        assert_eq!(line(&answered, "x-pod"), answer, "127.0.0.{last}");
    }
}

#[tokio::test]
async fn a_connection_is_for_the_hosts_of_its_listener() {
    let (gateway, trusted) = https(&["a.test", "b.test"]).await;
    let stream = connect_tls(gateway.address(), "a.test", &trusted, None, &["h2", "http/1.1"]).await.unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    let mut sender = http2(stream).await;
    for (host, result) in [("a.test", StatusCode::OK), ("b.test", StatusCode::MISDIRECTED_REQUEST)] {
        let request = Request::get(format!("https://{host}/")).body(Full::default()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), result, "{host}");
    }
}

#[tokio::test]
async fn hosts_have_their_certificates_and_others_one_that_nobody_trusts() {
    let mut gateway = Gateway::start().await;
    gateway.listen("", "ingress", ListenerProtocol::Https);
    gateway.backend("web", &[pod("web").await]);
    let (good, other) = (certificate(&["a.test"]), certificate(&["b.test"]));
    let mixed = copepod_routes::TlsCertificate { chain: other.chain.clone(), key: good.key.clone() };
    for (host, secret) in [("a.test", &good), ("b.test", &mixed)] {
        gateway.route(&format!("ingress {host}"), "/", "web");
        gateway.certificate(host, secret);
        let host = Arc::make_mut(gateway.state.hosts.get_mut(&format!("ingress {host}")).unwrap());
        host.certificate = Some(if std::ptr::eq(secret, &good) { "a.test" } else { "b.test" }.to_owned());
    }
    gateway.serve().await;
    let stream = connect_tls(gateway.address(), "a.test", &good, None, &[]).await.unwrap();
    let answer = ask_on(stream, &get("a.test", "/")).await;
    assert_eq!((status(&answer), line(&answer, "x-forwarded-proto")), ("200", Some("https")));
    let refused = connect_tls(gateway.address(), "b.test", &other, None, &[]).await;
    assert!(refused.is_err(), "a key of another certificate is not used");
}

#[tokio::test]
async fn a_listener_shows_the_certificate_that_has_the_name() {
    let (first, second) = (certificate(&["a.test"]), certificate(&["b.test"]));
    let mut gateway = Gateway::start().await;
    gateway.certificate("1", &first);
    gateway.certificate("2", &second);
    gateway.listen("", "https", ListenerProtocol::Https).certificates = vec!["1".to_owned(), "2".to_owned()];
    gateway.serve().await;
    for (name, trusted) in [("a.test", &first), ("b.test", &second)] {
        connect_tls(gateway.address(), name, trusted, None, &[]).await.unwrap();
    }
}

#[tokio::test]
async fn clients_show_who_they_are() {
    let (mut gateway, trusted) = https(&["a.test"]).await;
    let (own, strange) = (certificate(&["client"]), certificate(&["stranger"]));
    for (is_optional, client, is_let_in) in [
        (false, Some(&own), true),
        (false, Some(&strange), false),
        (false, None, false),
        (true, Some(&strange), true),
        (true, None, true),
    ] {
        let key = gateway.state.ports.keys().next().unwrap().clone();
        let port = Arc::make_mut(&mut gateway.state.ports[&key]);
        let validation = ClientValidation { authorities: own.chain.clone(), is_optional };
        port.listeners.get_mut("a.test").unwrap()[0].client_validation = Some(validation);
        gateway.serve().await;
        let answer = match connect_tls(gateway.address(), "a.test", &trusted, client, &[]).await {
            // Whoever is refused hears of it when he reads.
            Ok(stream) => ask_on(stream, &get("a.test", "/")).await,
            Err(_) => String::new(),
        };
        assert_eq!(status(&answer) == "200", is_let_in, "{is_optional} {answer}");
        let is_shown = line(&answer, "client-cert").is_some_and(|text| text.starts_with(":MII") && text.ends_with(':'));
        assert_eq!(is_shown, is_let_in && client.is_some(), "{answer}");
    }
}

#[tokio::test]
async fn connections_are_led_on_by_the_name_that_clients_ask_for() {
    let (mut gateway, trusted) = https(&["a.test"]).await;
    let inner = certificate(&["pass.test"]);
    gateway.listen("pass.test", "pass", ListenerProtocol::TlsPassthrough);
    gateway.stream("pass pass.test", "inner");
    gateway.backend("inner", &[pod_with_tls("inner", &inner, None).await]);
    let ended = certificate(&["ended.test"]);
    gateway.certificate("d/ended", &ended);
    gateway.listen("*.test", "ended", ListenerProtocol::Tls).certificates = vec!["d/ended".to_owned()];
    gateway.stream("ended ended.test", "tcp");
    gateway.backend("tcp", &[tcp_pod("tcp ").await]);
    gateway.serve().await;
    for (name, trusted, answer) in [
        ("a.test", &trusted, "\r\n\r\nweb\n"),
        ("pass.test", &inner, "\r\n\r\ninner\n"),
        ("ended.test", &ended, "tcp GET"),
    ] {
        let mut stream = connect_tls(gateway.address(), name, trusted, None, &[]).await.unwrap();
        stream.write_all(get(name, "/").as_bytes()).await.unwrap();
        if name != "a.test" {
            // These pods answer until nothing more comes.
            stream.shutdown().await.unwrap();
        }
        let mut answered = Vec::new();
        let _ = stream.read_to_end(&mut answered).await;
        let answered = String::from_utf8(answered).unwrap();
        assert!(answered.contains(answer), "{name}: {answered}");
    }
    let unknown = connect_tls(gateway.address(), "other.example", &trusted, None, &[]).await;
    assert!(unknown.is_err(), "no listener is for it");
}

#[tokio::test]
async fn a_port_may_lead_all_connections_to_pods() {
    let mut gateway = Gateway::start().await;
    gateway.listen("", "tcp", ListenerProtocol::Tcp);
    gateway.stream("tcp ", "tcp");
    let gone = SocketAddr::from(([127, 0, 0, 1], reserved_port()));
    gateway.backend("tcp", &[gone, tcp_pod("tcp ").await]);
    gateway.serve().await;
    for _ in 0..5 {
        let mut stream = gateway.connect().await;
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "tcp hello");
    }
}

#[tokio::test]
async fn a_gateway_outlives_its_agent_and_ends_when_nothing_is_left() {
    let mut gateway = Gateway::with_routes(&["a / web"], &[("web", pod("web").await)]).await;
    let former = std::mem::replace(&mut gateway.link, crate::GatewayLink::connect(&gateway.socket).await.unwrap());
    drop(former);
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "200", "the agent has left");
    // Another agent says everything anew.
    let host = gateway.state.hosts.remove("http a").unwrap();
    gateway.state.hosts.insert("http b".to_owned(), host);
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "404");
    assert_eq!(status(&gateway.ask(&get("b", "/")).await), "200");
    gateway.link.serve(&GatewayState::default()).await.unwrap();
    gateway.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn requests_under_way_are_answered_before_a_gateway_ends() {
    let (pod, release) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok");
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod.local_addr().unwrap())]).await;
    let mut client = gateway.connect().await;
    client.write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
    let (mut asked, _) = pod.accept().await.unwrap();
    super::pods::head(&mut asked).await;
    gateway.link.drain().await.unwrap();
    asked.write_all(release.as_bytes()).await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("\r\n\r\nok"), "{answer}");
    gateway.task.await.unwrap().unwrap();
}
