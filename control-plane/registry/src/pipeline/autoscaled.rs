//! An autoscaler wins over the file: `copepod apply` and releases keep the replicas of an autoscaled workload.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, RequestAction, group_version, k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler,
    resource::HORIZONTAL_POD_AUTOSCALERS,
};
use serde_json::Value;

use super::scale::set_at_path;
use crate::{KindEntry, write_txn::WriteTxn};

/// The current size of a workload that a HorizontalPodAutoscaler controls.
pub struct AutoscaledReplicas<'a> {
    pub autoscaler: String,
    pub replicas: i64,
    path: Vec<&'a str>,
}

impl<'a> AutoscaledReplicas<'a> {
    pub fn find(txn: &WriteTxn<'_>, entry: &'a KindEntry, request: &Request, live: &Value) -> Option<Self> {
        let path = entry.scale_paths()?.spec.names()?;
        let replicas = path.iter().try_fold(live, |value, name| value.get(name))?.as_i64()?;

        let autoscaler =
            txn.view.list::<HorizontalPodAutoscaler>(Some(&request.target.namespace)).find(|autoscaler| {
                let target = &autoscaler.spec.scale_target_ref;
                target.name == *request.target.name
                    && entry.kind.name == target.kind
                    && entry.kind.group == group_version(target.api_version.as_deref().unwrap_or_default()).group
                    && !txn.deleted_autoscalers.contains(autoscaler.key())
            })?;

        // An autoscaler that cannot scale to zero is inactive while its workload is stopped.
        if replicas == 0 && autoscaler.spec.min_replicas != Some(0) {
            return None;
        }
        Some(AutoscaledReplicas { autoscaler: autoscaler.key().name().to_owned(), replicas, path })
    }

    /// Removes the replicas from a manifest, and returns them.
    pub fn remove_from(&self, manifest: &mut Value) -> Option<i64> {
        let (field, parents) = self.path.split_last()?;
        let parent = parents.iter().try_fold(manifest, |value, name| value.get_mut(name))?;
        parent.as_object_mut()?.remove(*field)?.as_i64()
    }

    /// Sets the current replicas. The merge removes them if only the previous manifest owned the field.
    pub fn restore(&self, merged: &mut Value) {
        set_at_path(merged, &self.path, self.replicas.into());
    }
}

/// Returns the autoscalers that a transaction deletes. Pruning comes last, but the file's replicas count at once.
pub fn deleted_by(requests: &[Request]) -> BTreeSet<Key> {
    let deletions = requests.iter().filter(|request| matches!(request.action, RequestAction::Delete { .. }));
    deletions.filter(|it| it.target.resource == HORIZONTAL_POD_AUTOSCALERS).map(|it| it.target.key()).collect()
}
