//! The variables that a preview's parent runs with, but has not stored.
//!
//! They came from the shell and the env files of whoever deployed the parent. The server copies that part of the live
//! release's source into a new preview, and it stands in for whatever the checkout is missing. An apply records these
//! values like local ones, so `env set` and rollbacks need nothing else.

use std::{collections::BTreeSet, path::Path};

use copepod_api::releases::VARIABLES_PREFIX;
use copepod_compose::{ComposeHost, EnvFileUse, env_file_entries, read_env_file};
use serde_json::Value;

use super::stored::{FILES_KEY, VariableValues, decode};
use crate::{ProjectError, compose::recording::ProjectRecording, error::reading};

/// This is empty outside a preview.
#[derive(Clone, Default)]
pub struct InheritedVariables {
    source: ProjectRecording,
    names: BTreeSet<String>,
}

impl InheritedVariables {
    /// Leaves out Compose's own settings, because the command selects the files and profiles of a preview.
    pub fn new(mut source: ProjectRecording) -> InheritedVariables {
        let in_files = source.env_files.values().flat_map(|text| env_file_entries(text)).map(|(name, _)| name);
        let mut names: BTreeSet<String> = in_files.chain(source.environment.keys().cloned()).collect();
        for setting in names.extract_if(.., |name| name.starts_with("COMPOSE_")) {
            source.forget(&setting);
        }
        InheritedVariables { source, names }
    }

    pub fn secret_name(project: &str) -> String {
        format!("{VARIABLES_PREFIX}{project}.parent.files")
    }

    pub fn from_secret(secret: &Value) -> Result<InheritedVariables, ProjectError> {
        let text = decode(secret)?.remove(FILES_KEY).unwrap_or_default();
        serde_json::from_str(&text)
            .map(InheritedVariables::new)
            .map_err(reading("the variables of the preview's parent"))
    }

    pub fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Returns the lines that the parent has used of an env file, which is given by its `env_file_key`.
    pub fn file(&self, file: &str) -> Option<&str> {
        let mut files = self.source.env_files.iter();
        files.find(|(path, _)| self.source.file_key(path) == file).map(|(_, text)| text.as_str())
    }

    /// Returns the values that fill `${NAME}`: those of the parent's shell, and of its untracked `.env` or `--env-file`.
    /// A name is left out if `machine` has it in such a file. `lookup` has the values that win over all of them.
    pub fn references(
        &self,
        command: &ProjectRecording,
        machine: &dyn ComposeHost,
        lookup: &dyn Fn(&str) -> Option<String>,
    ) -> VariableValues {
        let source = &self.source;
        let mut texts = String::new();
        let mut untracked = BTreeSet::new();
        for path in source.reference_files() {
            for (name, lines) in env_file_entries(source.env_files.get(&path).map_or("", String::as_str)) {
                texts += &lines;
                if source.tracked.contains(&path) {
                    untracked.remove(&name);
                } else {
                    untracked.insert(name);
                }
            }
        }

        // The files are read together, because a line may refer to an earlier file.
        let shell = |name: &str| lookup(name).or_else(|| source.variable(name));
        let (mut values, _) = read_env_file("", &texts, &shell).unwrap_or_default();
        values.retain(|name, _| untracked.contains(name));
        values.extend(source.environment.clone());

        for path in command.reference_files() {
            let path = Path::new(&command.directory).join(path);
            // The conversion reports a file that cannot be read.
            if let Ok(Some(text)) = machine.env_file(&path, EnvFileUse::Interpolation)
                && !machine.is_shared_file(&path)
            {
                for (name, _) in env_file_entries(&text) {
                    values.remove(&name);
                }
            }
        }
        values
    }
}
