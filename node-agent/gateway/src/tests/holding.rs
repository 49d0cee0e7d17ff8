//! Requests that wait while the only pod of a Service is replaced.

use std::net::SocketAddr;

use tokio::io::AsyncWriteExt;

use super::{
    Gateway,
    clients::{get, line, request, status},
    pods::{head, pod},
    reserved_port,
};

#[tokio::test]
async fn requests_wait_for_the_pod_that_replaces_the_only_one() {
    let closed = SocketAddr::from(([127, 0, 0, 1], reserved_port()));
    let new = pod("new").await;
    let mut gateway = Gateway::with_routes(&["a / web", "b / other"], &[("web", closed), ("other", new)]).await;
    let mut clients = Vec::new();
    for is_terminating in [true, false] {
        match is_terminating {
            true => gateway.backend("web", &[closed]).is_terminating = true,
            false => gateway.backend("web", &[]).unready = vec![new],
        }
        gateway.serve().await;
        let mut client = gateway.connect().await;
        client.write_all(request("POST /", "a", &[], "order").as_bytes()).await.unwrap();
        clients.push(client);
        assert_eq!(status(&gateway.ask(&get("b", "/")).await), "200");
    }
    gateway.backend("web", &[new]);
    gateway.serve().await;
    for mut client in clients {
        assert_eq!(line(&head(&mut client).await, "x-pod"), Some("new"));
    }
}

#[tokio::test]
async fn a_pod_that_terminates_and_still_listens_is_asked() {
    let old = pod("old").await;
    let mut gateway = Gateway::with_action(old, |_| ()).await;
    gateway.backend("web", &[old]).is_terminating = true;
    gateway.serve().await;
    assert_eq!(line(&gateway.ask(&get("a", "/")).await, "x-pod"), Some("old"));
}

#[tokio::test]
async fn a_held_request_ends_with_the_timeout_of_its_route() {
    let mut gateway = Gateway::with_action(pod("old").await, |action| action.timeout_milliseconds = 50).await;
    gateway.backend("web", &[]);
    gateway.serve().await;
    assert_eq!(status(&gateway.ask(&get("a", "/")).await), "503");
}
