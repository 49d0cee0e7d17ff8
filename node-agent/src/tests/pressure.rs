//! Eviction with simulated signals.

use std::fs;

use copepod_host::thresholds::{EvictionSignal, SignalObservation, SignalObservations};
use serde_json::{Value, json};

use super::world::{AgentTestWorld, has_condition};

/// A disk with a capacity of a thousand, of which this much is left.
fn disk(available: u64) -> SignalObservations {
    SignalObservations::from([(EvictionSignal::NodefsAvailable, SignalObservation { available, capacity: 1000 })])
}

/// A pod with data in a volume before it starts.
fn writes(world: &AgentTestWorld, name: &str, uid: &str, change: Value) -> Value {
    let volume = world.path(&format!("pods/{uid}/volumes/kubernetes.io~empty-dir/cache"));
    fs::create_dir_all(&volume).unwrap();
    fs::write(volume.join("file"), vec![1; 2 << 20]).unwrap();
    let mut spec =
        json!({"containers": [{"name": "a", "image": "x:1"}], "volumes": [{"name": "cache", "emptyDir": {}}]});
    spec.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
    world.pod(name, uid, spec)
}

#[tokio::test]
async fn a_node_that_runs_full_says_so_and_has_a_pod_leave() {
    let mut world = AgentTestWorld::empty().await;
    // Close enough to the threshold for frequent checks.
    world.runtime.set_readings(disk(150));
    world.start_agent().await;
    let mut cluster = world.session().await;
    assert!(has_condition(&cluster.hello["status"], "DiskPressure", "False"));
    let critical = json!({"priority": 2_000_000_000});
    let idle = world.pod("idle", "u4", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    let pods = [writes(&world, "web", "u1", json!({})), writes(&world, "dns", "u2", critical), idle];
    cluster.tell(7, true, &pods).await;
    for uid in ["u1", "u2", "u4"] {
        cluster.until(uid, super::world::is_ready).await;
    }

    world.runtime.set_readings(disk(10));
    cluster.until_node_has("DiskPressure", "True").await;
    let status = cluster.until("u1", |status| status["phase"] == "Failed").await;
    assert_eq!(status["reason"], "Evicted");
    let why = "The node was low on resource: ephemeral-storage. Threshold quantity: 20, available: 10. \
               The pod was using 2.0 MiB for temporary files.";
    assert_eq!(status["message"], why);
    assert!(has_condition(&status, "DisruptionTarget", "True"), "others know that it did nothing wrong");
    world.until_absent("pods/u1").await;
    assert_eq!(world.runtime.running(), ["u2-a-0", "u4-a-0"], "critical pods stay, and those without files");
    assert!(cluster.events.contains(&"EvictionThresholdMet".to_owned()), "{:?}", cluster.events);

    // New pods are admitted.
    let late = world.pod("late", "u3", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(8, false, &[late]).await;
    cluster.until("u3", super::world::is_ready).await;

    // A new session begins with the current conditions.
    world.cut();
    world.heal();
    let cluster = world.session().await;
    assert!(has_condition(&cluster.hello["status"], "DiskPressure", "True"));
}

#[tokio::test]
async fn a_pod_that_writes_more_than_it_may_has_to_leave() {
    let mut world = AgentTestWorld::empty().await;
    world.runtime.set_readings(disk(150));
    world.start_agent().await;
    let mut cluster = world.session().await;
    let limit = |limit: &str| json!({"volumes": [{"name": "cache", "emptyDir": {"sizeLimit": limit}}]});
    let pods = [writes(&world, "web", "u1", limit("1Mi")), writes(&world, "modest", "u2", limit("3Mi"))];
    cluster.tell(7, true, &pods).await;
    let status = cluster.until("u1", |status| status["phase"] == "Failed").await;
    assert_eq!(
        (&status["reason"], &status["message"]),
        (&json!("Evicted"), &json!("Usage of EmptyDir volume \"cache\" exceeds the limit \"1Mi\"."),)
    );
    assert!(!has_condition(&status, "DisruptionTarget", "True"), "it is to blame");
    world.until_absent("pods/u1").await;
    assert_eq!(world.runtime.running(), ["u2-a-0"]);
}
