//! Turns a judgement into the errors and warnings of a command.
//!
//! No hint suggests storing a local value over one that runs, because its reader may have only development values.

use std::collections::{BTreeMap, BTreeSet};

use super::judgement::{RunningVariables, VariableJudgement};
use crate::{
    error::{CliError, CliResult},
    manifests::{recording::ProjectRecording, stored_project::StoredProject},
};

/// The names that `copepod env` changes, each with its new value.
pub type EditedVariables = BTreeMap<String, Option<String>>;

#[derive(Default)]
pub struct VariableReport {
    /// A line for each service whose variables change.
    pub changes: Vec<String>,
    pub warnings: Vec<String>,
    /// The running services that keep the old value of an edited variable, because the release does not have them.
    pub unreached: Vec<String>,
}

impl VariableReport {
    /// Reports on an apply. `read` is what its Compose files have looked up.
    pub fn of_apply(
        mut judgement: VariableJudgement,
        project: &StoredProject,
        read: &ProjectRecording,
    ) -> CliResult<VariableReport> {
        if !judgement.ignored_tags.is_empty() {
            let names = join(&judgement.ignored_tags, ", ");
            let unset = project.command(&format!("unset {}", join(&judgement.ignored_tags, " ")));
            let message =
                format!("{names} in this shell selects an image, but the cluster has another value, which wins");
            return Err(CliError::new(message).hint(format!(
                "nothing was changed; {unset} lets the shell choose from now on, and keeps the running image"
            )));
        }
        refuse_losses(&judgement, project)?;

        // These may be for a build, for another profile, or for another variable.
        judgement.unused.retain(|name| !read.used.contains(name));
        Ok(VariableReport::of(&judgement))
    }

    /// Reports on `copepod env set` or `unset`.
    pub fn of_edit(
        mut judgement: VariableJudgement,
        edited: &EditedVariables,
        running: &RunningVariables,
        project: &StoredProject,
        read: &ProjectRecording,
    ) -> CliResult<VariableReport> {
        let intended: Vec<_> = judgement.lost.extract_if(.., |name, _| edited.contains_key(name)).collect();
        if let Some((name, _)) = intended.iter().find(|(name, _)| read.unset.contains(name)) {
            return Err(CliError::new(format!("the Compose file still needs {name}, and has no default for it"))
                .hint(format!("nothing was changed; first apply a file without it, or with ${{{name}:-}}")));
        }
        refuse_losses(&judgement, project)?;

        // A variable can reach a service as a part of another variable.
        let has_effect = !judgement.changes.is_empty();
        judgement.unused.retain(|name| edited.contains_key(name) && !(has_effect && read.used.contains(name)));

        let mut report = VariableReport::of(&judgement);
        for (service, secret) in &running.unrecorded {
            let mut values = edited.iter().filter_map(|(name, new)| Some((name, secret.get(name)?, new)));
            let shared = &project.released_variables.values;
            if values.any(|(name, old, new)| new.as_ref() != Some(old) && shared.get(name).is_none_or(|it| it == old)) {
                report.unreached.push(service.clone());
            }
        }
        Ok(report)
    }

    fn of(judgement: &VariableJudgement) -> VariableReport {
        let mut report = VariableReport { changes: judgement.change_lines(), ..Default::default() };
        if !judgement.unused.is_empty() {
            report.warnings.push(format!(
                "no service gets {} from the cluster's variables; the Compose file must refer to a variable as \
                 ${{NAME}} or through `env_file`, and a value written in `environment` wins",
                join(&judgement.unused, ", ")
            ));
        }
        report
    }
}

fn refuse_losses(judgement: &VariableJudgement, project: &StoredProject) -> CliResult {
    if judgement.lost.is_empty() {
        return Ok(());
    }

    let lost: Vec<String> = judgement.lost.iter().map(|(name, of)| format!("{name} ({})", join(of, ", "))).collect();
    let message = format!("the running release has {}, which would be lost", lost.join(", "));

    let mut hint = "nothing was changed; supply production's values in the shell or the env file, or ask whoever has \
                    them to store them in the cluster. To remove a value on purpose, make it empty for one apply"
        .to_owned();
    if project.recording.is_some() {
        hint += &format!(", or run {}", project.command("unset NAME"));
    }
    Err(CliError::new(message).hint(hint))
}

fn join(names: &BTreeSet<String>, separator: &str) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(separator)
}
