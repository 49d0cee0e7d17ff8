//! Makes the cures that restore a backup complete, so that they can be run as printed.

use copepod_api::{Object, Timestamp, json::text_at, resource::BACKUP_SCHEDULES};

use crate::inquiry::Inquiry;

/// How a cure is written where the repository is not known.
const ANY_REPOSITORY: &str = "copepod restore BACKUP ";

/// Names the repository of the schedule that has saved volumes last, if the reader may know it.
pub fn name_repository(inquiry: &mut Inquiry<'_>) {
    if !inquiry.findings.iter().flat_map(|finding| &finding.cures).any(|cure| cure.contains(ANY_REPOSITORY)) {
        return;
    }
    let schedules = inquiry.view.objects(&BACKUP_SCHEDULES, None).filter(|it| (inquiry.may_read)(&it.key));
    let Some((_, repository)) = schedules.filter_map(|it| repository_of(it)).max() else { return };
    let command = format!("copepod restore {} ", quoted(&repository));
    for cure in inquiry.findings.iter_mut().flat_map(|finding| &mut finding.cures) {
        *cure = cure.replace(ANY_REPOSITORY, &command);
    }
}

/// With the time of its last complete backup.
fn repository_of(schedule: &Object) -> Option<(Option<Timestamp>, String)> {
    let value = schedule.to_value();
    let saves_volumes = !text_at(&value, "spec.volumes").is_empty();
    let last = text_at(&value, "status.lastSuccessfulTime").parse().ok();
    saves_volumes.then(|| (last, text_at(&value, "spec.destination").to_owned()))
}

/// As one word of a POSIX shell.
fn quoted(word: &str) -> String {
    match word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-:".contains(it)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
