//! A server that does not follow the log: its watches, its forwarded streams, and whom it still serves.

use std::time::Duration;

use copepod_store::{LeaderLocation, LogProgress};
use http::{Method, Request};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;

use super::{
    MAPS, PODS,
    client::{As, TestApiServer},
    cluster, map,
    memory::MemoryCluster,
    pod,
};

/// The server is ready, and its streams check that again every few milliseconds.
const ALMOST_STALLED: Duration = LogProgress::READY_AGE_MAX.saturating_sub(Duration::from_millis(10));

#[tokio::test]
async fn watches_outlast_an_election_without_bookmarks_and_end_with_a_stall() {
    let (server, admin) = cluster().await;
    server.memory.progress.lock().unwrap().age = Some(ALMOST_STALLED);
    let node = server.client(As::Node);
    let mut of_admin = admin.watch(&format!("{MAPS}?watch=1")).await;
    let mut of_node = node.watch("/api/v1/services?watch=1").await;
    let path = format!("{PODS}?watch=1&allowWatchBookmarks=true&resourceVersion=1&timeoutSeconds=3");
    let mut timed = admin.watch(&path).await;

    server.memory.lose_leader(ALMOST_STALLED);
    assert_eq!(timed.next().await, "end", "with a leader its last event is a bookmark");
    server.memory.write("configmaps", map("a"));
    assert_eq!(of_admin.next().await, "ADDED a");

    server.memory.lose_leader(LogProgress::READY_AGE_MAX);
    assert_eq!([of_admin.next().await, of_node.next().await], ["end", "end"]);
}

#[tokio::test]
async fn a_stalled_server_refuses_a_watch_and_closes_its_connection() {
    let (server, _) = cluster().await;
    server.memory.lose_leader(LogProgress::READY_AGE_MAX);
    let stream = TokioIo::new(server.connect(b"h2").await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    let request = Request::get(format!("https://{}{MAPS}?watch=1", server.address));
    let (refusal, _) = tokio::join!(sender.send_request(request.body(Empty::<&[u8]>::new()).unwrap()), connection);
    assert_eq!(refusal.unwrap().status(), 503);
}

/// A leader, a follower, and the followed log of a pod through both. Its first line has arrived.
async fn forwarded_log() -> (TestApiServer, TestApiServer, Incoming) {
    let leader = TestApiServer::start().await;
    let follower = leader.beside(MemoryCluster::new()).await;
    *follower.memory.leader.lock().unwrap() = LeaderLocation::At(leader.address.to_string());
    follower.memory.progress.lock().unwrap().age = Some(ALMOST_STALLED);
    for server in [&leader, &follower] {
        server.memory.write("pods", pod("a"));
    }
    let response = follower.client(As::Admin).open(Method::GET, &format!("{PODS}/a/log?follow=true"), &[], "").await;
    assert_eq!(response.status(), 200);
    let mut log = response.into_body();
    log.frame().await.unwrap().unwrap();
    (leader, follower, log)
}

#[tokio::test]
async fn a_forwarded_stream_outlasts_a_handover_and_breaks_when_the_former_leader_fails() {
    let (leader, follower, mut log) = forwarded_log().await;
    *follower.memory.leader.lock().unwrap() = LeaderLocation::Here;
    assert!(tokio::time::timeout(Duration::from_secs(2), log.frame()).await.is_err(), "it is still open");
    leader.memory.lose_leader(LogProgress::READY_AGE_MAX);
    assert!(log.collect().await.is_err());
}

#[tokio::test]
async fn a_forwarded_stream_breaks_when_the_follower_is_cut_off() {
    let (_leader, follower, log) = forwarded_log().await;
    follower.memory.lose_leader(LogProgress::READY_AGE_MAX);
    assert!(log.collect().await.is_err());
}

#[tokio::test]
async fn an_isolated_server_judges_the_caller_and_not_whom_they_impersonate() {
    let (server, admin) = cluster().await;
    let binding = json!({
        "metadata": {"name": "ada"}, "subjects": [{"kind": "User", "name": "ada"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
    });
    assert_eq!(admin.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await.code, 201);
    let ada = server.client(As::User("ada"));
    let as_master = [("impersonate-user", "x"), ("impersonate-group", "system:masters")];
    let as_node = [("impersonate-user", "system:node:n1"), ("impersonate-group", "system:nodes")];
    let codes = async || {
        let mut codes = Vec::new();
        for (caller, headers) in
            [(&ada, &[][..]), (&ada, &as_master), (&ada, &as_node), (&admin, &[("impersonate-user", "ada")])]
        {
            codes.push(caller.send(Method::GET, "/api/v1/services?resourceVersion=0", headers, "").await.code);
        }
        codes
    };
    server.memory.lose_leader(LogProgress::READY_AGE_MAX);
    assert_eq!(codes().await, [200; 4]);
    for age in [Some(LogProgress::TRUSTED_AGE_MAX), None] {
        server.memory.progress.lock().unwrap().age = age;
        assert_eq!(codes().await, [503, 503, 503, 200], "{age:?}");
    }
}
