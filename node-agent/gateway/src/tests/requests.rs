//! Requests reach their pods, and answers their clients.

use std::net::SocketAddr;

use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    Gateway,
    clients::{get, http2, line, request, status},
    pods::{head, pod, pod_by},
    reserved_port,
};

#[tokio::test]
async fn requests_reach_the_pods_of_their_host_and_path() {
    let routes = ["shop.test / shop", "shop.test /api api", "shop.test /none none"];
    let mut gateway = Gateway::with_routes(&routes, &[("shop", pod("shop").await), ("api", pod("api").await)]).await;
    gateway.backend("none", &[]);
    gateway.serve().await;
    assert!(gateway.link.is_same_program());

    let headers = ["x-forwarded-for: 6.6.6.6", "forwarded: for=6.6.6.6", "client-cert: :6.6.6.6:"];
    let answer = gateway.ask(&request("GET /a?b=c", &format!("SHOP.test:{}", gateway.port), &headers, "")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.contains("shop\nGET /a?b=c HTTP/1.1"), "{answer}");
    for (name, value) in [
        ("host", format!("SHOP.test:{}", gateway.port)),
        ("x-forwarded-for", "127.0.0.1".to_owned()),
        ("x-real-ip", "127.0.0.1".to_owned()),
        ("x-forwarded-proto", "http".to_owned()),
        ("x-forwarded-port", gateway.port.to_string()),
    ] {
        assert_eq!(line(&answer, name), Some(value.as_str()), "{name} in {answer}");
    }
    assert!(!answer.contains("6.6.6.6"), "what a client says of itself is not believed: {answer}");
    assert_eq!(line(&answer, "traceparent").map(str::len), Some(55), "{answer}");
    assert!(gateway.ask(&get("shop.test", "/api/v1")).await.contains("api\n"));
    assert!(gateway.ask(&get("shop.test", "/x/%2e%2e/api")).await.contains("api\nGET /api HTTP"));
    assert_eq!(status(&gateway.ask(&get("other.test", "/")).await), "404");
    let unserved = gateway.ask(&get("shop.test", "/none")).await;
    assert!(status(&unserved) == "503" && unserved.ends_with(super::PLAIN_PAGE), "{unserved}");
}

#[tokio::test]
async fn the_gateways_own_answer_to_head_has_no_body_in_http2() {
    let gateway = Gateway::with_routes(&["shop.test / shop"], &[("shop", pod("shop").await)]).await;
    for (method, has_body) in [("GET", true), ("HEAD", false)] {
        let request = Request::builder().method(method).uri("http://other.test/").body(Full::default()).unwrap();
        let response = gateway.ask_http2(request).await;
        assert_eq!(response.status(), 404);
        assert_eq!(response.collect().await.unwrap().to_bytes().is_empty(), !has_body, "{method}");
    }
}

#[tokio::test]
async fn a_pod_that_is_gone_costs_no_request() {
    let mut gateway = Gateway::with_routes(&[" / web"], &[]).await;
    let gone = SocketAddr::from(([127, 0, 0, 1], reserved_port()));
    gateway.backend("web", &[gone, pod("web").await]);
    gateway.serve().await;
    for _ in 0..20 {
        let answer = gateway.ask(&request("POST /", "a", &[], "hello")).await;
        assert!(status(&answer) == "200" && answer.ends_with("hello"), "{answer}");
    }
}

#[tokio::test]
async fn connections_are_kept_on_both_sides() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let mut stream = gateway.connect().await;
    for number in 0..3 {
        let body = "x".repeat(number * 100_000);
        let request = format!("POST /{number} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let answer = head(&mut stream).await;
        let text = super::pods::body(&mut stream, &answer).await;
        assert!(text.starts_with(&format!("web\nPOST /{number} ")) && text.ends_with(&format!("\r\n\r\n{body}")));
    }
}

#[tokio::test]
async fn bodies_without_a_length_arrive_whole() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let chunked = "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n4\r\ndefg\r\n0\r\n\r\n";
    let answer = gateway.ask(chunked).await;
    assert!(answer.ends_with("\r\n\r\nabcdefg") && answer.contains("content-length: 7\r\n"), "{answer}");
}

#[tokio::test]
async fn a_request_has_one_length_and_one_host() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let twice = request("POST /", "a", &["content-length: 3", "transfer-encoding: chunked"], "");
    let answer = gateway.ask(&format!("{twice}0\r\n\r\n")).await;
    assert!(status(&answer) == "400" || !answer.contains("content-length: 3"), "{answer}");
    for headers in [
        vec!["content-length: 3", "content-length: 4"],
        vec!["content-length: +3"],
        vec!["transfer-encoding: chunked, identity"],
        vec!["transfer-encoding: x"],
        vec!["host: b"],
        vec!["a b: c"],
        vec![" folded: line"],
    ] {
        let answer = gateway.ask(&request("POST /", "a", &headers, "")).await;
        assert_eq!(status(&answer), "400", "{headers:?}: {answer}");
    }
    assert_eq!(status(&gateway.ask("GET / HTTP/1.1\r\nconnection: close\r\n\r\n").await), "400");
    let many: Vec<String> = (0..1100).map(|number| format!("x-{number}: 1")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(status(&gateway.ask(&request("GET /", "a", &many, "")).await), "431");
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "200", "others are served");
}

#[tokio::test]
async fn connections_may_change_their_protocol() {
    let gateway = Gateway::with_routes(&[" / web"], &[("web", pod("web").await)]).await;
    let mut stream = gateway.connect().await;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: echo\r\n\r\n").await.unwrap();
    let agreed = head(&mut stream).await;
    assert!(agreed.starts_with("HTTP/1.1 101") && agreed.contains("upgrade: echo"), "{agreed}");
    stream.write_all(b"hello").await.unwrap();
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"hello");
}

#[tokio::test]
async fn answers_of_all_forms_arrive_whole() {
    for (answer, body) in [
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n2\r\nde\r\n0\r\nx-last: 1\r\n\r\n",
            "abcde",
        ),
        ("HTTP/1.1 200 OK\r\n\r\nuntil it is closed", "until it is closed"),
        ("HTTP/1.0 200 OK\r\ncontent-length: 3\r\n\r\nold", "old"),
        ("HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nnew", "new"),
    ] {
        let gateway = Gateway::with_routes(&[" / web"], &[("web", pod_by(move |_| answer.to_owned()).await)]).await;
        let request = Request::get("http://a/").body(Full::default()).unwrap();
        let answered = gateway.ask_http2(request).await;
        assert_eq!(answered.status(), 200, "{answer}");
        assert_eq!(answered.into_body().collect().await.unwrap().to_bytes(), body);
    }
    let cut = pod_by(|_| "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nabc".to_owned()).await;
    let gateway = Gateway::with_routes(&[" / web"], &[("web", cut)]).await;
    let request = Request::get("http://a/").body(Full::default()).unwrap();
    let is_whole = match http2(gateway.connect().await).await.send_request(request).await {
        Ok(answer) => answer.into_body().collect().await.is_ok(),
        Err(_) => false,
    };
    assert!(!is_whole, "half an answer is none");
}
