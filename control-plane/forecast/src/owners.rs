//! Which workload a pod belongs to, and which pods a workload has.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object,
    object::metadata::OwnerReference,
    resource::{PODS, REPLICA_SETS},
};
use copepod_problems::FindingSubject;
use copepod_store::View;

/// The nodes on which a workload has pods that a rehearsal reports.
pub fn nodes_of_workload<'v>(view: &'v View, workload: &Object) -> BTreeSet<&'v str> {
    pods_of(view, &workload.meta.uid).into_iter().filter_map(|pod| pod.node.as_deref()).collect()
}

pub fn is_of_job(pod: &Object) -> bool {
    pod.meta.controller().is_some_and(|owner| owner.kind == "Job")
}

/// Whether a pod is expected to keep running.
pub fn is_lasting(pod: &Object) -> bool {
    !pod.facts().has_ended() && !pod.meta.is_terminating() && !is_of_job(pod)
}

/// Whether a pod would be missed. Static pods and those of DaemonSets exist for their node.
pub fn is_replica(pod: &Object) -> bool {
    is_lasting(pod) && pod.meta.controller().is_none_or(|owner| !matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
}

/// The uid of the pod's workload, which is the pod itself if it has no controller or another pod controls it.
pub fn workload_uid<'v>(view: &'v View, pod: &'v Object) -> &'v str {
    top_owner(view, pod).map_or(pod.meta.uid.as_str(), |owner| owner.uid.as_str())
}

pub fn workload_of(view: &View, pod: &Object) -> FindingSubject {
    let Some(owner) = top_owner(view, pod) else { return FindingSubject::new(&pod.key, "Pod") };

    FindingSubject {
        group: owner.api_version.split_once('/').map_or("", |(group, _)| group).to_owned(),
        plural: owner.kind.to_lowercase() + "s",
        kind: owner.kind.clone(),
        namespace: pod.key.namespace().to_owned(),
        name: owner.name.clone(),
    }
}

/// The replicas that a workload owns, directly or through ReplicaSets.
pub fn pods_of<'v>(view: &'v View, uid: &str) -> Vec<&'v Object> {
    let sets = view.dependents(uid).filter(|set| set.key.resource == REPLICA_SETS);
    let owned = view.dependents(uid).chain(sets.flat_map(|set| view.dependents(&set.meta.uid)));

    let pods = owned.map(|pod| &**pod).filter(|pod| pod.key.resource == PODS && is_replica(pod));
    pods.filter(|pod| pod.meta.controller().is_none_or(|owner| owner.kind != "Pod")).collect()
}

fn top_owner<'v>(view: &'v View, pod: &'v Object) -> Option<&'v OwnerReference> {
    let owner = pod.meta.controller().filter(|owner| owner.kind != "Pod")?;
    if owner.kind != "ReplicaSet" {
        return Some(owner);
    }

    let set = view.object(&Key::new(REPLICA_SETS, pod.key.namespace(), owner.name.as_str()));
    set.and_then(|set| set.meta.controller()).filter(|above| above.kind == "Deployment").or(Some(owner))
}
