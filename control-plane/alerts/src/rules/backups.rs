//! The symptoms of backups: schedules that fail or are late, damaged repositories, PVCs and host paths that no schedule
//! protects, and a cluster that is a rehearsal.

use std::sync::Arc;

use copepod_api::{
    Gate, Key, Object, Resource, Timestamp,
    backups::{
        BACKUP_ANNOTATION, BACKUP_NOT_NEEDED, ClaimSelector, NO_PASSWORD_ANNOTATION, OFF_MACHINE_CONDITION,
        REHEARSAL_NOTICE, REPOSITORY_DAMAGED_CONDITION, RESTORES_NAMESPACE, SUGGESTED_DESTINATION,
        host_data::{HostData, SERVICE_KINDS, saves_host_paths},
        needs_backup,
    },
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    json::{list_at, text_at},
    resource::{BACKUP_SCHEDULES, NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    time::{self, SignedDuration, cron::Schedule},
};
use copepod_controllers::workloads::compose::host_paths;
use copepod_diagnosis::patch_command;
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;
use serde_json::{Value, json};

use super::{RECENT, Symptom};

pub(super) fn symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    if view.is_rehearsal() {
        let subject = FindingSubject::new(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE), "Namespace");
        let cure = "for a real recovery, restore production's backup again without --rehearsal";
        return vec![Symptom::new(AlertRule::REHEARSAL, subject, REHEARSAL_NOTICE.to_owned(), cure)];
    }

    let living = |resource: &Resource| view.objects(resource, None).filter(|it| !it.meta.is_terminating());
    let mut found: Vec<Symptom> = living(&BACKUP_SCHEDULES).flat_map(|it| of_schedule(it, now)).flatten().collect();
    found.extend(living(&BACKUP_SCHEDULES).filter_map(|schedule| damage(schedule)));
    found.extend(living(&BACKUP_SCHEDULES).filter_map(|schedule| missing_password(schedule)));
    let scopes: Vec<ScheduleScope<'_>> = living(&BACKUP_SCHEDULES).filter_map(|it| ScheduleScope::of(it)).collect();
    found.extend(living(&PERSISTENT_VOLUME_CLAIMS).filter_map(|claim| of_claim(claim, &scopes)));
    found.extend(of_host_paths(view, &scopes));
    found
}

/// The PVCs of a schedule.
struct ScheduleScope<'a> {
    name: &'a str,
    selector: ClaimSelector,
    protection: Protection,
    /// Whether it saves host paths, if somebody has chosen.
    host_paths: Option<bool>,
}

/// How well a schedule protects its PVCs, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Protection {
    SameMachine,
    /// The schedule has not yet reported where its directory is.
    Unproven,
    Suspended,
    Full,
}

impl Protection {
    fn of(schedule: &Value) -> Protection {
        let off_machine = condition(schedule, OFF_MACHINE_CONDITION).map(|it| it["status"] == "True");
        // A schedule of an earlier version gets the condition with its next backup.
        let is_new_directory =
            text_at(schedule, "spec.destination").starts_with('/') && text_at(schedule, "status.lastBackup").is_empty();

        match off_machine {
            _ if schedule["spec"]["suspend"] == true => Protection::Suspended,
            Some(false) => Protection::SameMachine,
            None if is_new_directory => Protection::Unproven,
            _ => Protection::Full,
        }
    }
}

