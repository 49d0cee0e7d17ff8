//! The variables and env files that the cluster keeps for a project, and the two Secrets that hold them.
//!
//! The first Secret has the project's variables. The second has the values that belong to one env file alone.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{FromJson, json::text_at, releases::VARIABLES_PREFIX};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{ProjectError, error::reading};

pub type VariableValues = BTreeMap<String, String>;

pub const DOT_ENV: &str = ".env";

/// The only key of the second Secret, which is the version of its format.
pub(super) const FILES_KEY: &str = "v1";

#[derive(Clone, Default)]
pub struct StoredVariables {
    /// The project's variables, which fill `${NAME}`.
    pub values: VariableValues,
    pub files: StoredEnvFiles,
    /// Whether each Secret exists. One that exists is applied even when it has become empty.
    existing: [bool; 2],
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredEnvFiles {
    /// The env files that a variable of the project is part of. A variable without an entry is part of all of them.
    pub scopes: BTreeMap<String, BTreeSet<String>>,
    /// The values that belong to one env file alone, by that file.
    pub values: BTreeMap<String, VariableValues>,
    /// The paths of the files that were stored before any Compose file was known. The next apply assigns them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub origins: BTreeMap<String, String>,
    /// The variables that were set before the project had an env file. They are part of `.env` until an apply has one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unassigned: BTreeSet<String>,
}

impl StoredVariables {
    pub fn secret_names(project: &str) -> [String; 2] {
        [format!("{VARIABLES_PREFIX}{project}"), format!("{VARIABLES_PREFIX}{project}.files")]
    }

    /// Reads the project's Secrets among `objects`.
    pub fn from_objects(project: &str, objects: &[Value]) -> Result<StoredVariables, ProjectError> {
        let [values, files] = Self::secret_names(project).map(|name| find_secret(objects, &name));
        let mut stored = StoredVariables { existing: [values.is_some(), files.is_some()], ..Default::default() };

        if let Some(secret) = values {
            stored.values = decode(secret)?;
        }
        if let Some(secret) = files {
            let text = decode(secret)?.remove(FILES_KEY).unwrap_or_default();
            stored.files =
                serde_json::from_str(&text).map_err(reading(format_args!("the stored env files of {project}")))?;
        }

        stored.files.scopes.retain(|name, _| stored.values.contains_key(name));
        stored.files.unassigned.retain(|name| stored.values.contains_key(name));
        Ok(stored)
    }

    /// Returns the manifests of the Secrets. They are part of each release, so a rollback can restore them.
    pub fn to_secrets(&self, project: &str) -> Vec<Value> {
        let [values_name, files_name] = Self::secret_names(project);
        let [has_values, had_files] = self.existing;
        let has_files = had_files || self.files != StoredEnvFiles::default();

        let mut secrets = Vec::new();
        if has_values || !self.is_empty() {
            secrets.push(encode(&values_name, self.values.clone()));
        }
        if has_files {
            secrets.push(encode(&files_name, [(FILES_KEY.to_owned(), json!(self.files).to_string())].into()));
        }
        secrets
    }

    pub fn is_empty(&self) -> bool {
        self.names().is_empty()
    }

    pub fn names(&self) -> BTreeSet<&str> {
        let in_files = self.files.values.values().flat_map(BTreeMap::keys);
        self.values.keys().chain(in_files).map(String::as_str).collect()
    }

    /// Returns the variables for a service that names this env file.
    pub fn of_file(&self, file: &str) -> VariableValues {
        let mut values = self.files.values.get(file).cloned().unwrap_or_default();
        for (name, value) in &self.values {
            if self.files.scopes.get(name).is_none_or(|scope| scope.contains(file)) {
                values.insert(name.clone(), value.clone());
            }
        }
        values
    }

    /// Returns whether `of_file` has a variable.
    pub fn is_in_file(&self, file: &str, name: &str) -> bool {
        self.files.values.get(file).is_some_and(|values| values.contains_key(name))
            || self.values.contains_key(name) && self.files.scopes.get(name).is_none_or(|scope| scope.contains(file))
    }

    /// Takes the unassigned variables out of all env files, so that a conversion shows which files have them otherwise.
    pub fn withhold_unassigned(&mut self) {
        for name in &self.files.unassigned {
            self.files.scopes.insert(name.clone(), BTreeSet::new());
        }
    }

    /// Gives a variable of the project the value and the env files that it has in `other`, or removes it.
    pub fn copy_variable(&mut self, name: &str, other: &StoredVariables) {
        self.values.remove(name);
        self.values.extend(other.values.get(name).map(|value| (name.to_owned(), value.clone())));
        self.files.scopes.remove(name);
        self.files.scopes.extend(other.files.scopes.get(name).map(|scope| (name.to_owned(), scope.clone())));
        self.files.unassigned.remove(name);
        self.files.unassigned.extend(other.files.unassigned.get(name).cloned());
    }

    /// Returns the names that `other` has with a different value, in other env files, or not at all.
    pub fn differing_from(&self, other: &StoredVariables) -> BTreeSet<String> {
        let files = self.files.values.iter().map(|(file, own)| (own, other.files.values.get(file)));

        let mut names = BTreeSet::new();
        for (own, theirs) in files.chain([(&self.values, Some(&other.values))]) {
            let differing = own.keys().filter(|name| theirs.and_then(|values| values.get(*name)) != own.get(*name));
            names.extend(differing.cloned());
        }

        let is_assigned = |name: &&String| [self, other].iter().all(|it| !it.files.unassigned.contains(*name));
        let assigned = self.values.keys().filter(is_assigned);
        names.extend(assigned.filter(|name| self.files.scopes.get(*name) != other.files.scopes.get(*name)).cloned());
        names
    }
}

pub fn find_secret<'a>(objects: &'a [Value], name: &str) -> Option<&'a Value> {
    objects.iter().find(|object| object["kind"] == "Secret" && object["metadata"]["name"] == name)
}

/// Returns the keys and values of a Secret as text.
pub fn decode(secret: &Value) -> Result<VariableValues, ProjectError> {
    let name = text_at(secret, "metadata.name");
    let secret = Secret::from_value(secret).map_err(reading(format_args!("failed to decode the Secret {name}")))?;

    let mut values = BTreeMap::new();
    for (name, value) in secret.data.unwrap_or_default() {
        let value = String::from_utf8(value.0).map_err(reading(format_args!("the variable {name} in the cluster")))?;
        values.insert(name, value);
    }
    Ok(values)
}

fn encode(name: &str, values: VariableValues) -> Value {
    let data: Value = values.into_iter().map(|(key, value)| (key, json!(ByteString(value.into_bytes())))).collect();
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})
}
