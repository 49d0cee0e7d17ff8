//! Tells how a backup went, and to whom.
//!
//! The condition goes into the server's log and into alerts, so it names PVCs and nothing that is in them. The events
//! of a BackupSchedule are in the namespace `default`, whose readers get no names at all. The details about a PVC are
//! an event in its own namespace.

use std::collections::BTreeMap;

use copepod_api::{
    Object, Patch, Request, RequestAction, RequestTarget, Status, Timestamp, User, WriteOptions,
    backups::{OFF_MACHINE_CONDITION, REPOSITORY_DAMAGED_CONDITION},
    k8s_openapi::api::core::v1::Event,
    time,
};
use copepod_api::{
    json::{list_at, set_field},
    keep_first,
};
use copepod_backup::{BackupReport, SavedVolume, size_for_people};
use serde_json::{Value, json};

use crate::backups::ClusterBackups;

const USER: &str = "system:controller:backup-schedules";

/// As many problems as people read in a condition.
const PROBLEMS_MAX: usize = 5;

/// When more PVCs fail at once, the cause is not in them.
const CLAIM_EVENTS_MAX: usize = 50;

pub(super) const COMPLETED: &str = "Completed";
pub(super) const INCOMPLETE: &str = "BackupIncomplete";
pub(super) const FAILED: &str = "BackupFailed";
pub(super) const INTERRUPTED: &str = "Interrupted";
pub(super) const SUSPENDED: &str = "Suspended";

/// What a run has learned about its repository. Each condition stays until a later run learns otherwise.
pub(super) enum RepositoryFinding {
    OffMachine,
    SameMachine(String),
    Intact,
    Damaged(String),
}

impl RepositoryFinding {
    fn record(&self, conditions: &mut Vec<Value>, schedule: &Object) {
        let fields = match self {
            RepositoryFinding::OffMachine => {
                [OFF_MACHINE_CONDITION, "True", "Remote", "the repository is outside the cluster"]
            }
            RepositoryFinding::SameMachine(warning) => [OFF_MACHINE_CONDITION, "False", "SameMachine", warning],
            RepositoryFinding::Damaged(damage) => [REPOSITORY_DAMAGED_CONDITION, "True", "DamagedBackups", damage],
            RepositoryFinding::Intact => return conditions.retain(|it| it["type"] != REPOSITORY_DAMAGED_CONDITION),
        };
        set_condition(conditions, schedule, fields);
    }
}

pub(super) fn abridged(items: &[String]) -> String {
    keep_first(items, PROBLEMS_MAX).join("; ")
}

/// `the state and 3 volumes (1 application-consistent, 2 crash-consistent), with 1.2 MiB of new data; the longest
/// pause of pods was 450 ms`.
pub(super) fn summary_of(report: &BackupReport) -> String {
    let mut marks = BTreeMap::<&str, usize>::new();
    report.volumes.iter().for_each(|it| *marks.entry(it.totals.consistency().level.as_str()).or_default() += 1);
    let marks: Vec<String> = marks.iter().map(|(mark, count)| format!("{count} {mark}")).collect();
    let marks = if marks.is_empty() { String::new() } else { format!(" ({})", marks.join(", ")) };
    let new = size_for_people(report.volumes.iter().map(|volume| volume.n_new_bytes).sum());
    let images = match report.images.len() {
        0 => String::new(),
        1 => ", and 1 image".to_owned(),
        n => format!(", and {n} images"),
    };
    let volumes = if report.volumes.len() == 1 { "volume" } else { "volumes" };
    let pause = match report.volumes.iter().filter_map(|volume| volume.pause_millis).max() {
        Some(millis) => format!("; the longest pause of pods was {millis} ms"),
        None => String::new(),
    };
    format!("the state and {} {volumes}{marks}, with {new} of new data{images}{pause}", report.volumes.len())
}

/// The problems of a backup without the names of files.
pub(super) fn problems_of(report: &BackupReport) -> Vec<String> {
    let without_files = |volume: &SavedVolume| {
        let (problem, label) = (volume.problem()?, volume.label());
        let what = match () {
            () if volume.failure.is_some() => return Some(problem),
            () if volume.totals.losses.is_empty() => "is not consistent",
            () => "lacks files, or its post hook failed",
        };
        Some(format!("{label} {what} (the PVC's events say more)"))
    };
    let idle = report.idle_selector.iter().map(|selector| format!("no claim matches {selector}"));
    let images = report.images.iter().filter_map(|image| image.problem());
    idle.chain(report.volumes.iter().filter_map(without_files)).chain(images).collect()
}

