//! Tells the events that outdate a rehearsal from those that an idle cluster has all the time.

use copepod_api::{
    Key, Object, Resource,
    node::mesh::OFFLINE_GRACE_ANNOTATION,
    resource::{
        DEPLOYMENTS, NODES, PERSISTENT_VOLUMES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, RESOURCE_QUOTAS,
        STATEFUL_SETS,
    },
};
use copepod_store::{WatchEvent, WatchEventKind};

use crate::{checks::memory::NodeSizeExcerpt, owners};

/// The workloads whose pods the control plane replaces on other nodes.
pub const REPLICATED: [Resource; 4] = [DEPLOYMENTS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS];

/// Returns whether any event of this object can pass `changes_placement`.
pub fn affects_placement(key: &Key) -> bool {
    [PODS, NODES, RESOURCE_QUOTAS, PERSISTENT_VOLUMES].contains(&key.resource) || REPLICATED.contains(&key.resource)
}

/// Whether an event may change what the loss of a node leads to.
pub fn changes_placement(event: &WatchEvent) -> bool {
    let object = &*event.object;
    if !affects_placement(&object.key) {
        return false;
    }

    let previous = event.previous.as_deref().filter(|_| event.kind == WatchEventKind::Modified);

    match &object.key.resource {
        resource if *resource == PODS => {
            !owners::is_of_job(object) && previous.is_none_or(|it| pod_differs(it, object))
        }
        resource if *resource == NODES => previous.is_none_or(|it| node_differs(it, object)),
        resource if REPLICATED.contains(resource) => {
            previous.is_some_and(|it| it.meta.generation != object.meta.generation)
        }
        resource if *resource == RESOURCE_QUOTAS => previous.is_none_or(|it| spec_differs(it, object)),
        // A volume that is created or deleted matters only through its pod, which may belong to a Job.
        resource if *resource == PERSISTENT_VOLUMES => previous.is_some_and(|it| spec_differs(it, object)),
        _ => false,
    }
}

fn pod_differs(before: &Object, after: &Object) -> bool {
    before.node != after.node
        || before.meta.generation != after.meta.generation
        || before.meta.labels != after.meta.labels
        || before.facts().is_ready != after.facts().is_ready
        || owners::is_lasting(before) != owners::is_lasting(after)
}

fn node_differs(before: &Object, after: &Object) -> bool {
    before.node_facts() != after.node_facts()
        || before.meta.labels != after.meta.labels
        || before.meta.annotations.get(OFFLINE_GRACE_ANNOTATION) != after.meta.annotations.get(OFFLINE_GRACE_ANNOTATION)
        || before.part::<NodeSizeExcerpt>().ok() != after.part::<NodeSizeExcerpt>().ok()
}

fn spec_differs(before: &Object, after: &Object) -> bool {
    before.to_value().get("spec") != after.to_value().get("spec")
}
