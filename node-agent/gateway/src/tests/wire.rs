//! What passes although it is unusual, and what must not look complete.

use http::Request;
use http_body_util::{BodyExt, Full};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{
    Gateway,
    clients::{get, request, status},
    pods::{body, head, pod, pod_by},
};

#[tokio::test]
async fn a_target_reaches_the_pod_as_it_was_written() {
    let gateway = Gateway::with_action(pod("a").await, |_| ()).await;
    let mut client = gateway.connect().await;
    // A body is never taken for a request line.
    let text = "GET /?a=\"b\" HTTP/1.1\r\n";
    for target in ["/q?up{job=\"a\"}<1>`", "/plain", "/a<b>?c=%22\"", "/%7Eann/a%2eb", "/a/./b/../c?d=\"\""] {
        let asked = format!("POST {target} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", text.len());
        for piece in [&asked[..1], &asked[1..9], &asked[9..], text] {
            client.write_all(piece.as_bytes()).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        let answer = head(&mut client).await;
        let told = body(&mut client, &answer).await;
        assert!(told.starts_with(&format!("a\nPOST {target} HTTP/1.1\r\n")) && told.ends_with(text), "{answer}{told}");
    }
}

#[tokio::test]
async fn a_path_is_normalized_where_a_pod_could_read_another_route_in_it() {
    let mut gateway = Gateway::with_routes(&[" /admin web", " / web"], &[("web", pod("a").await)]).await;
    let host = std::sync::Arc::make_mut(gateway.state.hosts.get_mut("http ").unwrap());
    host.matches.reverse();
    host.actions[0].allowed_clients = vec!["192.0.2.0/24".to_owned()];
    gateway.route("http ", "/app", "web");
    gateway.serve().await;
    for (path, expected) in
        [("/admin/../x", "/x"), ("/./admin/../x", "/x"), ("/%61pp/x", "/app/x"), ("/app/%7Ex", "/app/%7Ex")]
    {
        let answer = gateway.ask(&get("a", path)).await;
        assert!(answer.contains(&format!("GET {expected} HTTP/1.1")), "{path}: {answer}");
    }
}

#[tokio::test]
async fn many_and_long_headers_pass() {
    let gateway = Gateway::with_action(pod("a").await, |_| ()).await;
    assert_eq!(status(&gateway.ask(&request("GET /", "a", &["x: 1"; 300], "")).await), "200");
    let asked =
        (0..6).fold(Request::get("http://a/"), |asked, number| asked.header(format!("x-{number}"), "a".repeat(5000)));
    assert_eq!(gateway.ask_http2(asked.body(Full::default()).unwrap()).await.status(), 200);
}

#[tokio::test]
async fn half_a_response_does_not_look_complete() {
    for end in ["\r\n\r\n", " \r\n\r\n", ";a\r\n\r\n", ""] {
        let pod =
            pod_by(move |_| format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n{end}")).await;
        let gateway = Gateway::with_action(pod, |_| ()).await;
        assert!(!gateway.ask(&get("a", "/")).await.ends_with("0\r\n\r\n"), "{end:?}");
        // With HTTP/1.0 an orderly close ends the body.
        let mut client = gateway.connect().await;
        client.write_all(b"GET / HTTP/1.0\r\nhost: a\r\n\r\n").await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_stream_that_its_pod_resets_without_an_error_is_incomplete() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut gateway = Gateway::with_action(listener.local_addr().unwrap(), |_| ()).await;
    gateway.backend("web", &[listener.local_addr().unwrap()]).protocol = copepod_routes::BackendProtocol::H2c;
    gateway.serve().await;
    let (begin, begun) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let (_request, mut respond) = connection.accept().await.unwrap().unwrap();
        tokio::spawn(async move { while connection.accept().await.is_some() {} });
        let mut stream = respond.send_response(http::Response::new(()), false).unwrap();
        stream.send_data(bytes::Bytes::from("half"), false).unwrap();
        begun.await.unwrap();
        stream.send_reset(h2::Reason::NO_ERROR);
    });
    let response = gateway.ask_http2(Request::get("http://a/").body(Full::default()).unwrap()).await;
    begin.send(()).unwrap();
    response.into_body().collect().await.unwrap_err();
}
