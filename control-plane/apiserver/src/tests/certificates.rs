//! The user of a client certificate, and the end of everything that the certificate began.

use futures::StreamExt;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_tungstenite::{client_async, tungstenite::client::IntoClientRequest};

use super::{
    MAPS, PODS,
    client::{As, Http, VALIDITY},
    cluster, pod,
};

#[tokio::test]
async fn requests_watches_and_streams_end_with_the_certificate() {
    let (server, http) = cluster().await;
    let watch = format!("{MAPS}?watch=1&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    let old = server.client_with(As::Admin, &[b"http/1.1"]);
    let watches = [http.watch(&watch).await, old.watch(&watch).await];
    server.memory.write("pods", pod("web"));
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = silent.local_addr().unwrap().port();
    let forward = format!("wss://{}{PODS}/web/portforward?ports={port}", server.address);
    let mut forward = forward.into_client_request().unwrap();
    forward.headers_mut().insert("sec-websocket-protocol", "v4.channel.k8s.io".parse().unwrap());
    let (mut forward, _) = client_async(forward, server.connect(b"http/1.1").await).await.unwrap();
    // Each of the two channels begins with its port.
    assert!(forward.next().await.unwrap().is_ok() && forward.next().await.unwrap().is_ok());

    tokio::time::pause();
    tokio::time::advance(VALIDITY / 2).await;
    assert_eq!(http.get(MAPS).await.code, 200);
    tokio::time::advance(VALIDITY / 2).await;
    tokio::time::advance(std::time::Duration::from_secs(1)).await;
    let refusal = http.get(MAPS).await.refusal();
    assert!(refusal.starts_with("401 Unauthorized: the client certificate has expired"), "{refusal}");
    for mut watch in watches {
        assert_eq!(watch.next().await, "end");
    }
    assert!(forward.next().await.is_none_or(|ended| ended.is_err()));
    assert_eq!(server.client(As::Admin).get(MAPS).await.code, 200, "with a new one");
}

#[tokio::test]
async fn a_user_is_told_by_which_certificate_they_are_known() {
    let (server, http) = cluster().await;
    let shown = async |http: &Http| {
        let review = http.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await.json();
        let extra = &review["status"]["userInfo"]["extra"]["authentication.kubernetes.io/credential-id"];
        extra[0].as_str().unwrap_or_else(|| panic!("nothing in {review}")).to_owned()
    };
    let own = shown(&http).await;
    assert!(own.strip_prefix("X509SHA256=").is_some_and(|hash| hash.len() == 64), "{own}");
    assert_eq!(shown(&http).await, own);
    assert_ne!(shown(&server.client(As::Admin)).await, own, "another certificate of the same user");
}
