//! The definition of BackupSchedules. Every cluster has it.

use copepod_api::{backups::OFF_MACHINE_CONDITION, resource::BACKUP_SCHEDULES};
use serde_json::{Value, json};

use crate::crd_parts::{column, conditions, crd};

pub(super) fn definition(name: &str) -> Value {
    let condition = |field: &str| format!(".status.conditions[?(@.type==\"BackedUp\")].{field}");
    let off_machine = format!(".status.conditions[?(@.type==\"{OFF_MACHINE_CONDITION}\")].status");
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema()},
        "additionalPrinterColumns": [
            column("Schedule", "string", ".spec.schedule", "The cron schedule"),
            column("Destination", "string", ".spec.destination", "The repository"),
            column("Volumes", "string", ".spec.volumes", "The PVCs whose data is saved"),
            column("Backed up", "string", &condition("status"), "Whether the last backup is complete"),
            column("Reason", "string", &condition("reason"), "The result of the last backup"),
            column("Last success", "date", ".status.lastSuccessfulTime", "When the last complete backup started"),
            column("Off machine", "string", &off_machine, "Whether the repository would survive the cluster's machines"),
        ],
    });
    crd(name, &BACKUP_SCHEDULES, "BackupSchedule", "Cluster", version)
}

fn schema() -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    let count = |description: &str| json!({"type": "integer", "minimum": 0, "description": description});
    let time = |description: &str| json!({"type": "string", "format": "date-time", "description": description});
    json!({
        "type": "object", "required": ["spec"],
        "description": "BackupSchedule makes the leader take backups. Create and update it with `copepod backup schedule`.",
        "properties": {
            "spec": {
                "type": "object", "required": ["schedule", "destination", "sealed"],
                "properties": {
                    "schedule": text("When to take backups, in CronJob syntax."),
                    "timeZone": text("The time zone of the schedule."),
                    "destination": text("The repository: s3://BUCKET/PREFIX, or a directory on the leader."),
                    "volumes": text("The PVCs whose data is saved: all, or a label selector. Empty for none."),
                    "keep": {"type": "integer", "minimum": 0, "description": "How many of the newest backups to keep, and of the good copies of each PVC; 0 keeps all."},
                    "keepSeconds": count("For how many seconds every backup is kept too."),
                    "keepHourly": count("For how many hours the newest backup of each is kept too."),
                    "keepDaily": count("For how many days the newest backup of each is kept too."),
                    "keepWeekly": count("For how many weeks the newest backup of each is kept too."),
                    "images": {"type": "boolean", "description": "Whether the pushed images that are in use are saved."},
                    "hookTimeoutSeconds": count("How long the hooks of one namespace may take in one backup. Without it, there is no limit."),
                    "suspend": {"type": "boolean", "description": "Stops backups. You can edit this field directly."},
                    "runRequested": text("Changing this value starts a backup. `copepod backup run` sets it to the current time."),
                    "sealed": text("The password and the S3 credentials, encrypted and bound to the other fields."),
                },
            },
            "status": {
                "type": "object",
                "properties": {
                    "active": {"type": "boolean", "description": "Whether a backup is running."},
                    "observedGeneration": {"type": "integer", "format": "int64", "description": "The generation of the spec that the last backup followed."},
                    "lastScheduleTime": time("When the last backup started."),
                    "lastSuccessfulTime": time("When the last complete backup started."),
                    "lastDataTime": time("When the last backup captured its last volume."),
                    "lastBackup": text("The id of the last backup that was written, complete or not."),
                    "coverage": {
                        "type": "object", "description": "What the backup of the last run does not protect. Absent if that run wrote none.",
                        "properties": {
                            "leftOut": {"type": "array", "items": {"type": "string"}, "description": "The data that it does not contain."},
                            "encrypted": {"type": "boolean", "description": "Whether it is encrypted. Every backup contains the CA key."},
                        },
                    },
                    "repository": text("The destination, once a backup was written to it. If its repository vanishes, backups fail."),
                    "saving": text("What a running backup is busy with, from its tenth second on."),
                    "retryTime": time("When a backup that failed for a transient reason is retried."),
                    "retries": {"type": "integer", "description": "How many retries there were since the last scheduled time."},
                    "conditions": conditions("BackedUp: the last backup has the state, its images and a consistent copy of every selected volume. OffMachine: the repository would survive the cluster's machines. RepositoryDamaged: it has damaged backups."),
                },
            },
        },
    })
}
