//! Tests of objects that the node cannot take.

use std::fs;

use serde_json::json;

use super::world::{self, AgentTestWorld};

#[tokio::test]
async fn a_secret_that_cannot_be_stored_holds_back_only_its_pod_until_it_can() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let obstacle = world.path("run/memory/secrets/d_key");
    fs::create_dir_all(&obstacle).unwrap();
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key", "namespace": "d", "uid": "s"}});
    let from = json!([{"secretRef": {"name": "key", "optional": true}}]);
    let needy = world.pod("needy", "u1", json!({"containers": [{"name": "a", "image": "x:1", "envFrom": from}]}));
    let other = world.pod("other", "u2", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(7, true, &[secret, needy, other]).await;
    cluster.until("u2", world::is_ready).await;
    cluster.acknowledged(7).await;
    let waiting =
        |status: &serde_json::Value| status["containerStatuses"][0]["state"]["waiting"]["message"].to_string();
    cluster.until("u1", |status| waiting(status).contains("node n1 cannot store Secret")).await;
    cluster.until_event("FailedToStore", "Secret/key").await;
    cluster.until_event("FailedToStore", "Pod/needy").await;

    fs::remove_dir(&obstacle).unwrap();
    cluster.until("u1", world::is_ready).await;
}

#[tokio::test]
async fn a_pod_runs_on_when_its_new_version_cannot_be_decoded() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let mut pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(7, true, std::slice::from_ref(&pod)).await;
    cluster.until("u1", world::is_ready).await;
    pod["status"] = json!({"conditions": 7});
    cluster.tell(8, true, &[pod]).await;
    cluster.acknowledged(8).await;
    cluster.until_event("FailedToDecode", "Pod/web").await;
    assert_eq!(world.runtime.running(), ["u1-a-0"]);
}
