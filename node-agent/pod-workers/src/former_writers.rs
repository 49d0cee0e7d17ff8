//! Keeps a pod from its volumes while the pod that it replaces still runs on this node.
//!
//! The control plane holds replacements back by itself (`controllers/src/workloads/compose.rs`), but after a forced
//! deletion only the node knows that the old pod has not exited.

use std::sync::Arc;

use copepod_api::{
    compose::{self, PROJECT_LABEL},
    persistent_volumes::WrittenVolume,
};
use copepod_assignments::NodeView;
use copepod_host::{NodeInfo, pod_ref};
use copepod_volumes::VolumeError;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::checkpoints::PodCheckpoints;

pub fn check(node: &NodeInfo, view: &NodeView, checkpoints: &PodCheckpoints, pod: &Pod) -> Result<(), VolumeError> {
    let own = pod_ref(pod);
    // A pod's directory is removed when its last process has exited.
    let exists =
        |old: &&Arc<Pod>| old.metadata.uid.as_ref().is_some_and(|uid| *uid != own.uid && node.pod_dir(uid).exists());
    let deleted: Vec<_> = view.leaving().filter(exists).collect();
    let assigned = view.get::<Pod>(&own.namespace, &own.name);
    let Some(pod) = assigned.filter(|_| !deleted.is_empty() && !checkpoints.is_running(&own)) else { return Ok(()) };
    let pod = json!(*pod);
    deleted.into_iter().find_map(|old| conflict(&pod, &json!(**old))).map_or(Ok(()), Err)
}

/// A pod replaces one of its name, as in a StatefulSet, or one of its Compose project.
fn conflict(pod: &Value, old: &Value) -> Option<VolumeError> {
    let (ours, theirs) = (&pod["metadata"], &old["metadata"]);
    let is_of_project =
        compose::stops_before_replacement(pod) && ours["labels"][PROJECT_LABEL] == theirs["labels"][PROJECT_LABEL];
    if ours["namespace"] != theirs["namespace"] || !(is_of_project || ours["name"] == theirs["name"]) {
        return None;
    }
    let written = WrittenVolume::of(old);
    let shared = WrittenVolume::of(pod).into_iter().find(|volume| written.contains(volume))?;
    let name = theirs["name"].as_str()?;
    let what =
        format!("waiting for the deleted pod {name} to exit: it still runs on this node and writes to the volume");
    Some(VolumeError::Missing { volume: shared.to_string(), what })
}

#[cfg(test)]
mod tests {
    use copepod_api::compose::SERVICE_LABEL;
    use serde_json::json;

    use super::*;

    /// `NAMESPACE NAME CLAIM [PROJECT]`
    fn pod(text: &str) -> Value {
        let words: Vec<&str> = text.split(' ').collect();
        let labels = words.get(3).map(|project| json!({PROJECT_LABEL: project, SERVICE_LABEL: "db"}));
        json!({"metadata": {"namespace": words[0], "name": words[1], "labels": labels}, "spec": {
            "containers": [{"volumeMounts": [{"name": "v"}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": words[2]}}],
        }})
    }

    #[test]
    fn only_a_replacement_with_the_same_volume_waits() {
        for (new, old, waits) in [
            ("d db-b data shop", "d db-a data shop", true),
            ("d db-0 data", "d db-0 data", true),
            ("d db-b other shop", "d db-a data shop", false),
            ("d db-b data shop", "e db-a data shop", false),
            ("d web-b data", "d web-a data", false),
        ] {
            assert_eq!(conflict(&pod(new), &pod(old)).is_some(), waits, "{new} after {old}");
        }
    }
}
