//! Level 5, of version 0.5.0: it still read two forms that only earlier releases wrote.

use copepod_api::{
    json::{self, at, set_field},
    resource::{BACKUP_SCHEDULES, CRON_JOBS, DEPLOYMENTS, STATEFUL_SETS},
    stops::STOPPED,
};
use copepod_store::View;

use crate::Conversion;

/// The annotation that the console of version 0.3.0 wrote instead of `STOPPED`.
const STOPPED_IN_CONSOLE: &str = "copepod.io/stopped-from";

pub(crate) fn convert(view: &View, conversion: &mut Conversion) {
    rename_stops(view, conversion);
    record_repositories(view, conversion);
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
