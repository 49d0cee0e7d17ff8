//! Clients that stall, and clients that go on sending after their response.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use copepod_routes::ListenerProtocol;
use http::Request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    sync::mpsc,
};

use super::{
    Gateway,
    buffering::duplex_pod,
    clients::{get, request, status},
    pods::{body, head, pod},
};

const PAUSE_MAX: Duration = Duration::from_millis(500);

async fn impatient_gateway(pod: SocketAddr) -> Gateway {
    let mut gateway = Gateway::launch(None, PAUSE_MAX).await;
    gateway.listen("", "http", ListenerProtocol::Http);
    gateway.route("http ", "/", "web");
    gateway.backend("web", &[pod]);
    gateway.serve().await;
    gateway
}

/// Responds to a GET without end, waits for the body of others, and tells when the gateway has let go of it.
async fn patient_pod() -> (SocketAddr, mpsc::UnboundedReceiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (release, released) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            if head(&mut stream).await.starts_with("GET") {
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
                while stream.write_all(&[0; 65536]).await.is_ok() {}
            } else {
                let _ = stream.read_to_end(&mut Vec::new()).await;
            }
            release.send(()).unwrap();
        }
    });
    (address, released)
}

#[tokio::test]
async fn a_client_that_stops_sending_gets_408() {
    let (pod, mut released) = patient_pod().await;
    let gateway = impatient_gateway(pod).await;
    for (framing, start) in [("content-length: 100", "abc"), ("transfer-encoding: chunked", "3\r\nabc\r\n")] {
        assert_eq!(status(&gateway.ask(&(request("PUT /", "a", &[framing], "") + start)).await), "408");
    }
    released.recv().await.unwrap();

    let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let asked = Request::put("http://a/").header("content-type", "application/connect+json").body(()).unwrap();
    let (response, _upload) = client.send_request(asked, false).unwrap();
    assert_eq!(response.await.unwrap().status(), 408);
    released.recv().await.unwrap();
}

#[tokio::test]
async fn a_client_that_stops_reading_loses_its_pod() {
    let (pod, mut released) = patient_pod().await;
    let gateway = impatient_gateway(pod).await;
    let mut stalled = gateway.connect().await;
    stalled.write_all(get("a", "/").as_bytes()).await.unwrap();
    released.recv().await.unwrap();

    // This one reads its socket, and grants the stream no window.
    let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let (response, _) = client.send_request(Request::get("http://a/").body(()).unwrap(), true).unwrap();
    let mut response = response.await.unwrap();
    released.recv().await.unwrap();
    while response.body_mut().data().await.expect("the stream must end with an error").is_ok() {}
}

#[tokio::test]
async fn a_stream_may_be_silent_once_its_pod_has_responded() {
    let gateway = impatient_gateway(duplex_pod().await).await;
    let mut client = gateway.connect().await;
    let asked = request("POST /", "a", &["transfer-encoding: chunked", "incremental: ?1"], "");
    client.write_all(asked.as_bytes()).await.unwrap();
    let answer = head(&mut client).await;
    // On a machine so busy that the pod took longer than a pause, there is nothing to see.
    if status(&answer) != "408" {
        tokio::time::sleep(2 * PAUSE_MAX).await;
        client.write_all(b"4\r\nlate\r\n0\r\n\r\n").await.unwrap();
        assert_eq!(body(&mut client, &answer).await, "late");
    }
}

#[tokio::test]
async fn a_client_that_sends_all_before_it_reads_sees_the_refusal() {
    let gateway = Gateway::with_action(pod("a").await, |action| action.body_bytes_max = 1000).await;
    let upload = "x".repeat(20_000_000);
    assert_eq!(status(&gateway.ask(&request("PUT /", "a", &[], &upload)).await), "413");
    assert_eq!(status(&gateway.ask(&request("PUT /", "a", &["no header"], &upload)).await), "400");

    let (mut client, connection) = h2::client::handshake(gateway.connect().await).await.unwrap();
    tokio::spawn(connection);
    let asked = Request::put("http://a/").header("content-length", 2_000_000).body(()).unwrap();
    let (response, mut stream) = client.send_request(asked, false).unwrap();
    for _ in 0..200 {
        stream.reserve_capacity(10_000);
        while stream.capacity() < 10_000 {
            std::future::poll_fn(|cx| stream.poll_capacity(cx)).await.expect("the stream was reset").unwrap();
        }
        stream.send_data(Bytes::from_static(&[0; 10_000]), false).unwrap();
    }
    assert_eq!(response.await.unwrap().status(), 413);
}
