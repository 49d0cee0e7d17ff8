//! What a node is told of its own place: its zone, by which it chooses among the endpoints of services.
//!
//! The zone is a label, which an administrator may set at any time. It is sent under a resource name of its own, because
//! the rest of a Node object changes often and is no news to its agent.

use copepod_api::{Key, Object, resource::NODES};
use copepod_proto::nodes::Change;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

const TOPOLOGY: &str = "topology";
const ZONE: &str = "topology.kubernetes.io/zone";

/// For a new session. `missed` are the events since the node's last one, if it has kept what it was told.
pub fn at_start(node: &str, view: &View, missed: Option<&[WatchEvent]>) -> Option<Change> {
    let now = view.object(&Key::new(NODES, "", node)).and_then(|node| zone(node));
    let has_moved = || missed.into_iter().flatten().any(|event| moves(event) && event.object.key.name() == node);
    (now.is_some() || has_moved()).then(|| change(node, now))
}

/// The change for the node of an event, if this is one that changes a zone.
pub fn after(event: &WatchEvent) -> Option<Change> {
    moves(event).then(|| change(event.object.key.name(), zone_after(event)))
}

fn moves(event: &WatchEvent) -> bool {
    let before = if event.kind == WatchEventKind::Deleted { Some(&*event.object) } else { event.previous.as_deref() };
    event.object.key.resource == NODES && before.and_then(zone) != zone_after(event)
}

fn zone_after(event: &WatchEvent) -> Option<&str> {
    zone(&event.object).filter(|_| event.kind != WatchEventKind::Deleted)
}

fn zone(node: &Object) -> Option<&str> {
    node.meta.labels.get(ZONE)
}

fn change(node: &str, zone: Option<&str>) -> Change {
    let object = zone.map(|zone| json!({"zone": zone}).to_string().into());
    Change {
        group: String::new(),
        plural: TOPOLOGY.to_owned(),
        namespace: String::new(),
        name: node.to_owned(),
        object,
    }
}
