//! The node's part in growing a volume. The driver's resizer grows the device and marks the claim; the node has the
//! driver grow the file system, and then writes the new capacity.

use std::{collections::BTreeMap, sync::Mutex};

use copepod_api::{Quantity, Timestamp, csi::CsiVolumeId, persistent_volumes, time::rfc3339};
use copepod_base::lock;
use copepod_cluster_client::collection;
use copepod_csi::{CsiCallError, CsiPublication, proto::NodeRpcType};
use copepod_host::pod_ref;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use serde_json::{Value, json};

use super::{NodeCsi, pod_volumes::WantedVolume, publish_options};

/// The resizer's word that nodes have nothing to do.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

const ERROR_CONDITION: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] = ["Resizing", "FileSystemResizePending", "ControllerResizeError", ERROR_CONDITION];

/// The size that each mounted volume has on this node. Of a volume that several nodes share, the first one writes the
/// new capacity, and the others see by this that they are behind.
#[derive(Default)]
pub(super) struct ExpandedSizes(Mutex<BTreeMap<CsiVolumeId, Quantity>>);

impl ExpandedSizes {
    pub fn forget(&self, record: &CsiPublication) {
        lock(&self.0).remove(&record.id);
    }
}

/// A failure is told in an event and on the claim. The pod goes on with the old size.
pub(super) async fn expand_if_due(csi: &NodeCsi, pod: &Pod, volume: &WantedVolume) {
    let own = pod_ref(pod);
    let claim =
        volume.claim.as_ref().and_then(|name| csi.view.current().get::<PersistentVolumeClaim>(&own.namespace, name));
    let Some(claim) = claim.filter(|_| !volume.is_read_only()) else { return };
    let (size, capacity) = (persistent_volumes::size(&volume.spec), persistent_volumes::capacity(&claim));
    let had = *lock(&csi.sizes.0).entry(volume.record.id.clone()).or_insert(capacity);
    let is_asked = capacity < size && waits_for_node(&claim);
    let is_required = claim.metadata.annotations.as_ref().is_none_or(|all| !all.contains_key(NOT_REQUIRED));
    let is_behind = had < capacity && is_required && copepod_api::csi::is_shareable(&volume.spec);
    let Some(driver) = csi.drivers.get(&volume.source.driver).ok().filter(|_| is_asked || is_behind) else {
        return;
    };
    let expand = async {
        if !driver.can(NodeRpcType::ExpandVolume) {
            return Ok(());
        }
        let secrets = publish_options::secrets(csi, volume.source.node_expand_secret_ref.as_ref());
        let told = (publish_options::capability(volume, &driver), secrets.map_err(|why| (why, false))?);
        let expanded = csi.publications.expand(&driver, &volume.record, told, size.value()).await;
        // The resizer takes up another size only after the node has given up this one.
        let gives_up =
            |error: &CsiCallError| error.is_infeasible() || (error.is_final() && asks_for_other_size(&claim));
        expanded.map_err(|error| (error.to_string(), gives_up(&error)))
    };
    let (outcome, name) = (expand.await, &volume.record.name);
    match &outcome {
        Ok(()) => {
            lock(&csi.sizes.0).insert(volume.record.id.clone(), size);
            let message = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {}", csi.node);
            csi.events.normal(&own, None, "FileSystemResizeSuccessful", message);
        }
        Err((why, _)) => {
            let message = format!("MountVolume.NodeExpandVolume failed for volume {name:?}: {why}");
            csi.events.warning(&own, None, "FileSystemResizeFailed", message);
        }
    }
    let Some(patch) = status_patch(&claim, size, outcome, Timestamp::now()).filter(|_| is_asked) else { return };
    let (claim, claims) =
        (claim.metadata.name.as_deref().unwrap_or_default(), collection::<PersistentVolumeClaim>(Some(&own.namespace)));
    if let Err(error) = csi.api.merge_status(&claims, claim, &patch).await {
        tracing::info!(claim, %error, "failed to report the result of a volume expansion; retrying");
    }
}

fn waits_for_node(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    match status.allocated_resource_statuses.as_ref().and_then(|all| all.get("storage")) {
        Some(step) => step == "NodeResizePending" || step == "NodeResizeInProgress",
        // Older resizers write no steps.
        None => status.conditions.iter().flatten().any(|condition| condition.type_ == "FileSystemResizePending"),
    }
}

