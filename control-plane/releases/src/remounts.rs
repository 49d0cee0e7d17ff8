//! Finds the mounts that a transaction takes away from the PVC that has their data.
//!
//! A Compose file does not show that. Its PVCs are named after services and paths, so moving a folder or renaming a
//! service selects another one. This check compares workloads instead of files, so it covers every such cause, and
//! manifests and rollbacks too.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object,
    compose::{PROJECT_LABEL, SERVICE_LABEL, WRITTEN_AT_ANNOTATION, pod_template},
    config_copies,
    images::containers,
    json::{at, find_text, list_at, text_at},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::Value;

use crate::replacements::running_sets;

/// The workloads of a transaction.
#[derive(Default)]
pub struct WorkloadWrites {
    /// Each as it is after the transaction.
    pub applied: BTreeMap<Key, Value>,
    pub deleted: BTreeSet<Key>,
    /// A rollback returns to earlier data on purpose, so it gets no advice on how to avoid that.
    pub is_rollback: bool,
}

/// A container's mount of a PVC.
#[derive(Clone, Copy)]
struct ClaimMount<'a> {
    path: &'a str,
    claim: &'a str,
    is_writable: bool,
}

impl WorkloadWrites {
    /// Describes each mount that an applied workload no longer has from the same PVC.
    pub fn remounts(&self, view: &View, key: &Key) -> Vec<String> {
        let Some(workload) = self.applied.get(key) else { return Vec::new() };
        let mounts = claim_mounts(workload);
        let has_data = |claim: &str| view.bound_volume(key.namespace(), claim).is_some();
        let is_abandoned = |old: &ClaimMount| old.is_writable && !self.writes_to(key.namespace(), old.claim);
        let (own, others) = self.previous_mounts(view, key, workload);

        let mut changes = BTreeMap::new();
        for old in own.iter().filter(|old| !old.is_among(&mounts) && has_data(old.claim)) {
            let ClaimMount { path, claim, .. } = *old;
            let change = match mounts.iter().find(|new| new.path == path && !new.is_among(&own)) {
                Some(new) if self.is_rollback => {
                    format!("returns to the PVC {} at {path}; what it wrote since stays in the PVC {claim}", new.claim)
                }
                Some(new) => {
                    format!("mounts the PVC {} at {path}, but its data so far is in the PVC {claim}", new.claim)
                }
                None if is_abandoned(old) => format!("no longer mounts the PVC {claim}, which has its data of {path}"),
                None => continue,
            };
            changes.insert((claim, path), change);
        }
        for old in others.iter().filter(|old| has_data(old.claim) && is_abandoned(old)) {
            let ClaimMount { path, claim, .. } = *old;
            let is_empty = match mounts.iter().find(|new| new.path == path) {
                Some(new) => !has_data(new.claim),
                None => has_mount_at(workload, path),
            };
            if is_empty {
                let change = format!("starts with a new volume at {path}, but the PVC {claim} has data of that path");
                changes.entry((claim, path)).or_insert(change);
            }
        }

        let describe = |((claim, path), change): ((&str, &str), String)| match label(workload, SERVICE_LABEL) {
            Some(service) if self.is_rollback => format!("service {service} {change}"),
            Some(service) => format!(
                "service {service} {change}; to use that data, list `{claim}:{path}` in the service's `volumes`, and \
                 add `{claim}: {{external: true}}` to the top-level `volumes`"
            ),
            None => format!("{} {change}", config_copies::label(&key.resource, key.name())),
        };
        changes.into_iter().map(describe).collect()
    }

    /// Returns the mounts that a workload has had so far. A new workload may be another one with a new name, so the second
    /// list has the mounts of all that are deleted, or that its Compose project has left behind.
    fn previous_mounts<'a>(
        &self,
        view: &'a View,
        key: &'a Key,
        workload: &Value,
    ) -> (Vec<ClaimMount<'a>>, Vec<ClaimMount<'a>>) {
        let (mut own, mut others) = (Vec::new(), Vec::new());
        if let Some(stored) = view.object(key) {
            own.extend(running_sets(view, stored).flat_map(claim_mounts));
            return (if own.is_empty() { claim_mounts(stored.value()) } else { own }, others);
        }

        let has_same = |other: &Object, name: &str| {
            label(workload, name).is_some_and(|value| other.meta.labels.get(name) == Some(value))
        };
        for resource in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS] {
            for other in view.objects(&resource, Some(key.namespace())) {
                let is_left_behind = has_same(other, PROJECT_LABEL) && !self.applied.contains_key(&other.key);
                if other.meta.controller().is_none() && (is_left_behind || self.deleted.contains(&other.key)) {
                    let found = if has_same(other, SERVICE_LABEL) { &mut own } else { &mut others };
                    found.extend(claim_mounts(other.value()));
                }
            }
        }

        // The PVCs of a Compose project outlive its workloads.
        let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(key.namespace()));
        for claim in claims.filter(|claim| has_same(claim, PROJECT_LABEL)) {
            let paths = claim.meta.annotations.get(WRITTEN_AT_ANNOTATION).unwrap_or_default().split_terminator(',');
            others.extend(paths.map(|path| ClaimMount { path, claim: claim.key.name(), is_writable: true }));
        }
        (own, others)
    }

    fn writes_to(&self, namespace: &str, claim: &str) -> bool {
        let workloads = self.applied.iter().filter(|(key, _)| key.namespace() == namespace);
        workloads.flat_map(|(_, workload)| claim_mounts(workload)).any(|it| it.claim == claim && it.is_writable)
    }
}

impl ClaimMount<'_> {
    fn is_among(&self, mounts: &[ClaimMount]) -> bool {
        mounts.iter().any(|other| other.path == self.path && other.claim == self.claim)
    }
}

fn label<'a>(workload: &'a Value, name: &str) -> Option<&'a str> {
    at(workload, "metadata.labels").get(name)?.as_str()
}

fn has_mount_at(workload: &Value, path: &str) -> bool {
    let mut mounts = containers(workload).flat_map(|container| list_at(container, "volumeMounts"));
    mounts.any(|mount| text_at(mount, "mountPath").trim_end_matches('/') == path)
}

fn claim_mounts(workload: &Value) -> Vec<ClaimMount<'_>> {
    let volumes = list_at(pod_template(workload), "spec.volumes");

    let mut mounts = Vec::new();
    for mount in containers(workload).flat_map(|container| list_at(container, "volumeMounts")) {
        let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]);
        if let Some(source) = volume.map(|volume| &volume["persistentVolumeClaim"])
            && let Some(claim) = find_text(source, "claimName")
        {
            let path = text_at(mount, "mountPath").trim_end_matches('/');
            mounts.push(ClaimMount {
                path,
                claim,
                is_writable: mount["readOnly"] != true && source["readOnly"] != true,
            });
        }
    }
    mounts
}
