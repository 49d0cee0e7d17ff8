//! Which claims the templates of workloads mount together.
//!
//! Pods alone do not show which volumes belong together: a CronJob has no pod between its runs, and a stopped service
//! has none at all. Their next pods still need all of their volumes on one node.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Object, Resource,
    json::{list_at, text_at},
    resource::{
        CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PERSISTENT_VOLUME_CLAIMS, REPLICA_SETS, REPLICATION_CONTROLLERS,
        STATEFUL_SETS,
    },
};
use copepod_store::View;
use serde_json::Value;

const WORKLOADS: [Resource; 7] =
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, REPLICA_SETS, REPLICATION_CONTROLLERS, JOBS, CRON_JOBS];

/// For each pod that the workloads of a namespace can create, the names of its claims.
pub(crate) struct ClaimSets(Vec<BTreeSet<String>>);

impl ClaimSets {
    pub fn of(view: &View, namespace: &str) -> ClaimSets {
        let mut sets = Vec::new();
        for resource in &WORKLOADS {
            for workload in view.objects(resource, Some(namespace)) {
                if may_mount_claims(workload) && can_create_pods(workload) {
                    sets.extend(sets_of_workload(view, workload));
                }
            }
        }
        ClaimSets(sets)
    }

    /// Lists the claims of every template that mounts this claim, including the claim itself.
    pub fn mounted_with(&self, claim: &str) -> impl Iterator<Item = &String> {
        self.0.iter().filter(move |set| set.contains(claim)).flatten()
    }
}

/// Searches the workload's text, so that most workloads need not be decoded.
fn may_mount_claims(workload: &Object) -> bool {
    let bytes = workload.bytes();
    std::str::from_utf8(&bytes).is_ok_and(|text| text.contains("claimName") || text.contains("volumeClaimTemplates"))
}

/// Whether the template is still in use. A finished Job and an old revision of a Deployment are only records.
fn can_create_pods(workload: &Object) -> bool {
    if workload.meta.is_terminating() {
        return false;
    }
    if workload.key.resource == REPLICA_SETS && workload.meta.controller().is_some() {
        return workload.value()["spec"]["replicas"] != 0;
    }
    workload.key.resource != JOBS || !list_at(workload.value(), "status.conditions").iter().any(ends_job)
}

fn ends_job(condition: &Value) -> bool {
    matches!(text_at(condition, "type"), "Complete" | "Failed") && text_at(condition, "status") == "True"
}

/// Returns the set of the pod template and, for a StatefulSet, one set for each ordinal that has claims.
fn sets_of_workload(view: &View, workload: &Object) -> Vec<BTreeSet<String>> {
    let volumes = if workload.key.resource == CRON_JOBS {
        list_at(workload.value(), "spec.jobTemplate.spec.template.spec.volumes")
    } else {
        list_at(workload.value(), "spec.template.spec.volumes")
    };
    let claim_templates = list_at(workload.value(), "spec.volumeClaimTemplates");
    let claim_templates: Vec<&str> = claim_templates.iter().map(|it| text_at(it, "metadata.name")).collect();

    let mut shared = BTreeSet::new();
    for volume in volumes {
        let claim = text_at(volume, "persistentVolumeClaim.claimName");
        // A claim template replaces the volume of the same name.
        if !claim.is_empty() && !claim_templates.contains(&text_at(volume, "name")) {
            shared.insert(claim.to_owned());
        }
    }

    let mut by_ordinal: BTreeMap<u32, BTreeSet<String>> = BTreeMap::new();
    for template in &claim_templates {
        let prefix = format!("{template}-{}-", workload.key.name());
        for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(workload.key.namespace())) {
            let name = claim.key.name();
            if let Some(ordinal) = name.strip_prefix(&prefix).and_then(|rest| rest.parse::<u32>().ok()) {
                // The set includes the ordinal's deleted claims, which a restore may create again.
                let names = claim_templates.iter().map(|other| format!("{other}-{}-{ordinal}", workload.key.name()));
                by_ordinal.entry(ordinal).or_insert_with(|| shared.clone()).extend(names);
            }
        }
    }

    by_ordinal.into_values().chain([shared]).collect()
}
