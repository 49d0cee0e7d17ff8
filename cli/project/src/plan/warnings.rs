//! Finds the warnings that the live release already had. An apply that repeated them would hide the new ones.

use std::collections::{BTreeMap, BTreeSet};

use copepod_compose::ComposeMessage;

/// Each warning as a release records it, and as it is printed.
pub(super) struct ProjectWarnings(Vec<(String, String)>);

impl ProjectWarnings {
    pub fn of_files(messages: &[ComposeMessage]) -> ProjectWarnings {
        ProjectWarnings(messages.iter().map(|message| (message.text().to_owned(), message.to_string())).collect())
    }

    pub fn extend(&mut self, warnings: impl IntoIterator<Item = String>) {
        self.0.extend(warnings.into_iter().map(|warning| (warning.clone(), warning)));
    }

    pub fn lines(&self) -> Vec<String> {
        self.0.iter().map(|(_, line)| line.clone()).collect()
    }

    pub fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for (text, _) in &self.0 {
            *counts.entry(text.clone()).or_default() += 1;
        }
        counts
    }

    /// Returns the lines that a release with these `counts` had. A text that now applies in more places is new.
    pub fn repeated(&self, released: &BTreeMap<String, usize>) -> BTreeSet<String> {
        let counts = self.counts();
        let repeated = self.0.iter().filter(|(text, _)| released.get(text) >= counts.get(text));
        repeated.map(|(_, line)| line.clone()).collect()
    }
}
