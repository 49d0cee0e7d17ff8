//! Gives the source of an earlier release the variables of the live release, for a rollback of code.
//!
//! A file that Git tracks belongs to the code, and returns with it. The shell and other env files supply variables, but
//! two releases may have read the same variable from different places. Lines are copied instead of values where
//! possible, so that their references still follow a later `env set`.

use std::collections::{BTreeMap, BTreeSet};

use copepod_compose::{ServiceVariables, SettingPlace, VariablesByService, env_file_entries};

use super::{
    judgement::references,
    stored::{DOT_ENV, StoredVariables},
};
use crate::compose::{
    host::env_file_line,
    recording::{InputNames, ProjectRecording},
};

/// The recorded env file that replaces the untracked `--env-file`s if the two releases used different ones.
const MERGED_FILE: &str = "(kept variables)";

/// What a release was made from, and the variables that its services got.
pub struct ReleaseSource<'a> {
    pub recording: &'a ProjectRecording,
    stored: &'a StoredVariables,
    services: &'a VariablesByService,
    /// The recorded path of each env file, by its `file_key`.
    paths: BTreeMap<String, &'a str>,
    /// The names that each env file defines, by its path. They are looked up for every variable of every service.
    names: BTreeMap<&'a str, BTreeSet<String>>,
}

pub struct VariableMerge<'a> {
    pub older: ReleaseSource<'a>,
    pub newer: ReleaseSource<'a>,
    /// The variables that select images, and so belong to the code.
    pub selectors: &'a BTreeSet<String>,
}

impl VariableMerge<'_> {
    /// Returns the merged source, and the variables that have several current values but only one place in it.
    pub fn run(&self) -> (ProjectRecording, BTreeSet<String>) {
        let mut source = self.older.recording.clone();

        // A stored recording may have copies of the values that were stored at that time.
        for (path, text) in &mut source.env_files {
            let stored = self.older.stored.of_file(&self.older.recording.file_key(path));
            *text = lines_where(text, |name| !stored.contains_key(name));
        }

        source.environment.retain(|name, _| self.is_code(name) || !self.newer.recording.used.contains(name));
        let shell = self.newer.recording.environment.iter().filter(|(name, _)| !self.is_code(name));
        source.environment.extend(shell.map(|(name, value)| (name.clone(), value.clone())));

        self.merge_same_files(&mut source);
        if self.older.recording.reference_files() != self.newer.recording.reference_files() {
            self.merge_flags(&mut source);
        }

        // The next apply needs the env files from which the kept variables come.
        let env_files = self.newer.recording.input_names().env_files;
        source.inputs = Some(InputNames { env_files, ..self.older.recording.input_names() });

        let ambiguous = self.follow_moved_variables(&mut source);
        (source, ambiguous)
    }

    fn is_code(&self, name: &str) -> bool {
        self.selectors.contains(name) || name.starts_with("COMPOSE_")
    }

    /// Returns the lines of `newer`, and those of `older` that belong to the code or that only it can need. A line can
    /// refer only to earlier lines, which determines the order.
    fn merged(&self, older: &str, newer: &str, is_needed: impl Fn(&str) -> bool) -> String {
        let code = lines_where(older, |name| self.is_code(name));
        let current = lines_where(newer, |name| !self.is_code(name));
        let defined = defined_names(newer);
        let rest = lines_where(older, |name| !self.is_code(name) && !defined.contains(name) && is_needed(name));
        code + &current + &rest
    }

    fn merge_same_files(&self, source: &mut ProjectRecording) {
        let [older, newer] = [self.older.recording, self.newer.recording];

        // A missing `.env` counts as empty.
        let mut files: BTreeMap<&str, &str> = BTreeMap::new();
        if older.env_file_flags.is_empty() && newer.env_file_flags.is_empty() {
            files.insert(DOT_ENV, "");
        }
        files.extend(newer.env_files.iter().map(|(path, text)| (path.as_str(), text.as_str())));

        for (newer_path, newer_text) in files {
            let file = newer.file_key(newer_path);
            let path = self.older.path_of(&file).unwrap_or(newer_path);
            let was_tracked = older.tracked.contains(path);
            let is_local = newer.env_files.contains_key(newer_path) && !newer.tracked.contains(newer_path);
            if !is_local && (was_tracked || !older.env_files.contains_key(path)) {
                continue;
            }

            // A missing line was removed on purpose only if a service reads all of an untracked file.
            let is_complete = is_local && self.newer.services.values().any(|it| it.env_files.contains(&file));
            let is_needed =
                |name: &str| was_tracked || !newer.used.contains(name) && (older.used.contains(name) || !is_complete);
            let text = source.env_files.entry(path.to_owned()).or_default();
            *text = self.merged(text, newer_text, is_needed);
            source.tracked.remove(path);
        }
    }

    /// Replaces the untracked files that fill `${NAME}` with one new file, because services may still read the others.
    fn merge_flags(&self, source: &mut ProjectRecording) {
        let newer = self.newer.recording;
        let mut newer_text = String::new();
        for path in self.newer.recording.reference_files() {
            let text = newer.env_files.get(&path).map_or("", String::as_str);
            newer_text += &lines_where(text, |name| !newer.tracked.contains(&path) || self.older.has_local(name));
        }

        let mut older_text = String::new();
        let mut flags = Vec::new();
        let mut position = None;
        for path in self.older.recording.reference_files() {
            if source.tracked.contains(&path) {
                flags.push(path);
            } else {
                older_text.extend(source.env_files.get(&path).cloned());
                position = Some(flags.len());
            }
        }

        flags.insert(position.unwrap_or(flags.len()), MERGED_FILE.to_owned());
        source.env_file_flags = flags;
        let text = self.merged(&older_text, &newer_text, |name| !newer.used.contains(name));
        source.env_files.insert(MERGED_FILE.to_owned(), text);
    }

    /// Copies the value of each variable that a service now gets from another place. Returns the ambiguous names.
    fn follow_moved_variables(&self, source: &mut ProjectRecording) -> BTreeSet<String> {
        let mut moved = BTreeMap::new();
        let mut ambiguous = BTreeSet::new();
        for (service, before) in self.older.services {
            let Some(running) = self.newer.services.get(service) else { continue };
            let (old_references, new_references) = (references(before), references(running));
            for place in before.settings.keys() {
                if let SettingPlace::Environment(name) = place
                    && let Some((old_file, _)) = origin(before, &old_references, name)
                    && let Some((new_file, value)) = origin(running, &new_references, name)
                    && !self.is_code(name)
                    && !self.newer.supplies(old_file, name)
                    && (self.older.is_variable(old_file, name) || self.newer.is_variable(new_file, name))
                    && moved.insert((old_file, name), value).is_some_and(|other| other != value)
                {
                    ambiguous.insert(name.clone());
                }
            }
        }

        for ((file, name), value) in moved {
            let Some(path) = file.and_then(|file| self.older.path_of(file)) else {
                source.environment.insert(name.clone(), value.to_owned());
                continue;
            };

            // Other lines of the file may refer to this one.
            let text = source.env_files.entry(path.to_owned()).or_default();
            *text = env_file_line(name, value) + &lines_where(text, |own| own != name);
            source.tracked.remove(path);
        }
        ambiguous
    }
}

