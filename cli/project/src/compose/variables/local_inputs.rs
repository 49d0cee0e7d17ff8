//! Finds what an apply would take from this machine alone, although no argument asks for it.
//!
//! Compose reads an override file and the shell implicitly. A developer's checkout has both, and they are meant for
//! development. A project with stored variables is deployed from several machines, so a new override file is
//! refused. A new variable is only listed, because that is also how CI passes one.

use std::{collections::BTreeSet, path::Path};

use copepod_compose::{ComposeHost, VariablesByService};

use super::judgement::{RunningVariables, references};
use crate::{
    ProjectError,
    compose::{recording::ProjectRecording, stored::StoredProject},
};

/// Fails if neither Git nor the live release has one of these override files.
pub fn check_overrides(
    overrides: &[String],
    project: &StoredProject,
    machine: &dyn ComposeHost,
) -> Result<(), ProjectError> {
    // The recorded names are relative to the working directory of whoever applied them.
    let released = project.recording.iter().flat_map(|recording| &recording.files);
    let released: Vec<_> = released.map(|(name, _)| Path::new(name).file_name()).collect();

    for name in overrides {
        let path = Path::new(name);
        if !released.contains(&path.file_name()) && !machine.is_shared_file(path) {
            let message = format!("this apply would include {name}, which neither Git nor the live release has");
            return Err(ProjectError::new(message)
                .hint("nothing was changed; pass each file to deploy with -f, with or without this one"));
        }
    }
    Ok(())
}

/// Returns a note if services would get variables from the shell that the live release did not take from a shell.
pub fn shell_note(
    read: &ProjectRecording,
    project: &StoredProject,
    running: &RunningVariables,
    next: &VariablesByService,
) -> Option<String> {
    let referenced: BTreeSet<&str> = next.values().flat_map(|service| references(service).into_keys()).collect();

    let mut names = Vec::new();
    for (name, value) in &read.environment {
        let is_released = running.has(name, value)
            || project.recording.as_ref().is_some_and(|released| released.environment.contains_key(name));

        // Every shell sets PWD, and paths within a project become the same objects in each checkout.
        if referenced.contains(name.as_str()) && !is_released && name != "PWD" {
            names.push(name.as_str());
        }
    }
    if names.is_empty() {
        return None;
    }

    Some(format!("note: this apply takes {} from this shell, unlike the live release", names.join(", ")))
}
