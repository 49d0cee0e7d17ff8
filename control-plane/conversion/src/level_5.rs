//! Level 5, of version 0.5.0: it still read two forms that only earlier releases wrote, and let replicas
//! write to one local volume without a declaration.

use std::collections::BTreeSet;

use copepod_api::{
    ClusterLevel, Key,
    json::{self, at, has, set_field},
    persistent_volumes::SHARED_ANNOTATION,
    resource::{BACKUP_SCHEDULES, CRON_JOBS, DEPLOYMENTS, PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS},
    stops::STOPPED,
};
use copepod_store::{View, writers};

use crate::{Conversion, is_founded, level_config_map};

/// The annotation that the console of version 0.3.0 wrote instead of `STOPPED`.
const STOPPED_IN_CONSOLE: &str = "copepod.io/stopped-from";

pub(crate) fn convert(view: &View, conversion: &mut Conversion) {
    rename_stops(view, conversion);
    record_repositories(view, conversion);
    declare_shared_claims(view, conversion);
}

fn rename_stops(view: &View, conversion: &mut Conversion) {
    for resource in [DEPLOYMENTS, STATEFUL_SETS, CRON_JOBS] {
        for workload in view.objects(&resource, None) {
            let Some(record) = workload.meta.annotations.get(STOPPED_IN_CONSOLE) else { continue };

            conversion.edit(workload, |value| {
                // The annotation stayed if somebody scaled the workload up.
                let is_idle = *at(value, "spec.replicas") == 0 || *at(value, "spec.suspend") == true;
                if is_idle && !workload.meta.annotations.contains_key(STOPPED) {
                    set_field(value, ["metadata", "annotations", STOPPED], record.into());
                }
                if let Some(annotations) = json::find_mut(value, "metadata.annotations") {
                    json::remove(annotations, STOPPED_IN_CONSOLE);
                }
            });
        }
    }
}

/// Version 0.2.0 did not record where a schedule's last backup went. It is the present destination, unless the spec is
/// known to have changed since.
fn record_repositories(view: &View, conversion: &mut Conversion) {
    for schedule in view.objects(&BACKUP_SCHEDULES, None) {
        let field = |path| at(schedule.value(), path);
        let observed = field("status.observedGeneration");
        let is_unchanged = observed.is_null() || observed == field("metadata.generation");

        if is_unchanged && field("status.lastBackup").is_string() && field("status.repository").is_null() {
            conversion.edit(schedule, |value| {
                set_field(value, ["status", "repository"], field("spec.destination").clone());
            });
        }
    }
}

/// Declares the local PVCs of workloads with several replicas or an autoscaler shared, so that their next pods start.
///
/// This happens only once, although the level stays for a while. A replica that is added later is no declaration.
fn declare_shared_claims(view: &View, conversion: &mut Conversion) {
    let stored = view.object(&level_config_map());
    if !is_founded(view) || stored.is_some_and(|it| has(at(it.value(), "data"), ClusterLevel::SHARED_CLAIMS_KEY)) {
        return;
    }

    let mut claims = BTreeSet::new();
    for (_, resource) in &writers::WORKLOADS {
        for workload in view.objects(resource, None).filter(|it| !writers::is_of_deployment(it)) {
            let namespace = workload.key.namespace();
            let mut own = writers::exclusive_claims(view, namespace, workload.value());
            own.retain(|claim| !writers::is_single_pod(view, namespace, claim));

            if !own.is_empty() && writers::may_have_several_replicas(view, workload) {
                claims.extend(own.into_iter().map(|claim| Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim)));
            }
        }
    }

    let mut names = Vec::new();
    for claim in claims.iter().filter_map(|key| view.object(key)) {
        conversion.edit(claim, |value| set_field(value, ["metadata", "annotations", SHARED_ANNOTATION], "true".into()));

        let name = format!("{}/{}", claim.key.namespace(), claim.key.name());
        conversion.notes.push(format!(
            "the PVC {name} is declared shared, because its workload may run several replicas; if it has a database, \
             scale that to 1 replica and remove the annotation {SHARED_ANNOTATION}"
        ));
        names.push(name);
    }
    conversion.level_data.push((ClusterLevel::SHARED_CLAIMS_KEY, names.join(" ")));
}