impl<'a> ReleaseSource<'a> {
    pub fn new(recording: &'a ProjectRecording, stored: &'a StoredVariables, services: &'a VariablesByService) -> Self {
        let mut paths = BTreeMap::new();
        let mut names = BTreeMap::new();
        for (path, text) in &recording.env_files {
            paths.entry(recording.file_key(path)).or_insert(path.as_str());
            names.insert(path.as_str(), defined_names(text));
        }
        ReleaseSource { recording, stored, services, paths, names }
    }

    /// Returns the recorded path of an env file, which may differ between checkouts.
    fn path_of(&self, file: &str) -> Option<&str> {
        self.paths.get(file).copied()
    }

    fn has_line(&self, path: &str, name: &str) -> bool {
        self.names.get(path).is_some_and(|names| names.contains(name))
    }

    /// Returns whether the shell or an untracked file has a value for `${NAME}`.
    fn has_local(&self, name: &str) -> bool {
        let is_in = |path: &String| !self.recording.tracked.contains(path) && self.has_line(path, name);
        self.recording.environment.contains_key(name) || self.recording.reference_files().iter().any(is_in)
    }

    /// Returns whether this release still reads a variable from an [`origin`].
    fn supplies(&self, file: Option<&str>, name: &str) -> bool {
        let Some(file) = file else { return self.recording.used.contains(name) };
        self.stored.is_in_file(file, name) || self.path_of(file).is_some_and(|it| self.has_line(it, name))
    }

    /// Returns whether the value from an [`origin`] is stored or local, rather than committed.
    fn is_variable(&self, file: Option<&str>, name: &str) -> bool {
        let Some(file) = file else { return self.stored.values.contains_key(name) || self.has_local(name) };
        self.stored.is_in_file(file, name)
            || self.path_of(file).is_some_and(|path| !self.recording.tracked.contains(path))
    }
}

/// Returns the env file from which a service gets a variable, or `None` for `${NAME}`, and the value.
fn origin<'a>(
    service: &'a ServiceVariables,
    references: &BTreeMap<&str, &'a str>,
    name: &str,
) -> Option<(Option<&'a str>, &'a str)> {
    let setting = service.settings.get(&SettingPlace::Environment(name.to_owned()));
    match setting.filter(|setting| setting.env_file.is_some()) {
        Some(setting) => Some((setting.env_file.as_deref(), setting.value.as_deref()?)),
        None => Some((None, *references.get(name)?)),
    }
}

fn defined_names(text: &str) -> BTreeSet<String> {
    env_file_entries(text).into_iter().map(|(name, _)| name).collect()
}

fn lines_where(text: &str, is_wanted: impl Fn(&str) -> bool) -> String {
    env_file_entries(text).into_iter().filter(|(name, _)| is_wanted(name)).map(|(_, lines)| lines).collect()
}
