//! The orderings that the control plane relies on. That of journal and view is tested with `Assignments`.

use copepod_assignments::Journal;
use copepod_pods::termination::RELEASE_WAIT;
use serde_json::json;

use super::world::{self, AgentTestWorld};

#[tokio::test]
async fn a_revision_is_acknowledged_only_after_the_network_has_applied_it() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    cluster.tell(7, true, &[]).await;
    cluster.acknowledged(7).await;
    let closed = world.network.gate.lock().await;
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "d"}});
    let pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(8, false, &[service, pod]).await;
    // A pending acknowledgement would be sent before this status.
    cluster.until("u1", world::is_ready).await;
    assert_eq!(cluster.contained, 7);
    drop(closed);
    cluster.acknowledged(8).await;
}

#[tokio::test]
async fn a_release_does_not_overtake_the_update_that_creates_its_worker() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let mut pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(7, true, std::slice::from_ref(&pod)).await;
    cluster.until("u1", world::is_ready).await;
    // The next agent finds the pod running, and has no worker for it until a server sends it.
    world.stop_agent().await;
    Journal::open(&world.path("journal")).unwrap().write(&[("objects/pods/d/web", None)]).unwrap();
    world.start_agent().await;
    let mut cluster = world.session().await;
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    pod["metadata"]["deletionGracePeriodSeconds"] = json!(30);
    cluster.tell(8, false, &[pod]).await;
    cluster.release("u1").await;
    let gone = tokio::time::timeout(RELEASE_WAIT.unsigned_abs() * 9 / 10, cluster.until_gone("u1"));
    gone.await.expect("the release was lost, and the pod waits until it gives up");
}
