//! The definition of BackupSchedules. Every cluster has it.

use serde_json::{Value, json};

use super::crds::{column, conditions};
use crate::backups::schedule::BACKUP_SCHEDULES;

pub(super) fn definition(name: &str) -> Value {
    let condition = |field: &str| format!(".status.conditions[?(@.type==\"BackedUp\")].{field}");
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
        "spec": {
            "group": BACKUP_SCHEDULES.group, "scope": "Cluster",
            "names": {"plural": BACKUP_SCHEDULES.plural, "singular": "backupschedule", "kind": "BackupSchedule"},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": schema()},
                "additionalPrinterColumns": [
                    column("Schedule", "string", ".spec.schedule", "When backups are taken"),
                    column("Destination", "string", ".spec.destination", "Where they go"),
                    column("Backed up", "string", &condition("status"), "Whether the last one is whole"),
                    column("Reason", "string", &condition("reason"), "Why"),
                    column("Last success", "date", ".status.lastSuccessfulTime", "When the last whole one began"),
                ],
            }],
        },
    })
}

fn schema() -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    let time = |description: &str| json!({"type": "string", "format": "date-time", "description": description});
    json!({
        "type": "object", "required": ["spec"],
        "description": "BackupSchedule has the leading server take backups. `copepod backup schedule` makes and changes it.",
        "properties": {
            "spec": {
                "type": "object", "required": ["schedule", "destination", "sealed"],
                "properties": {
                    "schedule": text("When, as for a CronJob."),
                    "timeZone": text("The zone of the schedule."),
                    "destination": text("The repository: s3://BUCKET/PREFIX, or a directory of the server that leads."),
                    "volumes": text("The claims whose data is saved: all, or a selector. Empty for none."),
                    "keep": {"type": "integer", "minimum": 0, "description": "How many backups stay; 0 for all."},
                    "suspend": {"type": "boolean", "description": "No backup is taken. Only this field may be edited."},
                    "sealed": text("The password and the keys of the store, encrypted and bound to the other fields."),
                },
            },
            "status": {
                "type": "object",
                "properties": {
                    "active": {"type": "boolean", "description": "Whether a backup is being taken."},
                    "observedGeneration": {"type": "integer", "format": "int64", "description": "The generation of the spec that the last backup followed."},
                    "lastScheduleTime": time("When the last backup began."),
                    "lastSuccessfulTime": time("When the last whole backup began."),
                    "lastBackup": text("The id of the last backup that was written, whole or not."),
                    "conditions": conditions("BackedUp: the last backup has all that it was to save."),
                },
            },
        },
    })
}
