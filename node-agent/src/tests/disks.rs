//! A disk that hangs, and a journal that is damaged.

use std::fs;

use copepod_base::DiskFreeThread;
use serde_json::json;

use super::world::{self, AgentTestWorld};

#[tokio::test]
async fn a_node_whose_main_thread_hangs_sends_heartbeats_and_finds_the_next_leader() {
    let main = DiskFreeThread::start("main").unwrap();
    let mut world = AgentTestWorld::empty().await;
    world.start_agent_on(main.runtime());
    let mut cluster = world.session().await;
    cluster.tell(7, true, &[]).await;
    cluster.acknowledged(7).await;

    let (thaw, thawed) = std::sync::mpsc::channel::<()>();
    let (frozen, is_frozen) = tokio::sync::oneshot::channel();
    main.runtime().spawn(async move {
        frozen.send(()).unwrap();
        let _ = thawed.recv();
    });
    is_frozen.await.unwrap();
    let pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(8, false, std::slice::from_ref(&pod)).await;
    cluster.heartbeats(3).await;
    world.cut();
    world.heal();
    let mut cluster = world.session().await;
    assert_eq!(cluster.revision, 7, "the update that waits is asked for again");
    cluster.tell(9, false, &[pod]).await;
    cluster.heartbeats(3).await;
    assert_eq!((cluster.contained, world.runtime.running().len()), (0, 0));

    drop(thaw);
    cluster.until("u1", world::is_ready).await;
    cluster.acknowledged(9).await;
    world.stop_agent().await;
}

#[tokio::test]
async fn no_damage_to_the_journal_restarts_a_container() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(7, true, std::slice::from_ref(&pod)).await;
    let before = cluster.until("u1", world::is_ready).await;
    world.stop_agent().await;
    let whole = fs::read(world.path("journal")).unwrap();
    let calls = world.runtime.log();

    let flipped_in = |key: &str| {
        let mut damaged = whole.clone();
        damaged[whole.windows(key.len()).rposition(|window| window == key.as_bytes()).unwrap()] ^= 1;
        damaged
    };
    for damaged in [flipped_in("objects/pods"), flipped_in("sandbox/"), flipped_in("status/"), Vec::new()] {
        fs::write(world.path("journal"), &damaged).unwrap();
        world.start_agent().await;
        let mut cluster = world.session().await;
        assert_eq!(cluster.revision, 0);
        cluster.tell(8, true, std::slice::from_ref(&pod)).await;
        assert_eq!(cluster.until("u1", world::is_ready).await["podIP"], before["podIP"]);
        if !damaged.is_empty() {
            cluster.until_event("JournalDamaged", "Node/n1").await;
        }
        world.stop_agent().await;
        assert_eq!(world.runtime.log(), calls);
    }
}