impl<'a> ScheduleScope<'a> {
    /// `None` for a schedule of the state alone.
    fn of(schedule: &'a Object) -> Option<ScheduleScope<'a>> {
        let value = schedule.to_value();
        let selector = ClaimSelector::parse(text_at(&value, "spec.volumes"), None).ok()?;
        Some(ScheduleScope {
            name: schedule.key.name(),
            selector,
            protection: Protection::of(&value),
            host_paths: saves_host_paths(&value),
        })
    }

    fn has(&self, claim: &Object) -> bool {
        self.selector.is_everything()
            || self.selector.matches(claim.key.namespace(), claim.key.name(), claim.meta.labels.iter())
    }
}

/// Returns what is wrong with the best schedule of some data, and the `copepod backup` command that fixes it. A schedule
/// that fails has alerts of its own.
fn shortfall(best: Option<(Protection, &str)>) -> Option<(String, String)> {
    let off_machine = format!("schedule offsite {SUGGESTED_DESTINATION}");
    Some(match best {
        Some((Protection::Full, _)) => return None,
        Some((Protection::Suspended, name)) => {
            (format!("its data is not backed up while the schedule {name} is suspended"), format!("resume {name}"))
        }
        Some((Protection::Unproven, name)) => {
            (format!("the schedule {name} has not written a backup yet"), off_machine)
        }
        Some((Protection::SameMachine, name)) => (
            format!(
                "the schedule {name} saves its data on the same machine as the cluster, so both would be lost together"
            ),
            off_machine,
        ),
        None => ("no backup schedule saves its data".to_owned(), off_machine),
    })
}

/// Reports each service with a host path that is not protected, once.
fn of_host_paths(view: &View, schedules: &[ScheduleScope<'_>]) -> Vec<Symptom> {
    let all = host_paths::host_data(view);

    let mut found: Vec<Symptom> = Vec::new();
    for data in &all {
        let Some((message, fix)) = host_path_shortfall(view, data, schedules) else { continue };
        let Some(workload) = first_workload(view, data) else { continue };
        if found.iter().all(|symptom| symptom.source != workload.key) {
            let cure = format!("{fix}. If the data needs no backup, set `x-copepod: {{backup: false}}` on its mounts");
            let message = format!("it writes to the host path {}, and {message}", data.path);
            found.push(Symptom::new(AlertRule::VOLUME_NOT_BACKED_UP, FindingSubject::of(workload), message, &cure));
        }
    }
    found
}

/// Returns why a host path is not protected, and what to do.
fn host_path_shortfall(view: &View, data: &HostData, schedules: &[ScheduleScope<'_>]) -> Option<(String, String)> {
    let best = |choice: Option<bool>| {
        let own = schedules.iter().filter(|it| it.host_paths == choice && data.is_selected_by(&it.selector));
        own.map(|it| (it.protection, it.name)).max()
    };

    match (best(Some(true)), best(None)) {
        (None, Some((_, name))) => Some((
            format!("nobody has chosen whether the schedule {name} saves host paths"),
            format!(
                "an administrator can run `copepod backup schedule {name} --host-paths`, which uploads all their files, or \
                 pass --no-host-paths instead"
            ),
        )),
        (None, None) if best(Some(false)).is_some() => None,
        (Some(_), _) if view.level() < Gate::HostPathBackups.level() => Some((
            "host paths are not saved until the upgrade is finalized".to_owned(),
            "an administrator can run `copepod upgrade finalize`".to_owned(),
        )),
        (saving, _) => {
            let (message, command) = shortfall(saving)?;
            Some((message, format!("an administrator can run `copepod backup {command}`")))
        }
    }
}

fn first_workload<'a>(view: &'a View, data: &'a HostData) -> Option<&'a Arc<Object>> {
    let (project, service) = data.services.first()?;
    let wanted = [Some(project.as_str()), Some(service.as_str())];
    for resource in SERVICE_KINDS {
        for workload in view.objects(&resource, Some(&data.namespace)) {
            if [PROJECT_LABEL, SERVICE_LABEL].map(|label| workload.meta.labels.get(label)) == wanted {
                return Some(workload);
            }
        }
    }
    None
}

fn of_claim(claim: &Object, schedules: &[ScheduleScope<'_>]) -> Option<Symptom> {
    let best = schedules.iter().filter(|schedule| schedule.has(claim)).map(|it| (it.protection, it.name)).max();
    let (message, command) = shortfall(best).filter(|_| needs_backup(&claim.to_value()))?;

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
    let has_failed = condition(&value, "BackedUp").is_some_and(|it| it["status"] == "False");
    [has_failed.then(|| Symptom::of(AlertRule::BACKUP_FAILED, object)), too_old]
}

fn damage(schedule: &Object) -> Option<Symptom> {
    let value = schedule.to_value();
    let message = text_at(condition(&value, REPOSITORY_DAMAGED_CONDITION)?, "message").to_owned();
    let cure = "the alert ends with the schedule's next backup after the damaged backups are repaired or deleted";
    Some(Symptom::new(AlertRule::BACKUP_DAMAGED, FindingSubject::of(schedule), message, cure))
}

/// Reports a schedule whose last backup is not encrypted, unless an administrator has chosen that.
fn missing_password(schedule: &Object) -> Option<Symptom> {
    let is_chosen = schedule.meta.annotations.get(NO_PASSWORD_ANNOTATION).is_some();
    if is_chosen || schedule.to_value()["status"]["coverage"]["encrypted"] != false {
        return None;
    }

    let name = schedule.key.name();
    let message = "its backups are not encrypted, so anyone who can read them has the CA key and all Secrets";
    let fix = format!(
        "run `copepod backup schedule {name} NEW_DESTINATION --password-file FILE`, and then delete the old backups; or \
         run `copepod backup schedule {name} --no-password` to leave them unencrypted"
    );
    Some(Symptom::new(AlertRule::BACKUP_NOT_ENCRYPTED, FindingSubject::of(schedule), message.to_owned(), &fix))
}

fn condition<'a>(schedule: &'a Value, type_: &str) -> Option<&'a Value> {
    list_at(schedule, "status.conditions").iter().find(|condition| condition["type"] == type_)
}