/// Whether the claim's request has changed since the resizer began this expansion.
fn asks_for_other_size(claim: &PersistentVolumeClaim) -> bool {
    let allocated = claim.status.as_ref().and_then(|status| status.allocated_resources.as_ref()?.get("storage"));
    let allocated = allocated.and_then(|size| Quantity::parse(&size.0).ok());
    allocated.is_some_and(|size| size != persistent_volumes::requested_size(claim))
}

/// The error has its text, and whether it is final. `None` if the claim tells of an error already: each write wakes the
/// pod, which would try again at once.
fn status_patch(
    claim: &PersistentVolumeClaim,
    size: Quantity,
    outcome: Result<(), (String, bool)>,
    now: Timestamp,
) -> Option<Value> {
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let status = match outcome {
        Ok(()) => {
            let others: Vec<_> = conditions.filter(|it| !RESIZE_CONDITIONS.contains(&it.type_.as_str())).collect();
            json!({"capacity": {"storage": size.to_string()}, "allocatedResourceStatuses": null, "conditions": others})
        }
        Err((_, false)) if conditions.clone().any(|it| it.type_ == ERROR_CONDITION) => return None,
        Err((why, is_final)) => {
            let error =
                json!({"type": ERROR_CONDITION, "status": "True", "message": why, "lastTransitionTime": rfc3339(now)});
            let others = conditions.filter(|it| it.type_ != ERROR_CONDITION).map(|it| json!(it));
            let step = if is_final { "NodeResizeInfeasible" } else { "NodeResizeInProgress" };
            json!({"allocatedResourceStatuses": {"storage": step}, "conditions": others.chain([error]).collect::<Vec<_>>()})
        }
    };
    Some(json!({"metadata": {"resourceVersion": claim.metadata.resource_version}, "status": status}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(step: Option<&str>, conditions: &[&str]) -> PersistentVolumeClaim {
        let conditions: Vec<Value> = conditions.iter().map(|kind| json!({"type": kind, "status": "True"})).collect();
        let steps = step.map(|step| json!({"storage": step}));
        let status = json!({"allocatedResourceStatuses": steps, "conditions": conditions});
        serde_json::from_value(json!({"metadata": {"resourceVersion": "7"}, "status": status})).unwrap()
    }

    #[test]
    fn the_node_acts_when_the_resizer_has_handed_over() {
        assert!(waits_for_node(&claim(Some("NodeResizePending"), &[])));
        assert!(waits_for_node(&claim(None, &["FileSystemResizePending"])));
        assert!(!waits_for_node(&claim(Some("ControllerResizeInProgress"), &["Resizing"])));
        assert!(!waits_for_node(&claim(Some("NodeResizeInfeasible"), &["FileSystemResizePending"])));
    }

    #[test]
    fn an_expansion_is_outdated_once_the_claim_asks_for_another_size() {
        let is_outdated = |request: &str, allocated: Option<&str>| {
            let spec = json!({"resources": {"requests": {"storage": request}}});
            let status = json!({"allocatedResources": allocated.map(|size| json!({"storage": size}))});
            asks_for_other_size(
                &serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap(),
            )
        };
        assert!(is_outdated("5Gi", Some("9Gi")));
        assert!(is_outdated("10Gi", Some("9Gi")));
        assert!(!is_outdated("9216Mi", Some("9Gi")));
        assert!(!is_outdated("5Gi", None), "older resizers cannot recover");
    }

    #[test]
    fn a_failure_is_written_once_and_success_clears_it() {
        let patch = |conditions: &[&str], outcome| {
            let size = Quantity::parse("2Gi").unwrap();
            status_patch(&claim(Some("NodeResizePending"), conditions), size, outcome, Timestamp::UNIX_EPOCH)
        };
        let failed = patch(&["FileSystemResizePending"], Err(("busy".into(), false))).unwrap();
        assert_eq!(failed["status"]["conditions"][1]["message"], "busy");
        assert_eq!(patch(&[ERROR_CONDITION], Err(("still busy".into(), false))), None);
        let given_up = patch(&[ERROR_CONDITION], Err(("too large".into(), true))).unwrap();
        assert_eq!(given_up["status"]["allocatedResourceStatuses"]["storage"], "NodeResizeInfeasible");
        let status = json!({
            "capacity": {"storage": "2Gi"}, "allocatedResourceStatuses": null,
            "conditions": [{"type": "ModifyingVolume", "status": "True"}],
        });
        let done = patch(&["FileSystemResizePending", "ModifyingVolume", ERROR_CONDITION], Ok(()));
        assert_eq!(done, Some(json!({"metadata": {"resourceVersion": "7"}, "status": status})));
    }
}
