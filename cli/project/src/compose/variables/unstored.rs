//! Refuses a preview that would run without a variable that its parent has, but has not stored.
//!
//! A preview gets only the stored variables. The others came from the shell and the env files of whoever deployed the
//! parent, and the server passes on only their names. A new preview has no release that `judgement` could compare with.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use copepod_api::releases::VARIABLES_PREFIX;
use copepod_compose::{ServiceVariables, SettingPlace, VariablesByService, env_file_key};
use serde::Deserialize;
use serde_json::Value;

use super::stored::{FILES_KEY, decode};
use crate::{ProjectError, error::reading};

/// The names that the server has written when it created the preview. This is empty outside a preview.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct UnstoredVariables {
    /// The project's directory on the machine that deployed the parent.
    directory: String,
    /// The untracked env files by their paths on that machine, each with the names that services got from it.
    files: BTreeMap<String, BTreeSet<String>>,
    /// The names whose `${NAME}` the shell or an untracked file has filled.
    references: BTreeSet<String>,
}

impl UnstoredVariables {
    pub fn secret_name(project: &str) -> String {
        format!("{VARIABLES_PREFIX}{project}.unstored")
    }

    pub fn from_secret(secret: &Value) -> Result<UnstoredVariables, ProjectError> {
        let text = decode(secret)?.remove(FILES_KEY).unwrap_or_default();
        serde_json::from_str(&text).map_err(reading("the names of the variables of the preview's parent"))
    }

    pub fn has(&self, name: &str) -> bool {
        self.references.contains(name) || self.files.values().any(|names| names.contains(name))
    }

    /// Returns the names in an untracked env file of the parent, which is given by its `env_file_key`.
    pub fn of_file(&self, file: &str) -> Option<&BTreeSet<String>> {
        let directory = Path::new(&self.directory);
        let mut files = self.files.iter();
        files.find(|(path, _)| env_file_key(directory, &directory.join(path)) == file).map(|(_, names)| names)
    }

    /// Refuses services that are missing one of the variables.
    pub fn check(&self, services: &VariablesByService, namespace: &str, project: &str) -> Result<(), ProjectError> {
        // The names by their env file, which references do not have.
        let mut missing: BTreeMap<Option<&str>, BTreeSet<&str>> = BTreeMap::new();
        let built_images = Vec::from_iter(services.values().filter(|service| service.is_built).map(image_of));
        for service in services.values() {
            let is_built = built_images.contains(&image_of(service));
            for name in unset_references(service, is_built).filter(|name| self.references.contains(*name)) {
                missing.entry(None).or_default().insert(name);
            }
            for (index, file) in service.env_files.iter().enumerate() {
                // In the parent, this file overrides the earlier ones.
                let is_earlier = |other: &String| other != file && service.env_files[..index].contains(other);
                for name in self.of_file(file).into_iter().flatten() {
                    let setting = service.settings.get(&SettingPlace::Environment(name.clone()));
                    if setting.is_none_or(|setting| setting.env_file.as_ref().is_some_and(is_earlier)) {
                        missing.entry(Some(file)).or_default().insert(name);
                    }
                }
            }
        }
        if missing.is_empty() {
            return Ok(());
        }

        let mut commands = Vec::new();
        for (file, names) in &missing {
            let values = String::from_iter(names.iter().map(|name| format!(" {name}=VALUE")));
            let target = file.map(|file| format!(" --for {file}")).unwrap_or_default();
            commands.push(format!("`copepod -n {namespace} env set{values}{target} --project-name {project}`"));
        }

        let names = Vec::from_iter(BTreeSet::from_iter(missing.into_values().flatten())).join(", ");
        let message = format!("the preview would run without {names}, which its parent uses but has not stored");
        Err(ProjectError::new(message).hint(format!(
            "nothing was applied; run {}, and apply again. The parent's administrator can store the variables in the \
             parent, for previews that are created afterwards",
            commands.join(" and ")
        )))
    }
}

fn image_of(service: &ServiceVariables) -> Option<&str> {
    service.settings.get(&SettingPlace::Image)?.value.as_deref()
}

/// Returns the variables that a service uses, and that are not set. A build may use the default of a variable.
fn unset_references(service: &ServiceVariables, is_built: bool) -> impl Iterator<Item = &String> {
    let of_settings = service.settings.iter().flat_map(move |(place, setting)| {
        let is_of_build = match place {
            SettingPlace::Environment(_) => false,
            SettingPlace::Image => is_built,
            SettingPlace::Other(path) => path.split('.').next() == Some("build"),
        };
        let unset = setting.references.iter().filter(|(_, value)| value.is_none()).map(|(name, _)| name);
        unset.filter(move |name| !(is_of_build && setting.optional.contains(name)))
    });
    of_settings.chain(&service.unset_build_arguments)
}
