//! Streams to pods that speak HTTP/2: their room, and their ends.

use std::{future::poll_fn, net::SocketAddr};

use bytes::Bytes;
use copepod_routes::BackendProtocol;
use h2::{Reason, server::Connection};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
};

use super::{
    Gateway,
    clients::{ask_on, get, line, request, status},
    pods::grpc_pod,
};

async fn gateway_to(pod: SocketAddr) -> Gateway {
    let mut gateway = Gateway::with_routes(&[" / web"], &[]).await;
    gateway.backend("web", &[pod]).protocol = BackendProtocol::H2c;
    gateway.serve().await;
    gateway
}

/// With a pod whose part the test plays.
async fn gateway_and_pod() -> (Gateway, TcpListener) {
    let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (gateway_to(pod.local_addr().unwrap()).await, pod)
}

async fn accept(pod: &TcpListener) -> Connection<TcpStream, Bytes> {
    h2::server::handshake(pod.accept().await.unwrap().0).await.unwrap()
}

fn keep_serving(mut connection: Connection<TcpStream, Bytes>) {
    tokio::spawn(async move { while connection.accept().await.is_some() {} });
}

#[tokio::test]
async fn bodies_larger_than_all_windows_go_both_ways() {
    let gateway = gateway_to(grpc_pod().await).await;
    let sent: Bytes = (0..1_500_000u32).flat_map(u32::to_be_bytes).collect();
    let request = Request::post("http://a/").header("te", "trailers").body(Full::new(sent.clone())).unwrap();
    let answer = gateway.ask_http2(request).await.into_body().collect().await.unwrap();
    assert_eq!(answer.trailers().unwrap()["grpc-status"], "0");
    assert!(answer.to_bytes() == sent);
}

#[tokio::test]
async fn a_client_with_http_1_is_told_the_length_and_the_pod_who_asks() {
    let (mut gateway, pod) = gateway_and_pod().await;
    gateway.change_action("http ", |action| drop(action.request_headers.set.insert("connection".into(), "x".into())));
    gateway.serve().await;
    let client = gateway.connect().await;
    let answer = tokio::spawn(async { ask_on(client, &get("a", "/")).await });
    let mut connection = accept(&pod).await;
    let (asked, mut respond) = connection.accept().await.unwrap().unwrap();
    assert_eq!(asked.uri(), "http://a/");
    assert_eq!(asked.headers()["x-forwarded-for"], "127.0.0.1");
    let head = Response::builder().header("content-length", 2).body(()).unwrap();
    respond.send_response(head, false).unwrap().send_data("ok".into(), true).unwrap();
    keep_serving(connection);
    let answer = answer.await.unwrap();
    assert!(line(&answer, "content-length") == Some("2") && answer.ends_with("\r\n\r\nok"), "{answer}");
}

#[tokio::test]
async fn a_call_is_sent_again_only_if_the_pod_has_declined_it() {
    for (reason, expected) in [(Reason::REFUSED_STREAM, "200"), (Reason::INTERNAL_ERROR, "502")] {
        let (gateway, pod) = gateway_and_pod().await;
        tokio::spawn(async move {
            let mut connection = accept(&pod).await;
            connection.accept().await.unwrap().unwrap().1.send_reset(reason);
            let Some(Ok((mut again, mut respond))) = connection.accept().await else { return };
            keep_serving(connection);
            assert_eq!(again.body_mut().data().await.unwrap().unwrap(), "call");
            respond.send_response(Response::new(()), true).unwrap();
        });
        assert_eq!(status(&gateway.ask(&request("POST /", "a", &[], "call")).await), expected);
    }
}

#[tokio::test]
async fn a_connection_that_the_pod_ends_is_replaced() {
    let (gateway, pod) = gateway_and_pod().await;
    tokio::spawn(async move {
        loop {
            let mut connection = accept(&pod).await;
            let (_, mut respond) = connection.accept().await.unwrap().unwrap();
            respond.send_response(Response::new(()), true).unwrap();
            connection.graceful_shutdown();
            tokio::spawn(async move {
                while let Some(Ok((_, mut respond))) = connection.accept().await {
                    respond.send_response(Response::new(()), true).unwrap();
                }
            });
        }
    });
    let client = super::clients::http2(gateway.connect().await).await;
    for _ in 0..20 {
        let call = Request::post("http://a/").body(Full::from("call")).unwrap();
        assert_eq!(client.clone().send_request(call).await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn a_stream_is_cancelled_when_its_client_leaves_within_the_body() {
    let (gateway, pod) = gateway_and_pod().await;
    let mut client = gateway.connect().await;
    client.write_all(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\nabc").await.unwrap();
    let mut connection = accept(&pod).await;
    let (_asked, mut respond) = connection.accept().await.unwrap().unwrap();
    keep_serving(connection);
    drop(client);
    assert_eq!(poll_fn(|cx| respond.poll_reset(cx)).await.unwrap(), Reason::CANCEL);
}
