//! Which services get a stored variable.
//!
//! A service gets all variables of its env files, so a new variable must not join a file that was meant for other
//! services. The choice depends only on which services list each file, and on what refers to the variable.

use std::collections::{BTreeMap, BTreeSet};

use copepod_compose::{ServiceVariables, SettingPlace, VariablesByService};

use super::{
    judgement::reaches,
    stored::{DOT_ENV, StoredVariables},
};
use crate::ProjectError;

/// A variable that is not part of any env file yet.
pub(super) struct NewVariable<'a> {
    pub name: &'a str,
    /// Whether the live release has looked it up.
    pub is_used: bool,
    /// The env files that have a stored value of their own for it.
    pub excluded: BTreeSet<&'a str>,
}

impl NewVariable<'_> {
    /// Returns the env files that the variable joins, or `None` if no service lists one.
    pub fn env_files(&self, services: &[(String, ServiceVariables)]) -> Result<Option<BTreeSet<String>>, ProjectError> {
        let is_candidate = |file: &&String| !self.excluded.contains(file.as_str());
        let place = SettingPlace::Environment(self.name.to_owned());

        let mut readers: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        let mut defining = BTreeSet::new();
        let mut referring = BTreeSet::new();
        for (service, variables) in services {
            for file in variables.env_files.iter().filter(is_candidate) {
                readers.entry(file.as_str()).or_default().insert(service.as_str());
            }
            let source = variables.settings.get(&place).and_then(|setting| setting.env_file.as_ref());
            defining.extend(source.filter(is_candidate).cloned());
            if self.is_referenced_by(variables) {
                referring.insert(service.as_str());
            }
        }

        if !defining.is_empty() {
            return Ok(Some(defining));
        }
        let mut preferred = services.iter().filter_map(|(_, variables)| {
            variables.env_files.iter().filter(is_candidate).max_by_key(|file| file.as_str() == DOT_ENV)
        });
        let Some(first) = preferred.next() else { return Ok(None) };

        // Files that the same services list count as one. A variable that only other services refer to is not for them.
        let audience = &readers[first.as_str()];
        let is_referenced = !referring.is_empty() || self.is_used || self.name.starts_with("COMPOSE_");
        if readers.values().all(|other| other == audience) && (!is_referenced || !audience.is_disjoint(&referring)) {
            return Ok(Some([first.clone()].into()));
        }
        if is_referenced || readers.contains_key(DOT_ENV) {
            return Ok(Some([DOT_ENV.to_owned()].into()));
        }
        Err(self.ambiguity(&readers))
    }

    fn is_referenced_by(&self, service: &ServiceVariables) -> bool {
        service.settings.values().any(|setting| setting.references.contains_key(self.name))
            || service.build_variables.contains(self.name)
            || service.build_secrets.contains(self.name)
    }

    fn ambiguity(&self, readers: &BTreeMap<&str, BTreeSet<&str>>) -> ProjectError {
        let name = self.name;
        let files: Vec<String> = readers
            .iter()
            .map(|(file, services)| format!("{file} ({})", Vec::from_iter(services.clone()).join(", ")))
            .collect();

        ProjectError::new(format!("the variable {name} could be for any of the env files {}", files.join(", "))).hint(
            format!(
                "nothing was changed; choose with `copepod env set --for FILE {name}=VALUE`, or pass `--for .env` if it \
                 only fills ${{{name}}}"
            ),
        )
    }
}

/// Returns the services that get a stored variable.
pub(crate) fn recipients(stored: &StoredVariables, name: &str, services: &VariablesByService) -> Vec<String> {
    let mut recipients = Vec::new();
    for (service, variables) in services {
        if reaches(stored, name, variables) {
            recipients.push(service.clone());
        } else if stored.values.contains_key(name) && variables.build_variables.contains(name) {
            recipients.push(format!("{service} (build)"));
        }
    }
    recipients
}
