//! A node under pressure takes the pods that fit nowhere else.

use copepod_api::{Key, resource};
use serde_json::json;

use super::World;

fn spread(fixture: &str) -> Vec<usize> {
    World::read(fixture).spread()
}

#[test]
fn a_node_under_pressure_is_the_last_resort() {
    for resource in ["memory", "disk", "pid"] {
        let key = format!("node.kubernetes.io/{resource}-pressure");
        let short = format!("disk=ssd taint={key}:NoSchedule");

        assert_eq!(spread(&format!("node a {short} | pods web 2")), [2]);
        assert_eq!(spread(&format!("node a {short} | node b {short} | pods web 8")), [4, 4]);
        assert_eq!(spread(&format!("node a {short} | node b | pods web 8 prefers=ssd:100")), [0, 8]);
        assert_eq!(spread(&format!("node a {short} | node b taint=old:PreferNoSchedule | pods web 2")), [0, 2]);
        assert_eq!(spread(&format!("node a {short} | node b cpu=2 | pods web 3 cpu=1")), [1, 2]);
        assert_eq!(spread(&format!("node a {short} | node b | pods web 2 tolerates={key}")), [1, 1]);
    }
}

#[test]
fn an_agent_that_would_reject_the_pod_does_not_get_it() {
    let (old, new) = ("v1.35.0+copepod.0.3.0", "v1.35.0+copepod.0.4.0");

    for (version, annotation, is_placed) in [(old, None, false), (new, Some(new), true), (old, Some(new), false)] {
        let mut node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"},
            "spec": {"taints": [{"key": "node.kubernetes.io/disk-pressure", "effect": "NoSchedule"}]},
            "status": {
                "allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
                "nodeInfo": {"kubeletVersion": version},
            },
        });
        if let Some(annotation) = annotation {
            node["metadata"]["annotations"] = json!({"copepod.io/admits-under-pressure": annotation});
        }

        let mut world = World::read("pods web 1");
        world.put(Key::new(resource::NODES, "", "a"), &node);
        assert_eq!(world.schedule().trim() == "a: web-0", is_placed, "{version} {annotation:?}");
    }
}
