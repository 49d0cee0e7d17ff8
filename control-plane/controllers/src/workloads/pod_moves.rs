//! The rule for moving a pod to another node: whether its replacement may start while it still runs.
//!
//! A pod that is being moved has the annotation `copepod.io/replace: "true"`. The mark counts only while the pod's node
//! is cordoned, so `uncordon` ends the move. If the pod's workload allows a surge, its set starts a replacement at once.
//! Otherwise the set creates the replacement only when the pod has exited, whatever happens to the node meanwhile.
//!
//! On a node that is not cordoned, the mark counts only together with a `RebalancingMove` that is in progress.

use std::{fmt, sync::Arc};

use copepod_api::{
    Key, NodeReadiness, Object, compose,
    k8s_openapi::api::{
        apps::v1::Deployment,
        core::v1::{PersistentVolumeClaim, Pod},
    },
    object::metadata::REPLACE_ANNOTATION,
    persistent_volumes::WrittenVolume,
    rebalancing::RebalancingMove,
    resource::{DEPLOYMENTS, NODES, PODS, REPLICA_SETS, REPLICATION_CONTROLLERS},
};
use copepod_releases::replacements::exclusive_volume;
use copepod_store::{View, writers};
use serde::Deserialize;

use crate::{
    controller_refs::controller_of,
    pods,
    workloads::deployment::rolling_update::{RollingUpdateLimits, is_recreate},
};

/// The value of `REPLACE_ANNOTATION` on a pod that is being moved.
pub const MOVE_MARK: &str = "true";

/// What a workload waits for while `delays_replacement` is true for one of its pods.
pub const DELAY_REASON: &str = "a pod that is being moved has to exit before its replacement starts";

/// Why a pod has to exit before its replacement starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoSurge {
    /// Its owner, such as a StatefulSet, replaces a pod only after it was deleted.
    Owner,
    Recreate,
    MaxSurgeZero,
    /// It has a volume that a second pod must not use, or cannot use from another node.
    Volume(String),
}

pub fn is_marked(pod: &Object) -> bool {
    pod.meta.annotations.get(REPLACE_ANNOTATION) == Some(MOVE_MARK)
}

/// Whether the pod has a mark that counts, because its node is cordoned.
pub fn is_moving(view: &View, pod: &Object) -> bool {
    is_marked(pod) && node_of(view, pod).is_some_and(|node| is_cordoned(node))
}

/// Whether the pod has a mark that counts, because rebalancing is moving it.
pub fn is_rebalancing(pod: &Object) -> bool {
    is_marked(pod) && RebalancingMove::in_progress(&pod.meta).is_some()
}

pub fn node_of<'v>(view: &'v View, pod: &Object) -> Option<&'v Arc<Object>> {
    view.object(&Key::new(NODES, "", pod.node.clone()?))
}

pub fn is_cordoned(node: &Object) -> bool {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct NodeExcerpt {
        spec: SpecExcerpt,
    }

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct SpecExcerpt {
        unschedulable: bool,
    }

    node.part::<NodeExcerpt>().is_ok_and(|node| node.spec.unschedulable)
}

/// Whether a move has evicted the pod, and no replacement may be created until the pod has exited.
pub fn delays_replacement(view: &View, pod: &Object) -> bool {
    if !is_marked(pod) || !pod.meta.is_terminating() || pods::has_ended(pod) {
        return false;
    }

    match surge_limit(view, pod) {
        Ok(_) => false,
        Err(NoSurge::Recreate | NoSurge::Volume(_)) => true,
        // A silent node may never confirm the exit, and only a pod that writes to a volume is worth that wait.
        Err(NoSurge::Owner | NoSurge::MaxSurgeZero) => {
            let is_silent = node_of(view, pod).is_some_and(|node| node.node_facts().health == NodeReadiness::Unknown);
            !is_silent || !WrittenVolume::of(pod.value()).is_empty()
        }
    }
}

/// How many pods of this pod's workload may have a replacement beside them at one time.
pub fn surge_limit(view: &View, pod: &Object) -> Result<usize, NoSurge> {
    let set =
        controller_of(view, pod).filter(|set| [REPLICA_SETS, REPLICATION_CONTROLLERS].contains(&set.key.resource));
    let set = set.ok_or(NoSurge::Owner)?;

    if let Some(volume) = unshareable_volume(view, pod, set) {
        return Err(NoSurge::Volume(volume));
    }

    // A set without a Deployment declares no strategy, and its pods overlap whenever one is deleted.
    let deployment = controller_of(view, set).filter(|owner| owner.key.resource == DEPLOYMENTS);
    let deployment = deployment.and_then(|owner| owner.typed::<Deployment>().ok());
    let Some(spec) = deployment.and_then(|deployment| deployment.spec.as_ref()) else { return Ok(1) };
    if is_recreate(spec) {
        return Err(NoSurge::Recreate);
    }
    match usize::try_from(RollingUpdateLimits::of(spec).max_surge) {
        Ok(limit @ 1..) => Ok(limit),
        _ => Err(NoSurge::MaxSurgeZero),
    }
}

/// The PVCs of a pod that can be attached to only one node at a time. Ephemeral volumes are not among them, because
/// each pod gets its own.
pub fn single_node_claims<'p>(view: &View, pod: &'p Object) -> Vec<&'p str> {
    let Ok(Pod { spec: Some(spec), .. }) = pod.typed::<Pod>() else { return Vec::new() };

    let mut names = Vec::new();
    for source in spec.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
        let claim = view.get::<PersistentVolumeClaim>(pod.key.namespace(), &source.claim_name);
        let modes = claim.as_ref().and_then(|claim| claim.spec.as_ref()?.access_modes.as_ref());
        let allows_many = modes.into_iter().flatten().any(|mode| mode.ends_with("Many"));
        if !allows_many || writers::is_local(view, pod.key.namespace(), &source.claim_name) {
            names.push(source.claim_name.as_str());
        }
    }
    names
}

/// Describes a volume that the pod cannot share with its replacement on another node.
fn unshareable_volume(view: &View, pod: &Object, set: &Object) -> Option<String> {
    if let Some(claim) = single_node_claims(view, pod).first() {
        return Some(format!("PVC {claim}"));
    }

    let siblings = view.dependents(&set.meta.uid).filter(|other| other.key.resource == PODS);
    let has_two_writers = siblings.filter(|other| other.node.is_some() && !pods::has_ended(other)).nth(1).is_some();
    let wants_two = set.value()["spec"]["replicas"].as_u64() > Some(1);
    exclusive_volume(pod.value(), has_two_writers && wants_two && !compose::stops_before_replacement(pod.value()))
}

impl fmt::Display for NoSurge {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NoSurge::Owner => write!(out, "it replaces a pod only after the pod has stopped"),
            NoSurge::Recreate => write!(out, "its strategy is Recreate"),
            NoSurge::MaxSurgeZero => write!(out, "its maxSurge is 0"),
            NoSurge::Volume(volume) => write!(out, "a second pod must not use {volume}"),
        }
    }
}
