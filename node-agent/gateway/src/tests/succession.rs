//! One gateway replaces another.

use std::os::unix::net::UnixStream;

use copepod_routes::ListenerProtocol;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{
    Gateway,
    clients::{get, request, status},
    pods::{body, head, pod},
};

/// A gateway on the port of `former` that has no routes, and so answers 404.
async fn successor(former: &Gateway) -> Gateway {
    let mut successor = Gateway::replacing(Some(UnixStream::connect(&former.socket).unwrap())).await;
    successor.port = former.port;
    successor.listen("", "http", ListenerProtocol::Http);
    successor.serve().await;
    successor
}

#[tokio::test]
async fn new_connections_go_to_the_successor_and_open_ones_stay_with_the_former() {
    let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut former = Gateway::start().await;
    former.listen("", "tcp", ListenerProtocol::Tcp);
    former.stream("tcp ", "db");
    former.backend("db", &[pod.local_addr().unwrap()]);
    former.serve().await;
    let mut client = former.connect().await;
    let (mut served, _) = pod.accept().await.unwrap();

    let successor = successor(&former).await;
    for _ in 0..32 {
        assert_eq!(status(&successor.ask(&get("a", "/")).await), "404");
    }
    while UnixStream::connect(&former.socket).is_ok() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    client.write_all(b"x").await.unwrap();
    assert_eq!(served.read_u8().await.unwrap(), b'x');
    assert!(!former.task.is_finished());
    drop((client, served));
    former.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_busy_client_is_told_that_its_connection_ends() {
    for request in [get("a", "/"), request("POST /", "a", &[], "body")] {
        let former = Gateway::with_routes(&["a / web"], &[("web", pod("web").await)]).await;
        let mut client = former.connect().await;
        let _successor = successor(&former).await;
        let request = request.replace("connection: close\r\n", "");
        loop {
            client.write_all(request.as_bytes()).await.unwrap();
            let answer = head(&mut client).await;
            assert_eq!(status(&answer), "200");
            if answer.contains("connection: close") {
                break;
            }
            body(&mut client, &answer).await;
        }
    }
}
