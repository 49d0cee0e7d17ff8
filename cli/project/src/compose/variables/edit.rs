//! Decides where `copepod env set` stores a value, and what `copepod env unset` removes.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use copepod_compose::{ServiceVariables, SettingPlace, VariablesByService, with_slashes};

use super::{
    audience::NewVariable,
    judgement::{image_variables, references},
    stored::{DOT_ENV, StoredVariables, VariableValues},
};
use crate::{ProjectError, compose::recording::ProjectRecording};

#[derive(Default)]
pub struct VariableEdit {
    /// The env files to store, each with its absolute path.
    pub files: Vec<(PathBuf, VariableValues)>,
    /// Single variables, which win over the files. `None` unsets one.
    pub variables: BTreeMap<String, Option<String>>,
    /// The env files of the project in which the single variables are set or unset. If this is empty, they are chosen.
    pub targets: Vec<PathBuf>,
}

/// What an edit changes, and what it needs to know of the project.
pub struct EditedProject<'a> {
    pub stored: &'a mut StoredVariables,
    /// The source of the live release, from which the next release is made.
    pub recording: &'a mut ProjectRecording,
    pub running: &'a VariablesByService,
    /// The services of all profiles, in the live release and in the checkout. This is empty if no Compose file is known.
    pub described: Vec<(String, ServiceVariables)>,
}

impl VariableEdit {
    /// Returns all names with their values, wherever they are stored.
    pub fn entries(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let of_files = self.files.iter().flat_map(|(_, values)| values);
        let single = self.variables.iter().map(|(name, value)| (name.as_str(), value.as_deref()));
        of_files.map(|(name, value)| (name.as_str(), Some(value.as_str()))).chain(single)
    }
}