/// Sets the conditions and the other fields in `status`, and records an event.
pub(super) async fn report(
    backups: &ClusterBackups,
    schedule: &Object,
    mut status: Value,
    reason: &str,
    message: &str,
    findings: &[RepositoryFinding],
) -> Result<(), Status> {
    let name = schedule.key.name();
    let holds = if reason == COMPLETED { "True" } else { "False" };
    match reason {
        COMPLETED => tracing::info!(schedule = name, "{message}"),
        _ => tracing::error!(schedule = name, "{message}"),
    }

    let mut conditions = list_at(schedule.value(), "status.conditions").to_vec();
    set_condition(&mut conditions, schedule, ["BackedUp", holds, reason, message]);
    findings.iter().for_each(|finding| finding.record(&mut conditions, schedule));

    let details = format!("see `copepod describe backupschedule {name}`");
    let public = match (reason, status["lastBackup"].as_str()) {
        (COMPLETED, Some(id)) => format!("backup {id} is complete"),
        (INCOMPLETE, Some(id)) => format!("backup {id} was written, but is not complete; {details}"),
        (FAILED, _) => format!("no backup was written; {details}"),
        _ => message.to_owned(),
    };
    set_field(&mut status, ["active"], json!(false));
    set_field(&mut status, ["saving"], Value::Null);
    if status["coverage"].is_null() {
        // The null removes the coverage of the previous run.
        set_field(&mut status, ["coverage"], Value::Null);
    }
    set_field(&mut status, ["conditions"], json!(conditions));
    update(backups, schedule, status).await?;
    let subject =
        json!({"apiVersion": "copepod.io/v1", "kind": "BackupSchedule", "name": name, "uid": schedule.meta.uid});
    record_event(backups, "default", subject, reason, &public).await;
    Ok(())
}

/// Adds or replaces a condition. `BackedUp` stays the first, where scripts read it.
fn set_condition(conditions: &mut Vec<Value>, schedule: &Object, [type_, status, reason, message]: [&str; 4]) {
    let unchanged = conditions.iter().find(|it| it["type"] == type_ && it["status"] == status);
    let now = time::rfc3339(Timestamp::now());
    let since = unchanged.and_then(|it| it["lastTransitionTime"].as_str()).unwrap_or(&now);
    let condition = json!({
        "type": type_, "status": status, "reason": reason, "message": message, "lastTransitionTime": since,
        "observedGeneration": schedule.value()["metadata"]["generation"],
    });

    conditions.retain(|it| it["type"] != type_);
    conditions.push(condition);
    conditions.sort_by_key(|it| it["type"] != "BackedUp");
}

/// Tells the owners of the PVCs of which a backup has no good copy.
pub(super) async fn report_to_claims(backups: &ClusterBackups, volumes: &[SavedVolume]) {
    let claims = volumes.iter().filter(|volume| !volume.is_host_path());
    for (volume, problem) in claims.filter_map(|it| Some((it, it.problem()?))).take(CLAIM_EVENTS_MAX) {
        let SavedVolume { namespace, name, uid, .. } = volume;
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": name, "uid": uid,
        });
        record_event(backups, namespace, claim, FAILED, &problem).await;
    }
}

/// A namespace may refuse events, and that must not keep a schedule from going on.
async fn record_event(backups: &ClusterBackups, namespace: &str, subject: Value, reason: &str, message: &str) {
    let now = Timestamp::now();
    let name = format!("{:.200}.{:x}", subject["name"].as_str().unwrap_or_default(), now.as_nanosecond());
    let at = time::rfc3339(now);
    let object = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": name, "namespace": namespace},
        "involvedObject": subject, "type": if reason == COMPLETED { "Normal" } else { "Warning" }, "reason": reason,
        "message": message, "count": 1, "firstTimestamp": at, "lastTimestamp": at,
        "source": {"component": "backup-schedules"},
    });
    let event = Request::of::<Event>(&User::system(USER), namespace, &name, "", RequestAction::Create { object });
    if let Err(status) = backups.store.submit(vec![event]).await {
        tracing::warn!(namespace, reason = status.reason(), "failed to record the event of a backup");
    }
}

/// Merges fields into the status.
pub(super) async fn update(backups: &ClusterBackups, schedule: &Object, status: Value) -> Result<(), Status> {
    let target = RequestTarget { subresource: "status".into(), ..RequestTarget::of(schedule.key.clone(), "v1") };
    let patch = Patch::Merge(json!({"metadata": {"uid": schedule.meta.uid}, "status": status}));
    let options = WriteOptions { field_manager: USER.to_owned(), ..WriteOptions::default() };
    let request = Request { user: User::system(USER), target, action: RequestAction::Patch { patch }, options };
    backups.store.submit(vec![request]).await.map(drop)
}
