//! Finds the Compose projects that a clone in a folder with another name may continue.
//!
//! A wrong match would change or delete another application, so a project is left out whenever there is doubt.

use std::path::Path;

use copepod_compose::{ComposeProject, is_compose, is_named_after_directory, project_label, project_name};

use super::{
    compose::Machine, continuation::PathEvidence, owners::repository_evidence, recording::ProjectRecording,
    stored_project::StoredProject,
};
use crate::{client::Client, error::CliResult, limited_input, releases, server_limits::ServerLimits};

/// Returns the projects that were applied from this Compose file in another checkout, and named after its folder.
/// There are none unless `here` is the top of a repository and has no releases of its own.
pub async fn originals(client: &Client, namespace: &str, here: &ProjectRecording) -> CliResult<Vec<StoredProject>> {
    let top = Path::new(&here.directory);
    if !top.join(".git").exists() || !ServerLimits::of(client).await?.is_some_and(|limits| limits.keeps_releases) {
        return Ok(Vec::new());
    }

    let histories = match releases::histories(client, namespace).await {
        Err(error) if error.is_forbidden() => return Ok(Vec::new()),
        histories => histories?,
    };
    if histories.contains_key(&project_label(&here.name)) {
        return Ok(Vec::new());
    }

    let mut originals = Vec::new();
    for (name, history) in &histories {
        let has_services = history.live().is_some_and(|live| live.spec.objects.iter().any(|it| !it.service.is_empty()));
        if !has_services || repository_evidence(Some(top), Some(history)) != PathEvidence::SameRepository {
            continue;
        }

        let stored = match StoredProject::read(client, namespace, name).await {
            Err(error) if error.is_forbidden() => return Ok(Vec::new()),
            stored => stored?,
        };
        if stored.recording.as_ref().is_some_and(|it| has_folder_name(it) && !may_be_of_other_file(it, here)) {
            originals.push(stored);
        }
    }
    Ok(originals)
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
fn may_be_of_other_file(released: &ProjectRecording, here: &ProjectRecording) -> bool {
    let top = Path::new(&here.directory);
    if main_file(released) != main_file(here) && top.join(main_file(released)).is_file() {
        return true;
    }

    // Git does not list the files of an ignored directory.
    if released.directory != here.directory && Path::new(&released.directory).starts_with(top) {
        return true;
    }

    let words = ["ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.yaml", "*.yml"];
    let Some(listed) = releases::git(top, &words) else { return true };
    let label = project_label(&released.name);
    listed.split_terminator('\0').filter_map(|path| project_of(&top.join(path))).any(|other| other == label)
}

/// Returns the label of a file's project, if it is a Compose file.
fn project_of(path: &Path) -> Option<String> {
    let text = limited_input::read_text_file(path).ok().filter(|text| is_compose(text))?;
    let directory = path.parent()?.to_owned();
    let project = ComposeProject { files: vec![("", text.as_str())], directory, ..ComposeProject::default() };
    let name = project_name(&project, &Machine { only: None })?;
    Some(project_label(&name))
}

fn main_file(recording: &ProjectRecording) -> &str {
    recording.files.first().map_or("", |(path, _)| file_name(path))
}

/// Returns the last component of a path that may have been recorded on another operating system.
fn file_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}
