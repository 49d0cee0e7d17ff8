//! The symptoms of backups: schedules that fail or are late, and PVCs that no schedule saves.

use copepod_api::{
    Object, Resource, Timestamp,
    backups::{BACKUP_ANNOTATION, BACKUP_NOT_NEEDED, ClaimSelector, needs_backup},
    json::{list_at, text_at},
    resource::{BACKUP_SCHEDULES, PERSISTENT_VOLUME_CLAIMS},
    time::{self, SignedDuration, cron::Schedule},
};
use copepod_diagnosis::patch_command;
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;
use serde_json::json;

use super::{RECENT, Symptom};

pub(super) fn symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let living = |resource: &Resource| view.objects(resource, None).filter(|it| !it.meta.is_terminating());
    let mut found: Vec<Symptom> = living(&BACKUP_SCHEDULES).flat_map(|it| of_schedule(it, now)).flatten().collect();
    let scopes: Vec<ScheduleScope<'_>> = living(&BACKUP_SCHEDULES).filter_map(|it| ScheduleScope::of(it)).collect();
    found.extend(living(&PERSISTENT_VOLUME_CLAIMS).filter_map(|claim| of_claim(claim, &scopes)));
    found
}

/// The PVCs of a schedule.
struct ScheduleScope<'a> {
    name: &'a str,
    selector: ClaimSelector,
    is_suspended: bool,
}

impl<'a> ScheduleScope<'a> {
    /// `None` for a schedule of the state alone.
    fn of(schedule: &'a Object) -> Option<ScheduleScope<'a>> {
        let value = schedule.to_value();
        let selector = ClaimSelector::parse(text_at(&value, "spec.volumes"), None).ok()?;
        Some(ScheduleScope { name: schedule.key.name(), selector, is_suspended: value["spec"]["suspend"] == true })
    }

    fn has(&self, claim: &Object) -> bool {
        self.selector.is_everything()
            || self.selector.matches(claim.key.namespace(), claim.key.name(), claim.meta.labels.iter())
    }
}

/// A schedule that selects the PVC and fails has alerts of its own.
fn of_claim(claim: &Object, schedules: &[ScheduleScope<'_>]) -> Option<Symptom> {
    let own = || schedules.iter().filter(|schedule| schedule.has(claim));
    if own().any(|schedule| !schedule.is_suspended) || !needs_backup(&claim.to_value()) {
        return None;
    }
    let (message, command) = match own().next() {
        Some(ScheduleScope { name, .. }) => {
            (format!("its data is not backed up while the schedule {name} is suspended"), format!("resume {name}"))
        }
        None => ("no backup schedule saves its data".to_owned(), "schedule nightly /backups/".to_owned()),
    };
    let exempt =
        patch_command(&claim.key, &json!({"metadata": {"annotations": {BACKUP_ANNOTATION: BACKUP_NOT_NEEDED}}}));
    let cure =
        format!("an administrator can run `copepod backup {command}`. If the data needs no backup, run `{exempt}`");
    Some(Symptom::new(AlertRule::VOLUME_NOT_BACKED_UP, FindingSubject::of(claim), message, &cure))
}

fn of_schedule(object: &Object, now: Timestamp) -> [Option<Symptom>; 2] {
    // A custom resource, which has no Rust type.
    let value = object.to_value();
    let spec = &value["spec"];
    if spec["suspend"] == true {
        return [None, None];
    }
    let last = text_at(&value, "status.lastSuccessfulTime").parse::<Timestamp>().ok();
    // A backup has until the one after it is due, but no more than six hours.
    let deadline = || {
        let (schedule, zone) =
            (Schedule::parse_stored(text_at(spec, "schedule")).ok()?, time::zone(text_at(spec, "timeZone")).ok()?);
        let due = schedule.next(last.or(object.meta.creation_timestamp)?, &zone)?;
        let grace = schedule.next(due, &zone)?.duration_since(due).clamp(RECENT, SignedDuration::from_hours(6));
        due.checked_add(grace).ok()
    };
    // A schedule that finds a time in the future takes a backup at once, which replaces that time if it succeeds.
    let is_undated = last.or(object.meta.creation_timestamp).is_some_and(|at| time::is_future(at, now))
        && value["status"]["active"] != true;
    let too_old = (is_undated || deadline().is_some_and(|deadline| now > deadline)).then(|| {
        let message = last.map_or("it has never completed a backup".to_owned(), |last| {
            format!("its last complete backup started at {}", time::rfc3339(last))
        });
        let cure = format!("`copepod why backupschedule/{}` shows the cause", object.key.name());
        Symptom::new(AlertRule::BACKUP_TOO_OLD, FindingSubject::of(object), message, &cure)
    });
    let has_failed =
        list_at(&value, "status.conditions").iter().any(|it| it["type"] == "BackedUp" && it["status"] == "False");
    [has_failed.then(|| Symptom::of(AlertRule::BACKUP_FAILED, object)), too_old]
}
