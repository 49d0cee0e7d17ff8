//! What clients of Kubernetes rely on beyond its documentation: keys, older paths and versions, and lenient decoders.

use copepod_api::{ClusterLevel, config_copies::PINS};
use futures::StreamExt;
use http::Method;
use serde_json::{Value, json};
use tokio_tungstenite::{client_async, tungstenite::client::IntoClientRequest};

use super::{MAPS, MERGE, PODS, cluster, map, pod, revision};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const EVENTS: &str = "/api/v1/namespaces/default/events";
const OWN_CLIENT: &str = concat!("copepod/", env!("CARGO_PKG_VERSION"));
const JSON_PATCH: &str = "application/json-patch+json";

fn deployment() -> Value {
    let cpu = json!({"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}});
    json!({"metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {
            "metadata": {"labels": {"app": "web"}, "annotations": {PINS: "template=a"}},
            "spec": {"containers": [{"name": "c", "image": "web", "env": [cpu]}]},
        },
    }})
}

#[tokio::test]
async fn every_way_of_reading_shows_the_keys_that_go_writes() {
    let (_server, http) = cluster().await;
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}, "count": 0});
    let created = http.post(EVENTS, &event).await.json();
    let read = http.get(&format!("{EVENTS}/e")).await.json();
    let listed = http.get(EVENTS).await.json()["items"][0].clone();
    let watched = http.watch(&format!("{EVENTS}?watch=true")).await.next_value().await.unwrap()["object"].clone();
    for shown in [created, read, listed, watched] {
        assert_eq!(shown.get("lastTimestamp"), Some(&Value::Null), "{shown}");
        assert_eq!(shown["source"], json!({}));
        assert_eq!(shown.get("count"), None);
    }
    let converted = http.get("/apis/events.k8s.io/v1/namespaces/default/events/e").await.json();
    assert_eq!(converted.get("deprecatedLastTimestamp"), Some(&Value::Null));
    let stored = http.send(Method::GET, &format!("{EVENTS}/e"), &[("user-agent", OWN_CLIENT)], "").await;
    assert_eq!(stored.json().get("lastTimestamp"), None);
}

#[tokio::test]
async fn only_an_old_copepod_client_is_refused_and_it_can_still_ask_for_the_version() {
    let (_server, http) = cluster().await;
    let old = [("user-agent", "copepod/0.4.0")];
    for (method, path) in
        [(Method::GET, MAPS), (Method::POST, "/copepod/v1/apply"), (Method::POST, "/copepod/v1/upgrade")]
    {
        let refused = http.send(method, path, &old, "").await;
        assert_eq!(refused.code, 412, "{path}");
        assert!(refused.text.contains(concat!("install Copepod ", env!("CARGO_PKG_VERSION"))), "{}", refused.text);
    }
    assert_eq!(http.send(Method::GET, "/version", &old, "").await.code, 200);

    let previous = format!("copepod/{}", ClusterLevel::PREVIOUS_RELEASE);
    for (agent, gets_level) in
        [(&*previous, true), (OWN_CLIENT, true), ("kubectl/0.1.0", false), ("copepod-operator/0.1.0", false)]
    {
        let served = http.send(Method::GET, MAPS, &[("user-agent", agent)], "").await;
        assert_eq!((served.code, served.headers.contains_key("copepod-level")), (200, gets_level), "{agent}");
    }
}

#[tokio::test]
async fn to_write_back_what_was_read_changes_nothing() {
    let (_server, http) = cluster().await;
    for (collection, name, object) in [(DEPLOYMENTS, "web", deployment()), (PODS, "p", pod("p"))] {
        let read = http.post(collection, &object).await;
        let path = format!("{collection}/{name}");
        let spec = &read.json()["spec"];
        let edit =
            json!([{"op": "test", "path": "/spec", "value": spec}, {"op": "replace", "path": "/spec", "value": spec}]);
        for written in [
            http.patch(&format!("{path}?fieldManager=copepod-console"), JSON_PATCH, &edit).await,
            http.send(Method::PUT, &path, &[], &read.text).await,
            http.send(Method::PUT, &format!("{path}/status"), &[], &read.text).await,
            http.patch(&path, JSON_PATCH, &json!([{"op": "test", "path": "/spec", "value": read.json()["spec"]}]))
                .await,
            http.patch(&path, JSON_PATCH, &Value::Null).await,
        ] {
            assert_eq!(written.code, 200, "{}", written.text);
            assert_eq!(revision(&written.json()), revision(&read.json()), "{}", written.text);
        }
    }
}