impl EditedProject<'_> {
    /// Makes an edit, and returns its warnings.
    pub fn apply(mut self, edit: &VariableEdit) -> Result<Vec<String>, ProjectError> {
        let mut warnings = Vec::new();
        for (path, values) in &edit.files {
            warnings.extend(self.store_file(path, values)?);
        }

        let mut targets = BTreeSet::new();
        for path in &edit.targets {
            targets.insert(self.identify_target(path, &mut warnings)?);
        }

        for (name, value) in &edit.variables {
            match value {
                Some(value) if targets.is_empty() => self.set(name, value)?,
                Some(value) => self.set_in(&targets, self.env_files().unwrap_or_default(), name, value),
                None if targets.is_empty() => warnings.extend(self.unset(name)?),
                None => targets.iter().try_for_each(|file| self.unset_in(file, name))?,
            }
        }
        Ok(warnings)
    }

    /// Assigns the files that were stored under their own names, and the unassigned variables, as if the Compose file had been known then.
    pub fn assign_files(mut self) -> Result<(), ProjectError> {
        if self.described.is_empty() {
            return Ok(());
        }

        let mut reassigned = Vec::new();
        for (old, path) in std::mem::take(&mut self.stored.files.origins) {
            let new = self.identify(Path::new(&path))?;
            if new == old {
                continue;
            }

            for scope in self.stored.files.scopes.values_mut() {
                if scope.remove(&old) {
                    scope.insert(new.clone());
                }
            }
            reassigned.extend(self.stored.files.values.remove(&old).map(|values| (new, values)));
        }

        for (file, values) in reassigned {
            if file == DOT_ENV {
                values.iter().for_each(|(name, value)| self.share(&file, name, value));
            } else {
                self.stored.files.values.entry(file).or_default().extend(values);
            }
        }

        self.stored.files.unassigned.clone().iter().try_for_each(|name| self.assign_variable(name))
    }

    /// Returns the env files that services name, or `None` if no Compose file is known.
    fn env_files(&self) -> Option<BTreeSet<String>> {
        if self.described.is_empty() {
            return None;
        }
        Some(self.described.iter().flat_map(|(_, service)| service.env_files.clone()).collect())
    }

    fn store_file(&mut self, path: &Path, values: &VariableValues) -> Result<Vec<String>, ProjectError> {
        let mut file = self.identify(path)?;
        let mut env_files = self.env_files();

        // The first apply may have other Compose files than this directory, and those may list the file.
        if self.recording.files.is_empty() && file == DOT_ENV && !path.ends_with(DOT_ENV) {
            file = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            env_files = None;
        }

        let is_flag = self.recording.env_file_flags.iter().any(|flag| Path::new(flag).ends_with(&file));
        let fills_references = file == DOT_ENV || is_flag || env_files.is_none();

        if env_files.is_none() {
            // Of two files with one name, only that name is common to both.
            let path = with_slashes(path);
            let origin = self.stored.files.origins.entry(file.clone()).or_insert(path.clone());
            if *origin != path {
                origin.clone_from(&file);
            }
        }

        let mut warnings = Vec::new();
        for (name, value) in values {
            let is_referenced = !fills_references && self.supplies_references(&file, name, value);
            let StoredVariables { values: shared, files, .. } = &mut *self.stored;
            if (fills_references || is_referenced) && files.unassigned.remove(name) {
                files.scopes.insert(name.clone(), BTreeSet::new());
            }

            // Without a Compose file, two files with the same name in them may still be meant for two services.
            let is_taken = env_files.is_none() && files.scopes.get(name).is_some_and(|it| !it.contains(&file));
            if is_taken && file == DOT_ENV {
                self.share(&file, name, value);
                continue;
            }
            if fills_references && !is_taken {
                if shared.insert(name.clone(), value.clone()).is_none() || files.scopes.contains_key(name) {
                    files.scopes.entry(name.clone()).or_default().insert(file.clone());
                }
                continue;
            }

            // Other services keep the project's variable of this name, because they may depend on it.
            if let Some(kept) = shared.get(name) {
                let everywhere = env_files.clone().unwrap_or_default();
                let scope = files.scopes.entry(name.clone()).or_insert(everywhere);
                scope.remove(&file);
                if kept != value && (!scope.is_empty() || !is_referenced && self.recording.used.contains(name)) {
                    warnings.push(format!(
                        "variable {name} is set only for {file}, and keeps its value elsewhere; `copepod env set \
                         {name}=VALUE` changes it for all services"
                    ));
                }
            }

            if is_referenced {
                self.share(&file, name, value);
            } else {
                files.values.entry(file.clone()).or_default().insert(name.clone(), value.clone());
            }
        }
        Ok(warnings)
    }

    /// Returns whether a value of a service's env file also fills `${NAME}`. It does not if that would replace the value
    /// of another stored file, or the value or default of a service that does not name the file.
    fn supplies_references(&self, file: &str, name: &str, value: &str) -> bool {
        let within_file = SettingPlace::of_env_file(file);

        let mut is_referenced = false;
        let mut changes_others = false;
        for (service, described) in &self.described {
            let running = self.running.get(service).and_then(|running| references(running).remove(name));
            for (place, setting) in &described.settings {
                if *place == within_file || !setting.references.contains_key(name) {
                    continue;
                }

                let has_other_value = match running {
                    Some(running) => running != value,
                    None => setting.optional.iter().any(|optional| optional == name),
                };
                is_referenced = true;
                changes_others |= has_other_value && !described.env_files.iter().any(|named| named == file);
            }
        }

        if self.stored.files.unassigned.contains(name) {
            return is_referenced;
        }

        // Version 0.3.0 stored the variables of a file without a scope.
        if self.stored.values.contains_key(name) {
            return is_referenced && self.stored.files.scopes.get(name).is_none_or(|scope| scope.contains(file));
        }
        is_referenced && !changes_others
    }

    /// Makes a value of one env file the project's variable. Other env files keep the previous value.
    fn share(&mut self, file: &str, name: &str, value: &str) {
        self.stored.files.values.entry(file.to_owned()).or_default();
        self.set_in(&[file.to_owned()].into(), BTreeSet::new(), name, value);
    }

    /// Sets a variable of the project within these env files. Its other files keep the previous value, and those are
    /// `unscoped` if it has no scope.
    fn set_in(&mut self, targets: &BTreeSet<String>, unscoped: BTreeSet<String>, name: &str, value: &str) {
        let StoredVariables { values: shared, files, .. } = &mut *self.stored;
        for (_, values) in files.values.iter_mut().filter(|(file, _)| targets.contains(*file)) {
            values.remove(name);
        }

        let was_assigned = !files.unassigned.remove(name);
        let scope = files.scopes.insert(name.to_owned(), targets.clone()).unwrap_or(unscoped);
        if let Some(previous) = shared.insert(name.to_owned(), value.to_owned())
            && was_assigned
        {
            for other in scope.difference(targets) {
                files.values.entry(other.clone()).or_default().insert(name.to_owned(), previous.clone());
            }
        }
    }

    /// Returns the env file that a user has specified. It can be any file while the project's files may still change.
    fn identify_target(&self, path: &Path, warnings: &mut Vec<String>) -> Result<String, ProjectError> {
        let written = with_slashes(path.strip_prefix(".").unwrap_or(path));
        let listed = self.env_files().unwrap_or_default();
        if listed.is_empty() || written == DOT_ENV {
            return Ok(written);
        }

        let file = self.identify(path)?;
        if file != DOT_ENV || path.ends_with(DOT_ENV) && path.is_absolute() {
            return Ok(file);
        }

        let listed = Vec::from_iter(listed).join(", ");
        let message = format!("no service lists the env file {written}; the project has {listed}");
        if !self.recording.files.is_empty() {
            return Err(ProjectError::new(message).hint("nothing was changed"));
        }
        warnings.push(message);
        Ok(written)
    }

    /// Returns the project's env file that a path stands for. A file that no service names takes the place of `.env`.
    /// Without a Compose file, it keeps its name until `assign_files`.
    fn identify(&self, path: &Path) -> Result<String, ProjectError> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some(named) = self.env_files() else { return Ok(name.into_owned()) };

        let matching = named.iter().filter(|file| path.ends_with(file.trim_start_matches("../")));
        if let Some(file) = matching.max_by_key(|file| file.trim_start_matches("../").len()) {
            return Ok(file.clone());
        }

        let similar = named.iter().filter(|file| name != DOT_ENV && Path::new(file).ends_with(&*name));
        match similar.map(String::as_str).collect::<Vec<_>>().as_slice() {
            [] => Ok(DOT_ENV.to_owned()),
            [only] => Ok((*only).to_owned()),
            several => Err(ProjectError::new(format!("{name} could be any of the env files {}", several.join(", ")))
                .hint("nothing was changed; pass a path that ends with one of them")),
        }
    }

    /// Sets a variable of the project. A name that env files already have stays within those files.
    fn set(&mut self, name: &str, value: &str) -> Result<(), ProjectError> {
        let place = SettingPlace::Environment(name.to_owned());
        let mut scope = self.remove_from_files(name);
        scope.extend(self.running.values().filter_map(|service| service.settings.get(&place)?.env_file.clone()));

        let is_new = self.stored.values.insert(name.to_owned(), value.to_owned()).is_none();
        let files = &mut self.stored.files;
        if files.unassigned.remove(name) || is_new {
            if scope.is_empty() {
                return self.assign_variable(name);
            }
            files.scopes.insert(name.to_owned(), scope);
        } else if let Some(known) = files.scopes.get_mut(name) {
            known.extend(scope);
        }
        Ok(())
    }

    /// Chooses the env files of a new variable, or leaves that to a later apply.
    fn assign_variable(&mut self, name: &str) -> Result<(), ProjectError> {
        let files = &mut self.stored.files;
        let excluded = files.values.iter().filter(|(_, values)| values.contains_key(name));
        let excluded = excluded.map(|(file, _)| file.as_str()).collect();
        let variable = NewVariable { name, is_used: self.recording.used.contains(name), excluded };

        // The first apply may have other Compose files than this directory.
        let scope = variable.env_files(&self.described)?.filter(|_| !self.recording.files.is_empty());
        if scope.is_some() {
            files.unassigned.remove(name);
        } else {
            files.unassigned.insert(name.to_owned());
        }
        files.scopes.insert(name.to_owned(), scope.unwrap_or_else(|| [DOT_ENV.to_owned()].into()));
        Ok(())
    }

    /// Removes a stored variable from one env file.
    fn unset_in(&mut self, file: &str, name: &str) -> Result<(), ProjectError> {
        if !self.stored.is_in_file(file, name) {
            return Err(ProjectError::new(format!("the cluster has no variable {name} for the env file {file}"))
                .hint("nothing was changed; `copepod env list` shows the variables"));
        }

        let everywhere = self.env_files().unwrap_or_default();
        let StoredVariables { values: shared, files, .. } = &mut *self.stored;
        if let Some(values) = files.values.get_mut(file) {
            values.remove(name);
        }
        if shared.contains_key(name) {
            files.unassigned.remove(name);
            files.scopes.entry(name.to_owned()).or_insert(everywhere).remove(file);
        }
        Ok(())
    }

    /// Removes a variable, also one that the last apply took from its machine. Returns a warning.
    fn unset(&mut self, name: &str) -> Result<Option<String>, ProjectError> {
        let was_in_files = !self.remove_from_files(name).is_empty();
        let was_stored = self.stored.values.remove(name).is_some() || was_in_files;
        self.stored.files.scopes.remove(name);
        self.stored.files.unassigned.remove(name);
        let was_recorded = self.recording.forget(name);

        // Unsetting a tag hands it over to the shell. It must not deploy the default image in the meantime.
        match image_variables(self.running).remove(name) {
            Some(tag) if was_stored => {
                self.recording.environment.insert(name.to_owned(), tag.to_owned());
                Ok(Some(format!("the running image stays; the next apply needs {name} in its shell")))
            }
            None if was_stored || was_recorded => Ok(None),
            _ => Err(ProjectError::new(format!("the project has no variable {name} in the cluster"))
                .hint("nothing was changed; `copepod env list` shows the variables")),
        }
    }

    /// Removes a name from the stored env files, and returns the files that had it.
    fn remove_from_files(&mut self, name: &str) -> BTreeSet<String> {
        let files = self.stored.files.values.iter_mut();
        files.filter_map(|(file, values)| values.remove(name).map(|_| file.clone())).collect()
    }
}
