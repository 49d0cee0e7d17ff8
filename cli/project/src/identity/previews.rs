//! Finds the project whose volumes and variables a preview has copied.
//!
//! A Compose file without `name` is named after its folder, which a CI runner chooses. Under another name than in the
//! parent, the preview would start with an empty database beside the copied one.

use std::collections::BTreeSet;

use copepod_api::{
    compose::PROJECT_LABEL,
    json::{at, text_at},
    releases::VARIABLES_PREFIX,
    resource::{PERSISTENT_VOLUME_CLAIMS, SECRETS},
};

use super::{ProjectBasis, ProjectClues, ProjectIdentity};
use crate::{
    Decided, ProjectError,
    facts::{ProjectFacts, together},
};

pub(super) fn of_parent(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let Some(here) = clues.compose.filter(|here| here.has_default_name) else { return Ok(None) };
    if facts.preview_host(clues.namespace)?.is_none() {
        return Ok(None);
    }

    let lists = [PERSISTENT_VOLUME_CLAIMS, SECRETS].into_iter().map(|it| facts.list(&it, clues.namespace, None));
    let mut copied = BTreeSet::new();
    for object in together(lists)?.into_iter().flatten().flatten() {
        let of_variables = text_at(object, "metadata.name").strip_prefix(VARIABLES_PREFIX);
        copied.extend(of_variables.and_then(|name| name.split('.').next()));
        copied.extend(at(object, "metadata.labels")[PROJECT_LABEL].as_str());
    }
    if copied.contains(here.label().as_str()) {
        return Ok(None);
    }

    match Vec::from_iter(copied)[..] {
        [] => Ok(None),
        [only] => Ok(Some(ProjectIdentity::new(only.to_owned(), ProjectBasis::Clone(only.to_owned())))),
        ref several => {
            let message = format!("this preview has the data of several projects: {}", several.join(", "));
            Err(ProjectError::new(message)
                .hint("select one with `name:` in the Compose file, or --project-name")
                .into())
        }
    }
}
