//! PVCs that look backed up, although their backups would be lost with the machine.

use copepod_api::{
    Object,
    backups::{ClaimSelector, OFF_MACHINE_CONDITION, SUGGESTED_DESTINATION, needs_backup},
    json::{list_at, text_at},
    resource::BACKUP_SCHEDULES,
};
use copepod_problems::{Cause, Finding};
use serde_json::Value;

use crate::inquiry::Inquiry;

/// Reports a PVC whose schedules all write to the cluster's own machines. It reveals no schedule or destination.
pub fn explain(inquiry: &mut Inquiry<'_>, claim: &Object) {
    let schedules = inquiry.view.objects(&BACKUP_SCHEDULES, None).map(|schedule| schedule.value());
    let own: Vec<&Value> = schedules.filter(|schedule| saves(schedule, claim)).collect();
    if own.is_empty() || !own.into_iter().all(is_on_same_machine) || !needs_backup(&claim.to_value()) {
        return;
    }

    let message = "its backups are on the same machine as the cluster, and would be lost with it";
    let cure = format!("an administrator can run `copepod backup schedule offsite {SUGGESTED_DESTINATION}`");
    inquiry.findings.push(Finding::new(Cause::Condition, claim, message).cure(cure));
}

fn saves(schedule: &Value, claim: &Object) -> bool {
    let selector = ClaimSelector::parse(text_at(schedule, "spec.volumes"), None);
    schedule["spec"]["suspend"] != true
        && selector.is_ok_and(|it| it.matches(claim.key.namespace(), claim.key.name(), claim.meta.labels.iter()))
}

fn is_on_same_machine(schedule: &Value) -> bool {
    let mut conditions = list_at(schedule, "status.conditions").iter();
    conditions.any(|condition| condition["type"] == OFF_MACHINE_CONDITION && condition["status"] == "False")
}
