//! Finds the Compose projects that a clone in a folder with another name may continue.
//!
//! A wrong match would change or delete another application, so a project is left out whenever there is doubt.

use std::path::Path;

use copepod_compose::{ComposeProject, is_named_after_directory, project_label};

use super::{
    ProjectBasis, ProjectClues, ProjectIdentity,
    evidence::{PathEvidence, RepositoryEvidence},
};
use crate::{
    Decided,
    compose::{recording::ProjectRecording, stored::StoredProject},
    facts::{PathKind, ProjectFacts},
};

/// Returns the only project that was applied from this Compose file in another checkout, and named after its folder.
/// There is none unless this folder is the top of a repository and has no releases of its own.
pub(super) fn of_clone(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let Some(here) = clues.compose.filter(|here| here.has_default_name) else { return Ok(None) };
    let Some(top) = here.directory() else { return Ok(None) };
    if facts.path(&top.join(".git"))? == PathKind::Missing {
        return Ok(None);
    }
    let Some(histories) = facts.histories(clues.namespace)?.filter(|all| !all.contains_key(&here.label())) else {
        return Ok(None);
    };

    let evidence = RepositoryEvidence::read(Some(top), Some(histories), facts)?;

    let mut originals = Vec::new();
    for (name, history) in histories {
        let has_services = history.live().is_some_and(|live| live.spec.objects.iter().any(|it| !it.service.is_empty()));
        if !has_services || evidence.of(name) != PathEvidence::SameRepository {
            continue;
        }

        let stored = match StoredProject::read(clues.namespace, name, facts) {
            Err(error) if error.is_forbidden() => return Ok(None),
            stored => stored?,
        };
        if let Some(original) = &stored.recording
            && has_folder_name(original)
            && !may_be_of_other_file(original, &here.recording, facts)?
            && here.shares_services(&stored)
        {
            originals.push(original.name.clone());
        }
    }

    let [name] = &originals[..] else { return Ok(None) };
    Ok(Some(ProjectIdentity::new(project_label(name), ProjectBasis::Clone(name.clone()))))
}

/// Returns whether a released project got its name from a folder.
fn has_folder_name(released: &ProjectRecording) -> bool {
    if released.is_clone {
        return true;
    }

    let unnamed = ComposeProject { name: None, ..released.described() };
    project_label(file_name(&released.directory)) == project_label(&released.name)
        && is_named_after_directory(&unnamed, released)
}

/// Returns whether another Compose file in the repository of `here` may be that of a released project.
fn may_be_of_other_file(released: &ProjectRecording, here: &ProjectRecording, facts: &ProjectFacts) -> Decided<bool> {
    let top = Path::new(&here.directory);
    if main_file(released) != main_file(here) && facts.path(&top.join(main_file(released)))? == PathKind::File {
        return Ok(true);
    }

    // Git does not list the files of an ignored directory.
    if released.directory != here.directory && Path::new(&released.directory).starts_with(top) {
        return Ok(true);
    }

    let others = facts.compose_projects.get(top.to_owned())?;
    Ok(others.as_ref().is_none_or(|others| others.contains(&project_label(&released.name))))
}

fn main_file(recording: &ProjectRecording) -> &str {
    recording.files.first().map_or("", |(path, _)| file_name(path))
}

/// Returns the last component of a path that may have been recorded on another operating system.
fn file_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}
