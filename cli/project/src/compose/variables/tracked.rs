//! Finds the values of the live release that came from files that Git tracks.
//!
//! A missing value usually means that this machine never had it, so its loss is refused. A tracked file is the same on
//! every machine, so a value that is missing from it was removed on purpose.

use std::{collections::BTreeSet, path::Path};

use copepod_compose::{VariablesByService, env_file_entries};

use super::stored::DOT_ENV;
use crate::compose::recording::ProjectRecording;

#[derive(Default)]
pub struct TrackedSources {
    /// The tracked env files, by their [`ProjectRecording::file_key`].
    pub files: BTreeSet<String>,
    /// The names whose `${NAME}` such a file has filled in the live release.
    pub references: BTreeSet<String>,
}

impl TrackedSources {
    /// `read` is what an apply has read. `released` is the source of the live release, which runs `services`.
    pub fn new(read: &ProjectRecording, released: Option<&ProjectRecording>, services: &VariablesByService) -> Self {
        let mut sources = TrackedSources::default();
        for path in read.env_files.keys().filter(|path| read.tracked.contains(*path)) {
            sources.files.insert(read.file_key(path));
        }
        let Some(released) = released else { return sources };

        let mut local_names: BTreeSet<String> = released.environment.keys().cloned().collect();
        for (path, text) in &released.env_files {
            let file = released.file_key(path);
            let is_of_service = services.values().any(|service| service.env_files.contains(&file));
            let is_flag = released.env_file_flags.iter().any(|flag| released.key(Path::new(flag)) == *path);

            if !is_of_service || is_flag || Path::new(path).ends_with(DOT_ENV) {
                let names = if sources.files.contains(&file) { &mut sources.references } else { &mut local_names };
                names.extend(env_file_entries(text).into_iter().map(|(name, _)| name));
            }

            // The Compose file no longer lists this file. One that is merely missing is still read, as an empty file.
            if released.tracked.contains(path) && !read.env_files.contains_key(path) {
                sources.files.insert(file);
            }
        }

        sources.references.retain(|name| !local_names.contains(name));
        sources
    }
}
