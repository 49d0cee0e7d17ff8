//! With two machines, a first replica prefers the one without the server.

use copepod_api::{
    Key,
    node::restriction::SEEN_AT_ANNOTATION,
    resource::{ENDPOINT_SLICES, NODES, REPLICA_SETS},
};
use serde_json::{Value, json};

use super::World;

/// The address of each node is its name. The pods called `web` belong to a ReplicaSet with these volumes.
fn cluster(fixture: &str, servers: &[&str], volumes: Value) -> World {
    let mut world = World::read(fixture);
    for key in world.view.keys(&NODES) {
        world.change(key.clone(), |node| node["metadata"]["annotations"] = json!({SEEN_AT_ANNOTATION: key.name()}));
    }

    let endpoints: Vec<Value> = servers.iter().map(|server| json!({"addresses": [server]})).collect();
    let slice = json!({"metadata": {}, "addressType": "IPv4", "endpoints": endpoints});
    world.put(Key::new(ENDPOINT_SLICES, "default", "kubernetes"), &slice);

    let spec = json!({"selector": {}, "template": {"spec": {"containers": [], "volumes": volumes}}});
    world.put(Key::new(REPLICA_SETS, "default", "web"), &json!({"metadata": {"uid": "set-web"}, "spec": spec}));
    world
}

/// By load alone, a pod would go to `a`.
const BUSY: &str = "node a | node b | pods other 60 on=b";

#[test]
fn the_first_replica_avoids_the_server_whatever_the_load() {
    for (n_replicas, expected) in [(1, [0, 1]), (2, [1, 1])] {
        assert_eq!(cluster(&format!("{BUSY} | pods web {n_replicas}"), &["a"], json!([])).spread(), expected);
    }

    for (n_replicas, expected) in [(2, [1, 1]), (6, [3, 3])] {
        let fixture = format!("node a | node b | pods web {n_replicas}");
        assert_eq!(cluster(&fixture, &["a"], json!([])).spread(), expected);
    }
}

#[test]
fn other_clusters_are_ranked_by_load() {
    for servers in [&["elsewhere"][..], &["a", "b"], &["a", "elsewhere", "far"]] {
        assert_eq!(cluster(&format!("{BUSY} | pods web 1"), servers, json!([])).spread(), [1, 0], "{servers:?}");
    }

    let three = format!("{BUSY} | node c | pods more 60 on=c | pods web 1");
    assert_eq!(cluster(&three, &["a"], json!([])).spread(), [1, 0, 0]);
}

#[test]
fn data_constraints_and_preferences_win() {
    let host_path = json!([{"name": "data", "hostPath": {"path": "/srv"}}]);
    assert_eq!(cluster(&format!("{BUSY} | pods web 1"), &["a"], host_path).spread(), [1, 0]);

    for rule in ["disk=ssd", "prefers=ssd:1"] {
        let fixture = format!("node a disk=ssd | node b | pods web 1 {rule}");
        assert_eq!(cluster(&fixture, &["a"], json!([])).spread(), [1, 0], "{rule}");
    }
}

#[test]
fn measured_memory_wins() {
    // Each node has 8 GiB.
    for (gibs_on_b, expected) in [(4, [0, 1]), (6, [1, 0])] {
        let mut world = cluster("node a | node b | pods other 1 on=b | pods web 1", &["a"], json!([]));
        let measured = [("set-other".to_owned(), gibs_on_b << 30), ("set-web".to_owned(), 1 << 30)];
        world.scheduler.set_measured_memory(measured.into_iter().collect());

        assert_eq!(world.spread(), expected, "{gibs_on_b} GiB");
    }
}
