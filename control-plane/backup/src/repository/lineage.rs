//! Tells a restored cluster from its original. Both have one id, and both may be running: a restore can be a rehearsal.

use copepod_api::{backups::RESTORES_ANNOTATION, json::set_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Backups of older versions have the default, and so belong to a cluster that was never restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterLineage {
    /// The uid of `RESTORES_NAMESPACE`, which all copies of a cluster share.
    origin: String,
    /// A unique id for each restore, the oldest first.
    pub restores: Vec<String>,
}

impl ClusterLineage {
    pub fn of(namespace: &Value) -> ClusterLineage {
        let metadata = &namespace["metadata"];
        let restores = metadata["annotations"][RESTORES_ANNOTATION].as_str().unwrap_or_default();
        let origin = metadata["uid"].as_str().unwrap_or_default().to_owned();
        ClusterLineage { origin, restores: restores.split_whitespace().map(str::to_owned).collect() }
    }

    /// Records in the namespace that its cluster is being restored.
    pub fn branch(namespace: &mut Value, now: copepod_api::Timestamp) {
        let mut restores = ClusterLineage::of(namespace).restores;
        restores.push(super::new_id(now));
        set_field(namespace, ["metadata", "annotations", RESTORES_ANNOTATION], restores.join(" ").into());
    }

    /// Whether both are copies of one cluster.
    pub fn has_origin_of(&self, other: &ClusterLineage) -> bool {
        self.origin == other.origin
    }

    /// Whether this is a copy of `cluster` from which `cluster` does not descend, such as a rehearsal.
    pub fn is_side_branch_of(&self, cluster: &ClusterLineage) -> bool {
        self.origin == cluster.origin && !cluster.restores.starts_with(&self.restores)
    }
}
