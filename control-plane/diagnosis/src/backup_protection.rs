//! PVCs that look backed up, although their backups would be lost with the machine.

use copepod_api::{
    Object,
    backups::{ClaimSelector, OFF_MACHINE_CONDITION, SUGGESTED_DESTINATION, needs_backup},
    json::{list_at, text_at},
    resource::BACKUP_SCHEDULES,
};
use copepod_problems::{Cause, Finding};
use copepod_store::View;
use serde_json::Value;

use crate::inquiry::Inquiry;

/// Reports a PVC whose only backups are on the cluster's own machines. It reveals no schedule or destination.
pub fn explain(inquiry: &mut Inquiry<'_>, claim: &Object) {
    if !is_backed_up_only_locally(inquiry.view, claim) {
        return;
    }

    let message = "its backups are on the same machine as the cluster, and would be lost with it";
    let cure = format!("an administrator can run `copepod backup schedule offsite {SUGGESTED_DESTINATION}`");
    inquiry.findings.push(Finding::new(Cause::Condition, claim, message).cure(cure));
}

/// Returns whether a PVC needs a backup, and has backups only on the cluster's own machines.
pub fn is_backed_up_only_locally(view: &View, claim: &Object) -> bool {
    let schedules = view.objects(&BACKUP_SCHEDULES, None).map(|schedule| schedule.value());
    let own: Vec<&Value> = schedules.filter(|schedule| saves(schedule, claim)).collect();
    has_only_local_backups(&own) && needs_backup(&claim.to_value())
}

fn saves(schedule: &Value, claim: &Object) -> bool {
    let selector = ClaimSelector::parse(text_at(schedule, "spec.volumes"), None);
    schedule["spec"]["suspend"] != true
        && selector.is_ok_and(|it| it.matches(claim.key.namespace(), claim.key.name(), claim.meta.labels.iter()))
}

fn has_only_local_backups(schedules: &[&Value]) -> bool {
    let has_local = schedules.iter().any(|schedule| is_on_same_machine(schedule));
    has_local && !schedules.iter().any(|schedule| protects(schedule))
}

/// Whether a schedule has completed a backup that would survive the cluster's machines.
fn protects(schedule: &Value) -> bool {
    let is_current = text_at(schedule, "status.repository") == text_at(schedule, "spec.destination");

    is_current && !text_at(schedule, "status.lastSuccessfulTime").is_empty() && !is_on_same_machine(schedule)
}

fn is_on_same_machine(schedule: &Value) -> bool {
    let mut conditions = list_at(schedule, "status.conditions").iter();
    conditions.any(|condition| condition["type"] == OFF_MACHINE_CONDITION && condition["status"] == "False")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_completed_backup_elsewhere_ends_the_warning() {
        let time = "2026-01-01T00:00:00Z";
        let local = json!({"status": {"conditions": [{"type": "OffMachine", "status": "False"}]}});
        let remote = json!([{"type": "OffMachine", "status": "True"}]);

        for (status, warns) in [
            (json!({}), true),
            (json!({"conditions": remote}), true),
            (json!({"conditions": remote, "repository": "s3://b", "lastBackup": "incomplete"}), true),
            (json!({"conditions": remote, "repository": "/previous", "lastSuccessfulTime": time}), true),
            (json!({"conditions": remote, "repository": "s3://b", "lastSuccessfulTime": time}), false),
            (json!({"repository": "s3://b", "lastSuccessfulTime": time}), false),
        ] {
            let offsite = json!({"spec": {"destination": "s3://b"}, "status": status});
            assert_eq!(has_only_local_backups(&[&local, &offsite]), warns, "{offsite}");
            assert!(!has_only_local_backups(&[&offsite]), "{offsite}");
        }
    }
}
