//! Which pods accept connections only from their namespace, their networks, the nodes and published ports.
//!
//! This is a default of nodes, not a NetworkPolicy, because policies add up: a generated one would widen the user's.
//! An apply marks the project's Services, and servers copy the mark to its pods. No template has it, so it restarts
//! nothing, and a pod has it from its creation to its end.

use super::{
    PROJECT_LABEL,
    networks::{NETWORK_LABEL_PREFIX, NETWORKS_MAX},
};
use crate::object::string_map::Labels;

/// The annotation of a project's Services, and the label of its pods, with the value `true`.
pub const ISOLATED: &str = "compose.copepod.io/isolated";

/// Replaces `PROJECT_LABEL` on the pod and the policies of `copepod run`, which the project's selectors must not match.
pub const ONE_OFF_PROJECT_LABEL: &str = "compose.copepod.io/one-off-project";

/// Returns whether the annotations of a Service, or the labels of a pod, have the mark.
pub fn is_isolated(marks: &impl Labels) -> bool {
    marks.value(ISOLATED) == Some("true")
}

/// Returns the Compose project of an object with these labels.
pub fn project_of(labels: &impl Labels) -> Option<&str> {
    labels.value(PROJECT_LABEL).or_else(|| labels.value(ONE_OFF_PROJECT_LABEL))
}

/// Returns the networks of a pod with these label keys.
pub fn networks_of<'a>(keys: impl Iterator<Item = &'a str>) -> impl Iterator<Item = &'a str> {
    keys.filter_map(|key| key.strip_prefix(NETWORK_LABEL_PREFIX)).take(NETWORKS_MAX)
}

/// Returns whether a pod of another namespace shares a network with the pods of `project`. A copy of that project does
/// not, because it has the same networks without meaning to share them. Its namespace must also pass `may_join_network`.
pub fn shares_network(pod_labels: &impl Labels, network: &str, project: &str) -> bool {
    let label = format!("{NETWORK_LABEL_PREFIX}{network}");
    pod_labels.value(&label) == Some("true") && project_of(pod_labels) != Some(project)
}

/// Returns whether the default depends on a label of pods, so that nodes need it.
pub fn reads_label(key: &str) -> bool {
    [ISOLATED, PROJECT_LABEL, ONE_OFF_PROJECT_LABEL].contains(&key) || key.starts_with(NETWORK_LABEL_PREFIX)
}
