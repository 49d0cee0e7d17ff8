//! Finds the pods that never ran with the configuration that a rollback reverts.
//!
//! A restart may have been withheld, or may still wait for an image. The pods then have the configuration from before
//! the reverted releases, and the records of those releases show whether the rollback restores exactly that.

use std::collections::BTreeMap;

use copepod_api::{
    Key, Object, Timestamp,
    config_copies::RECONFIGURED,
    json::{at, list_at, text_at},
    releases::{ReleasePhase, ReleaseSpec},
    resource::PODS,
};
use copepod_store::View;
use serde_json::Value;

use super::{ChangedKeys, uses};
use crate::{config_data::entries, previous_states};

/// The releases that a rollback reverts.
pub struct RevertedReleases {
    /// When the first of them began.
    began: Timestamp,
    /// The objects that they changed, as they were before.
    before: BTreeMap<Key, Option<Value>>,
}

impl RevertedReleases {
    /// Returns `None` unless this is a rollback to a release that succeeded, and so has completed its own restarts.
    pub fn of(view: &View, namespace: &str, spec: &ReleaseSpec) -> Option<RevertedReleases> {
        let origin = spec.restores?;
        let history = crate::history(view, namespace, &spec.project);
        let all = history.all();
        let target = all.iter().position(|it| it.origin() == origin && it.status.phase == ReleasePhase::Succeeded)?;

        let began = view.object(&all[..target].last()?.key())?.meta.created_before(view.at())?;
        let before = previous_states::read_chain(view, &Vec::from_iter(&all[..=target])).ok()?;
        Some(RevertedReleases { began, before })
    }

    /// Returns the `RECONFIGURED` annotation (or null) of a workload's oldest pod, if all pods that share it already have
    /// the configuration that the rollback restores. With that annotation, the workload replaces only its other pods.
    pub fn unaffected_annotation(
        &self,
        view: &View,
        workload: &Object,
        written: &BTreeMap<Key, &Value>,
        changes: &BTreeMap<Key, ChangedKeys>,
    ) -> Option<Value> {
        let owned = || view.dependents(&workload.meta.uid);
        let mut pods: Vec<_> = owned().chain(owned().flat_map(|set| view.dependents(&set.meta.uid))).collect();
        pods.retain(|pod| pod.key.resource == PODS && !pod.meta.is_terminating() && !pod.facts().has_ended());

        let oldest = *pods.iter().min_by_key(|pod| pod.meta.creation_timestamp)?;
        let annotation = oldest.meta.annotations.get(RECONFIGURED);
        let mut kept = pods.iter().filter(|pod| pod.meta.annotations.get(RECONFIGURED) == annotation);
        if kept.any(|pod| pod.facts().running_since.is_none_or(|since| since >= self.began)) {
            return None;
        }

        for used in uses::of_pod(at(&oldest.to_value(), "spec")) {
            let key = Key::new(used.resource, workload.key.namespace(), used.name);
            let stored = view.object(&key).map(|object| object.to_value()).unwrap_or_default();
            let after = if changes.contains_key(&key) { *written.get(&key)? } else { &stored };
            let before = match self.before.get(&key) {
                Some(recorded) => recorded.as_ref()?,
                None if last_write(&stored) >= Some(self.began) => return None,
                None => &stored,
            };
            if entries(&key.resource, before) != entries(&key.resource, after) {
                return None;
            }
        }
        Some(annotation.into())
    }
}

fn last_write(object: &Value) -> Option<Timestamp> {
    list_at(object, "metadata.managedFields").iter().filter_map(|entry| text_at(entry, "time").parse().ok()).max()
}
