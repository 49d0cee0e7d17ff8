//! The kinds of relative bind mounts, as `plan` reports them.

use std::{collections::BTreeSet, fmt};

use serde_json::{Value, json};

/// Files that keep an empty directory in a repository, or that file managers leave behind.
const PLACEHOLDERS: &[&str] =
    &[".gitkeep", ".gitignore", ".keep", ".empty", ".placeholder", ".DS_Store", "Thumbs.db", "desktop.ini"];

/// A mount of a path of the project.
pub struct ComposeBind {
    pub service: String,
    /// The path as the Compose file has it.
    pub source: String,
    pub target: String,
    pub kind: BindKind,
    /// The PVC with its files, unless they are in Secrets.
    pub claim: Option<String>,
    /// Whether it is a new directory of only tracked files, for which the file specifies neither `:ro` nor `:rw`.
    pub is_undecided: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BindKind {
    Copy,
    Writable,
    /// A mount with `:ro` of a PVC that other mounts may write to.
    ReadOnlyVolume,
}

impl ComposeBind {
    pub fn to_json(&self) -> Value {
        let kind = match self.kind {
            BindKind::Copy => "copy",
            BindKind::Writable => "writable",
            BindKind::ReadOnlyVolume => "readOnlyVolume",
        };
        json!({"service": self.service, "source": self.source, "target": self.target, "kind": kind, "pvc": self.claim})
    }
}

impl fmt::Display for ComposeBind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            BindKind::Copy => "a read-only copy",
            BindKind::Writable => "writable and kept",
            BindKind::ReadOnlyVolume => "a read-only view of the files",
        };
        write!(f, "{}: {} at {} is {kind}", self.service, self.source, self.target)?;
        self.claim.iter().try_for_each(|claim| write!(f, " in the PVC {claim}"))
    }
}

/// Returns what the user should know about new mounts that could be of either kind.
pub fn bind_notes(binds: &[ComposeBind]) -> Vec<String> {
    let sources = |kind: BindKind| {
        let undecided = binds.iter().filter(|bind| bind.is_undecided && bind.kind == kind);
        let sources: BTreeSet<&str> = undecided.map(|bind| bind.source.as_str()).collect();
        (!sources.is_empty()).then(|| Vec::from_iter(sources).join(", "))
    };

    let mut notes = Vec::new();
    if let Some(sources) = sources(BindKind::Writable) {
        notes.push(format!(
            "Git tracks all files in {sources}; if the service only reads them, :ro would allow updates without downtime"
        ));
    }
    if let Some(sources) = sources(BindKind::Copy) {
        notes.push(format!(
            "a service with several replicas gets a read-only copy of {sources}; add :rw if it has to write there"
        ));
    }
    notes
}

/// Returns whether a file does not count as content of its directory. The path has slashes.
pub fn is_placeholder(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    PLACEHOLDERS.contains(&name) || name.split('.').next().is_some_and(|stem| stem.eq_ignore_ascii_case("README"))
}
