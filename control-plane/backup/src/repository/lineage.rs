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

    /// Whether the backup `id` was written by this cluster, or by one of its ancestors before the restore that replaced
    /// that ancestor. The ids of restores sort by time like those of backups.
    pub fn has_in_history(&self, id: &str, writer: &ClusterLineage) -> bool {
        let later = self.restores.strip_prefix(writer.restores.as_slice());
        later.is_some_and(|later| later.first().is_none_or(|restore| id < restore.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_history_has_its_ancestors_only_until_they_were_replaced() {
        for (id, writer, cluster, expected) in [
            ("1", "", "", true),
            ("1", "", "2 4", true),
            ("3", "2", "2 4", true),
            ("5", "2 4", "2 4", true),
            ("3", "", "2 4", false),
            ("3", "2", "", false),
            ("3", "2", "4", false),
        ] {
            let [writer, cluster] = [writer, cluster].map(|it| ClusterLineage {
                restores: it.split_whitespace().map(String::from).collect(),
                ..ClusterLineage::default()
            });
            assert_eq!(cluster.has_in_history(id, &writer), expected, "{id} {writer:?} {cluster:?}");
        }
    }
}
