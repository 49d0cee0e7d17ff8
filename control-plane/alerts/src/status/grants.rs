//! Lists the grants whose subjects can become root on the nodes. They are problems, but send no alert.

use std::collections::BTreeMap;

use copepod_access::{GrantExposure, PodGrant};
use copepod_api::compose::networks::ENFORCED_LEVEL_LABEL;
use copepod_problems::{AlertRule, AlertSeverity, FindingSubject};

use super::StatusQuestion;
use crate::{open_alerts::OpenAlert, rules::Symptom};

pub(super) const UNCONFINED_ROLE: AlertRule =
    AlertRule { name: "UnconfinedRole", severity: AlertSeverity::Warning, wait: 0 };

/// Returns one problem for each binding that the user may read.
pub(super) fn unconfined(question: &StatusQuestion<'_>) -> Vec<OpenAlert> {
    let mut found = BTreeMap::new();
    for grant in PodGrant::all(question.view).into_iter().filter(PodGrant::is_for_people) {
        let namespace = grant.binding.namespace();
        if question.namespace.is_some_and(|asked| asked != namespace) || !(question.may_read)(&grant.binding) {
            continue;
        }
        let (Some(exposure), Some(binding)) = (grant.exposure(question.view), question.view.object(&grant.binding))
        else {
            continue;
        };

        let fix = match exposure {
            GrantExposure::NoLevel => {
                format!("run `copepod label namespace/{namespace} {ENFORCED_LEVEL_LABEL}=baseline`")
            }
            _ => "delete the binding, and grant edit or admin in the application's namespace".to_owned(),
        };
        let fix = format!("{fix}; if that access is intended, run `{}`", grant.command_to_allow());
        let message = format!("{} can become root on the nodes, because {exposure}", grant.subject());

        let symptom = Symptom::new(UNCONFINED_ROLE, FindingSubject::of(binding), message, &fix);
        let since = binding.meta.creation_timestamp.unwrap_or(question.now);
        found.entry(grant.binding.clone()).or_insert_with(|| OpenAlert::waiting(&symptom, since));
    }
    found.into_values().collect()
}
