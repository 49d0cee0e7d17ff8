//! Gives the Compose files of a command the name of the project that they continue.

use std::collections::BTreeMap;

use crate::{
    Decided, ProjectError,
    compose::ProjectInput,
    facts::{ProjectFacts, together},
    identity::{ProjectBasis, ProjectClues, identify},
};

/// Names the project, and returns a notice if the user may not expect the choice. In a directory without a main file,
/// it is the project whose live release was made from one of the files.
pub(super) fn select_project(
    project: &mut ProjectInput,
    clues: &ProjectClues<'_>,
    facts: &ProjectFacts,
) -> Decided<Option<String>> {
    let examined = project.candidates().into_iter().map(|mut candidate| -> Decided<_> {
        let notice = follow_clone(&mut candidate, clues, facts)?;
        candidate.read_stored(clues.namespace, facts)?;
        Ok(project.is_source_of(&candidate, facts)?.then(|| (candidate.label(), (candidate, notice))))
    });
    let mut released: BTreeMap<_, _> = together(examined)?.into_iter().flatten().collect();

    if released.len() > 1 {
        let names = Vec::from_iter(released.into_keys()).join(", ");
        let error = ProjectError::new(format!("the Compose files here belong to several projects: {names}"));
        return Err(error.hint("select one with -f FILE or --project-name").into());
    }
    if let Some((_, (candidate, notice))) = released.pop_first() {
        project.continue_candidate(&candidate);
        return Ok(notice);
    }
    if !project.needs_release {
        return follow_clone(project, clues, facts);
    }

    let files = Vec::from_iter(project.recording.files.iter().map(|(name, _)| name.trim_start_matches("./")));
    let error = ProjectError::new(format!(
        "the working directory has no compose.yaml, and its project has no release of {} in namespace {}",
        files.join(" or "),
        clues.namespace
    ));
    Err(error.hint("pass -f FILE for the first apply, or select an existing project with -n or --project-name").into())
}

/// Renames a project that another checkout has applied, and returns the notice about that.
fn follow_clone(project: &mut ProjectInput, clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<String>> {
    let Some(identity) = identify(&ProjectClues { compose: Some(&*project), ..*clues }, facts)? else {
        return Ok(None);
    };
    if let ProjectBasis::Clone(name) = &identity.basis {
        project.recording.name.clone_from(name);
        project.recording.is_clone = true;
    }
    Ok(identity.notice())
}
