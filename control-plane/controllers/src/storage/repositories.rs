//! The backup repository that cures name.

use copepod_api::{Key, Object, Timestamp, backups::S3_SCHEME, json::text_at, resource::BACKUP_SCHEDULES, shell_word};
use copepod_store::View;

/// That of the schedule that has saved volumes last, among those that the reader may read.
pub fn latest_with_volumes(view: &View, may_read: &dyn Fn(&Key) -> bool) -> Option<String> {
    let schedules = view.objects(&BACKUP_SCHEDULES, None).filter(|schedule| may_read(&schedule.key));
    let (_, repository) = schedules.filter_map(|schedule| repository_of(schedule)).max()?;
    Some(repository)
}

/// Returns the command that restores one PVC. `copepod volume restore` only reads the repositories of schedules.
pub fn restore_command(view: &View, namespace: &str, claim: &str) -> String {
    if latest_with_volumes(view, &|_| true).is_some() {
        format!("copepod volume restore {claim} -n {namespace}")
    } else {
        format!("copepod restore BACKUP -n {namespace} --volumes metadata.name={claim}")
    }
}

/// Returns a quoted `copepod restore` command for a hint. Without a schedule, only the user knows the repository.
///
/// A repository in S3 always has a password. Whether a directory has one is sealed in its schedule.
pub fn restore_hint(repository: Option<&str>, arguments: &str) -> String {
    let place = repository.map_or_else(|| "BACKUP".to_owned(), shell_word);
    if repository.is_some_and(|it| it.starts_with(S3_SCHEME)) {
        format!("`copepod restore {place} --password-file FILE {arguments}`")
    } else {
        format!("`copepod restore {place} {arguments}` (with --password-file for an encrypted backup)")
    }
}

/// With the time of its last complete backup.
fn repository_of(schedule: &Object) -> Option<(Option<Timestamp>, String)> {
    let value = schedule.to_value();
    let saves_volumes = !text_at(&value, "spec.volumes").is_empty();
    let last = text_at(&value, "status.lastSuccessfulTime").parse().ok();
    saves_volumes.then(|| (last, text_at(&value, "spec.destination").to_owned()))
}
