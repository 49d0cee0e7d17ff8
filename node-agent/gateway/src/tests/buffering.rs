//! Bodies that are read before they are forwarded, and those that are not.

use std::net::SocketAddr;

use bytes::Bytes;
use http::Request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    sync::oneshot,
};

use super::{
    Gateway,
    clients::{get, line, request, status},
    pods::{body, head, pod, pod_that_tells},
};

fn chunked(headers: &[&str], pieces: &[&str]) -> String {
    let head = request("PUT /", "a", &[&["transfer-encoding: chunked"], headers].concat(), "");
    pieces.iter().fold(head, |text, piece| format!("{text}{:x}\r\n{piece}\r\n", piece.len()))
}

fn numbers(count: u32) -> String {
    (0..count).map(|number| format!("{number:08}")).collect()
}

#[tokio::test]
async fn a_body_without_a_length_gets_one() {
    let (pod, mut told) = pod_that_tells().await;
    let gateway = Gateway::with_action(pod, |_| ()).await;
    for text in [String::new(), numbers(10), numbers(200_000)] {
        let pieces: Vec<&str> = [&text[..], ""].into_iter().skip(usize::from(text.is_empty())).collect();
        assert_eq!(status(&gateway.ask(&chunked(&[], &pieces)).await), "204");

        let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
        tokio::spawn(connection);
        let (response, mut upload) = client.send_request(Request::put("http://a/").body(()).unwrap(), false).unwrap();
        upload.send_data(Bytes::from(text.clone()), true).unwrap();
        assert_eq!(response.await.unwrap().status(), 204);

        for asked in [told.recv().await.unwrap(), told.recv().await.unwrap()] {
            let (head, body) = asked.split_once("\r\n\r\n").unwrap();
            assert_eq!(line(head, "content-length"), Some(text.len().to_string().as_str()), "{head}");
            assert!(line(head, "transfer-encoding").is_none() && body == text, "{head}");
        }
    }
}

#[tokio::test]
async fn no_pod_hears_of_a_body_that_is_too_large_or_incomplete() {
    let (pod, mut told) = pod_that_tells().await;
    let gateway = Gateway::with_action(pod, |action| action.body_bytes_max = 100).await;
    assert_eq!(status(&gateway.ask(&chunked(&[], &[&numbers(10), &numbers(10), ""])).await), "413");
    assert_eq!(status(&gateway.ask(&(chunked(&[], &["half"]) + "\r\n\r\n")).await), "400");
    let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let (_response, mut upload) = client.send_request(Request::put("http://a/").body(()).unwrap(), false).unwrap();
    upload.send_data("half".into(), false).unwrap();
    gateway.ask(&get("a", "/first")).await;
    upload.send_reset(h2::Reason::NO_ERROR);
    gateway.ask(&get("a", "/second")).await;
    for path in ["/first", "/second"] {
        assert!(told.recv().await.unwrap().starts_with(&format!("GET {path} ")));
    }
}

/// Answers as soon as it has the head, and sends the chunks back as they come.
pub async fn duplex_pod() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                head(&mut stream).await;
                stream
                    .write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n")
                    .await
                    .unwrap();
                let (mut from, mut to) = stream.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn a_stream_is_answered_before_it_ends() {
    let pod = duplex_pod().await;
    for (buffers, header) in [
        (Some(false), "x: 1"),
        (None, "incremental: ?1"),
        (None, "content-type: application/connect+proto"),
        (Some(true), "content-type: application/grpc-web"),
    ] {
        let gateway = Gateway::with_action(pod, |action| action.buffers_requests = buffers).await;
        let mut client = gateway.connect().await;
        client.write_all(chunked(&[header], &["ping"]).as_bytes()).await.unwrap();
        let answer = head(&mut client).await;
        assert_eq!(status(&answer), "200");
        client.write_all(b"4\r\npong\r\n0\r\n\r\n").await.unwrap();
        assert_eq!(body(&mut client, &answer).await, "pingpong");
    }
}

#[tokio::test]
async fn a_buffered_upload_goes_to_the_pods_that_there_are_at_its_end() {
    let mut gateway = Gateway::with_action(pod("old").await, |action| action.buffers_requests = Some(true)).await;
    let mut client = gateway.connect().await;
    let asked = request("POST /", "a", &["expect: 100-continue", "content-length: 4"], "");
    client.write_all(asked.as_bytes()).await.unwrap();
    assert_eq!(status(&head(&mut client).await), "100");
    gateway.backend("web", &[pod("new").await]);
    gateway.serve().await;
    client.write_all(b"data").await.unwrap();
    assert_eq!(line(&head(&mut client).await, "x-pod"), Some("new"));
}

#[tokio::test]
async fn with_a_response_buffer_the_pod_finishes_before_the_client_reads() {
    // More than the sockets between them hold.
    let text = numbers(4_000_000);
    for missing in [0, 1] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{text}", text.len() + missing);
        let (finish, finished) = oneshot::channel();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            head(&mut stream).await;
            stream.write_all(answer.as_bytes()).await.unwrap();
            finish.send(()).unwrap();
        });
        let gateway = Gateway::with_action(address, |action| action.response_buffer_bytes = Some(1 << 30)).await;
        let mut client = gateway.connect().await;
        client.write_all(get("a", "/").as_bytes()).await.unwrap();
        finished.await.unwrap();
        let answer = head(&mut client).await;
        assert_eq!(line(&answer, "content-length"), Some((text.len() + missing).to_string().as_str()));
        let mut read = String::new();
        client.read_to_string(&mut read).await.unwrap();
        assert!(read == text, "{} bytes", read.len());
    }
}

#[tokio::test]
async fn a_response_that_is_larger_than_its_buffer_arrives_whole() {
    let text = numbers(1_000_000);
    let gateway = Gateway::with_action(pod("a").await, |action| action.response_buffer_bytes = Some(0)).await;
    assert!(gateway.ask(&request("POST /", "a", &[], &text)).await.ends_with(&text));
}

#[tokio::test]
async fn a_declared_length_that_cannot_be_buffered_is_refused_before_the_body() {
    let gateway = Gateway::with_action(pod("a").await, |action| action.buffers_requests = Some(true)).await;
    for length in [11 << 30, u64::MAX - 2] {
        let mut client = gateway.connect().await;
        let asked = format!("PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: {length}\r\n\r\n");
        client.write_all(asked.as_bytes()).await.unwrap();
        let answer = head(&mut client).await;
        assert_eq!(status(&answer), "413");
        assert!(body(&mut client, &answer).await.contains("(10 GiB); turn proxy-request-buffering off"));
    }
}
