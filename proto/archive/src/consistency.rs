//! Whether the files of a saved volume are of one moment.
//!
//! The verdict is known only when all files have been read, so it is the tree's last `Note`. Programs that do not know
//! verdicts show it as a note, and a bad one as a loss. No file can forge it: notes about files begin with a quote.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ArchiveRecord;

/// How the note ends that a file gets if it was written to while it was read.
pub(crate) const CHANGED_WHILE_READ: &str = "changed while it was read";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ConsistencyLevel {
    /// Of one moment, for which the pods' backup hooks prepared the application.
    Application,
    /// Of one moment, as after a power cut.
    Crash,
    /// Files changed while the volume was read. A database may open with wrong data.
    Inconsistent,
    /// An older version saved it, and saw no file change. It did not look for changes between two files.
    #[serde(other)]
    Unknown,
}

impl ConsistencyLevel {
    pub fn as_str(self) -> &'static str {
        match self {
            ConsistencyLevel::Application => "application-consistent",
            ConsistencyLevel::Crash => "crash-consistent",
            ConsistencyLevel::Inconsistent => "not consistent",
            ConsistencyLevel::Unknown => "consistency unknown",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeConsistency {
    pub level: ConsistencyLevel,
    /// How that was achieved, or why not.
    pub detail: String,
}

impl VolumeConsistency {
    pub fn new(level: ConsistencyLevel, detail: impl Into<String>) -> VolumeConsistency {
        VolumeConsistency { level, detail: detail.into() }
    }

    pub fn is_inconsistent(&self) -> bool {
        self.level == ConsistencyLevel::Inconsistent
    }

    pub fn to_record(&self) -> ArchiveRecord {
        ArchiveRecord::Note { is_loss: self.is_inconsistent(), text: self.to_string() }
    }

    pub(crate) fn from_note(text: &str) -> Option<VolumeConsistency> {
        let (name, detail) = text.split_once(": ")?;
        let levels = [ConsistencyLevel::Application, ConsistencyLevel::Crash, ConsistencyLevel::Inconsistent];
        levels.into_iter().find(|level| level.as_str() == name).map(|level| VolumeConsistency::new(level, detail))
    }

    /// What a note about a file says of a tree that has no verdict.
    pub(crate) fn from_change(text: &str) -> Option<VolumeConsistency> {
        text.ends_with(CHANGED_WHILE_READ).then(|| VolumeConsistency::new(ConsistencyLevel::Inconsistent, text))
    }
}

impl fmt::Display for VolumeConsistency {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.level.as_str(), self.detail)
    }
}
