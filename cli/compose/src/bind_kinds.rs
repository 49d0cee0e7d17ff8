//! The kinds of relative bind mounts, as `plan` reports them.

use std::fmt;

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
}

#[derive(Clone, Copy)]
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

/// Returns whether a file does not count as content of its directory. The path has slashes.
pub fn is_placeholder(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    PLACEHOLDERS.contains(&name) || name.split('.').next().is_some_and(|stem| stem.eq_ignore_ascii_case("README"))
}
