//! Containers that request devices, without a plugin that offers any.

use copepod_assignments::Journal;
use serde_json::{Value, json};

use super::world::AgentTestWorld;

/// Writes a record as an earlier agent would have.
fn remember(world: &AgentTestWorld, key: &str, value: &Value) {
    let journal = Journal::open(&world.path("journal")).unwrap();
    journal.write(&[(key, Some(value.to_string().as_bytes()))]).unwrap();
}

#[tokio::test]
async fn a_container_waits_for_its_devices_and_has_them_over_a_restart_of_the_agent() {
    let mut world = AgentTestWorld::empty().await;
    remember(&world, "devices/resources", &json!(["example.com/gpu"]));
    world.start_agent().await;
    let mut cluster = world.session().await;
    assert_eq!(cluster.hello["status"]["allocatable"]["example.com/gpu"], "0");
    let resources = json!({"limits": {"example.com/gpu": "1", "example.com/counted-by-others": "1"}});
    let spec = json!({"containers": [{"name": "a", "image": "x:1", "resources": resources}]});
    cluster.tell(7, true, &[world.pod("web", "u1", spec)]).await;
    let is_waiting =
        |status: &Value| status["containerStatuses"][0]["state"]["waiting"]["reason"] == "CreateContainerConfigError";
    let status = cluster.until("u1", is_waiting).await;
    let why = &status["containerStatuses"][0]["state"]["waiting"]["message"];
    assert_eq!(why, "the device plugin for example.com/gpu is not registered");

    world.stop_agent().await;
    let mounts = json!([{"source": world.path("missing"), "target": "/gpu", "read_only": false}]);
    let given = json!({"env": {"GPU": "0"}, "mounts": mounts, "devices": [], "annotations": {}, "described": []});
    let share = json!({"is_first": false, "devices": {"example.com/gpu": ["0"]}, "given": given});
    remember(&world, "devices/u1", &json!({ "a": share }));
    remember(&world, "devices/gone", &json!({ "a": share }));
    world.start_agent().await;
    world.runtime.until_running("u1-a-0").await;
    assert!(world.runtime.env("u1-a-0").contains(&("GPU".into(), "0".into())));
    assert!(world.path("missing").is_dir());
    world.stop_agent().await;
    let journal = Journal::open(&world.path("journal")).unwrap();
    assert_eq!(journal.keys("devices/"), ["resources", "u1"], "no pod that is not there has any");
}

#[tokio::test]
async fn a_container_cannot_share_the_gpus_of_a_plugin() {
    let mut world = AgentTestWorld::empty().await;
    remember(&world, "devices/resources", &json!(["nvidia.com/gpu"]));
    world.start_agent().await;
    let mut cluster = world.session().await;

    let container = json!({"name": "a", "image": "x:1", "resources": {"limits": {"copepod.io/shared-gpu": "1"}}});
    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": [container]}))]).await;
    let waiting = |status: &Value| status["containerStatuses"][0]["state"]["waiting"].clone();
    let status = cluster.until("u1", |status: &Value| waiting(status)["reason"] == "CreateContainerConfigError").await;
    assert!(waiting(&status)["message"].to_string().contains("cannot be shared"), "{status}");
}
