//! The part of a tree that a walk visits.

use std::collections::BTreeMap;

/// What is selected of one entry. The entry itself always is, so a walk also visits the directories above each path.
pub(crate) enum TreeSelection {
    /// Everything below the entry.
    All,
    /// Only these entries of a directory, if they exist.
    Names(BTreeMap<Vec<u8>, TreeSelection>),
}

impl TreeSelection {
    /// Selects an entry, and nothing below it.
    pub fn entry_only() -> TreeSelection {
        TreeSelection::Names(BTreeMap::new())
    }

    /// Adds the entry at `path`, and returns the selection that covers it.
    pub fn add_entry(&mut self, path: &[Vec<u8>]) -> &mut TreeSelection {
        match (self, path.split_first()) {
            (TreeSelection::Names(names), Some((name, rest))) => {
                names.entry(name.clone()).or_insert_with(TreeSelection::entry_only).add_entry(rest)
            }
            (selection, _) => selection,
        }
    }

    /// Adds the entry at `path` and everything below it.
    pub fn add_tree(&mut self, path: &[Vec<u8>]) {
        *self.add_entry(path) = TreeSelection::All;
    }

    /// Returns what is selected of one entry of this directory.
    pub fn below(&self, name: &[u8]) -> Option<&TreeSelection> {
        match self {
            TreeSelection::All => Some(self),
            TreeSelection::Names(names) => names.get(name),
        }
    }

    pub fn contains(&self, path: &[Vec<u8>]) -> bool {
        path.iter().try_fold(self, |selection, name| selection.below(name)).is_some()
    }
}
