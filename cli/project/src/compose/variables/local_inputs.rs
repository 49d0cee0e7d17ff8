//! Finds what an apply would take from this machine alone, although no argument asks for it.
//!
//! Compose reads the shell implicitly, and a developer's shell is meant for development. A project with stored
//! variables is deployed from several machines, so a new variable is listed. It is not refused, because that is how CI
//! passes one.

use std::collections::BTreeSet;

use copepod_compose::VariablesByService;

use super::judgement::{RunningVariables, references};
use crate::compose::{recording::ProjectRecording, stored::StoredProject};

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
        let is_released = project.recording.as_ref().is_some_and(|released| released.environment.contains_key(name))
            || running.has(name, value)
            || project.unstored.has(name);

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
