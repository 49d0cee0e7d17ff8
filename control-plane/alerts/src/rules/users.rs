//! The symptom of users whom a restore has suspended.

use copepod_api::{
    Key,
    backups::RESTORES_NAMESPACE,
    join_first,
    resource::NAMESPACES,
    suspensions::{REVOCATIONS, suspensions},
};
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;

use super::Symptom;

const NAMES_MAX: usize = 10;

pub(super) fn symptom(view: &View) -> Option<Symptom> {
    let suspended = suspensions(view.objects(&REVOCATIONS, None).map(|it| it.value()));
    if suspended.is_empty() {
        return None;
    }

    let names = join_first(&Vec::from_iter(suspended.into_keys()), NAMES_MAX);
    let message = format!("a restore has suspended {names}, because they may have been removed after the backup");
    let fix = "check `copepod user list`, and then run `copepod user resume NAME…` or `copepod user remove NAME`";
    let subject = FindingSubject::new(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE), "Namespace");
    Some(Symptom::new(AlertRule::USERS_SUSPENDED, subject, message, fix))
}
