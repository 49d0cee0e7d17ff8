//! Finds what an apply would take from this machine alone, although no argument asks for it.
//!
//! Compose reads an override file and the shell implicitly. A developer's checkout has both, and they are meant for
//! development. A project with stored variables is deployed from several machines, so it announces them when they are
//! new.

use std::{collections::BTreeSet, path::Path};

use copepod_compose::{ComposeHost, VariablesByService};

use super::judgement::{RunningVariables, references};
use crate::compose::{recording::ProjectRecording, stored::StoredProject};

/// Returns a warning for each of these override files that neither Git nor the live release has.
pub fn override_warnings(overrides: &[String], project: &StoredProject, machine: &dyn ComposeHost) -> Vec<String> {
    // The recorded names are relative to the working directory of whoever applied them.
    let released = project.recording.iter().flat_map(|recording| &recording.files);
    let released: Vec<_> = released.map(|(name, _)| Path::new(name).file_name()).collect();

    let mut warnings = Vec::new();
    for name in overrides {
        let path = Path::new(name);
        if !released.contains(&path.file_name()) && !machine.is_shared_file(path) {
            warnings.push(format!(
                "this apply includes {name}, which neither Git nor the live release has; to leave it out, pass only \
                 the files to deploy with -f"
            ));
        }
    }
    warnings
}

/// Returns a warning if services would get variables from the shell that the live release did not take from a shell.
pub fn shell_warning(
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

    Some(format!(
        "this apply takes {} from this shell, unlike the live release; unset whatever is not meant for this cluster",
        names.join(", ")
    ))
}