#[tokio::test]
async fn terraform_does_not_see_the_pins_of_a_template() {
    let (_server, http) = cluster().await;
    http.post(DEPLOYMENTS, &deployment()).await;
    for (agent, is_shown) in [("kubectl/v1.36.0", true), ("HashiCorp/1.0 Terraform/1.11.0", false)] {
        let read = http.send(Method::GET, &format!("{DEPLOYMENTS}/web"), &[("user-agent", agent)], "").await.json();
        assert_eq!(read["spec"]["template"]["metadata"]["annotations"][PINS].is_string(), is_shown, "{agent}");
    }
}

#[tokio::test]
async fn the_deprecated_path_of_a_watch_is_served_and_authorized_as_a_watch() {
    let (server, http) = cluster().await;
    server.memory.write("configmaps", map("a"));
    server.memory.write("configmaps", map("b"));
    assert_eq!(http.watch("/api/v1/watch/configmaps").await.next().await, "ADDED a");
    let path = "/api/v1/watch/namespaces/default/configmaps/b";
    assert_eq!(http.watch(path).await.next().await, "ADDED b");
    let refusal = server.client(super::As::User("ada")).get(path).await.refusal();
    assert!(refusal.contains("cannot watch resource \"configmaps\""), "{refusal}");
}

#[tokio::test]
async fn a_watch_over_a_websocket_has_a_message_for_each_event() {
    let (server, _) = cluster().await;
    server.memory.write("configmaps", map("a"));
    server.memory.write("configmaps", map("b"));
    let mut request = format!("wss://{}{MAPS}?watch=1", server.address).into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "base64.binary.k8s.io".parse().unwrap());
    let (mut socket, _) = client_async(request, server.connect(b"http/1.1").await).await.unwrap();
    server.memory.write("configmaps", map("c"));
    for name in ["a", "b", "c"] {
        let event: Value = serde_json::from_str(socket.next().await.unwrap().unwrap().to_text().unwrap()).unwrap();
        assert_eq!(event["object"]["metadata"]["name"], name);
    }
}

#[tokio::test]
async fn older_and_other_types_are_accepted_where_kubernetes_accepts_them() {
    let (_server, http) = cluster().await;
    http.post(PODS, &pod("p")).await;
    let eviction = json!({"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": "p"}});
    assert_eq!(http.post(&format!("{PODS}/p/eviction"), &eviction).await.code, 201);

    http.post(DEPLOYMENTS, &deployment()).await;
    let patch = json!({"apiVersion": "extensions/v1beta1", "kind": "Other", "spec": {"replicas": 2}});
    for (path, kind) in [("web/scale", "Scale"), ("web", "Deployment")] {
        let path = format!("{DEPLOYMENTS}/{path}");
        let patched = http.patch(&path, "application/strategic-merge-patch+json", &patch).await.json();
        assert_eq!((&patched["kind"], &patched["spec"]["replicas"]), (&json!(kind), &json!(2)));
    }
}

#[tokio::test]
async fn a_patch_for_another_uid_is_invalid_except_for_the_copepod_command() {
    let (_server, http) = cluster().await;
    http.post(MAPS, &map("a")).await;
    let patch = json!({"metadata": {"uid": "another"}});
    assert_eq!(http.patch(&format!("{MAPS}/a"), MERGE, &patch).await.code, 422);
    assert_eq!(http.patch(&format!("{MAPS}/a?fieldManager=copepod"), MERGE, &patch).await.code, 409);
}
