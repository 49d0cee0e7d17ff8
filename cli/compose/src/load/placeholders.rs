//! A machine on which every variable has a value, so that files can be loaded before their variables are known.

use std::{cell::Cell, path::Path};

use crate::{ComposeHost, EnvFileUse, ProjectFile};

/// A value that is valid as a name, a number and a port.
const PLACEHOLDER: &str = "1";

pub struct PlaceholderHost<'a> {
    machine: &'a dyn ComposeHost,
    has_substituted: Cell<bool>,
}

impl<'a> PlaceholderHost<'a> {
    pub fn new(machine: &'a dyn ComposeHost) -> PlaceholderHost<'a> {
        PlaceholderHost { machine, has_substituted: Cell::new(false) }
    }

    /// Returns whether a placeholder may be the cause of an error.
    pub fn has_substituted(&self) -> bool {
        self.has_substituted.get()
    }
}

impl ComposeHost for PlaceholderHost<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        // The loader asks for Compose's own settings whether or not a file refers to them.
        let value = self.machine.variable(name);
        if value.is_some() || name.starts_with("COMPOSE_") {
            return value;
        }

        self.has_substituted.set(true);
        Some(PLACEHOLDER.to_owned())
    }

    fn text(&self, path: &Path) -> Result<Option<String>, String> {
        self.machine.text(path)
    }

    fn is_file(&self, path: &Path) -> bool {
        self.machine.is_file(path)
    }

    fn files(&self, path: &Path) -> Result<Option<Vec<ProjectFile>>, String> {
        self.machine.files(path)
    }

    /// The cluster may have stored a file that is missing here.
    fn env_file(&self, path: &Path, usage: EnvFileUse) -> Result<Option<String>, String> {
        Ok(Some(self.machine.env_file(path, usage)?.unwrap_or_default()))
    }
}
