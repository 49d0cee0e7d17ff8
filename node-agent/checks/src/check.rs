//! The result of one check.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckOutcome {
    Passed,
    /// Something may be wrong that cannot be tried on this machine.
    Note,
    /// Pods can run, but some feature cannot work.
    Warning,
    /// It fails now, and may pass without a change to this machine: a server that is not up yet.
    Unreachable,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineCheck {
    pub name: &'static str,
    pub outcome: CheckOutcome,
    pub found: String,
    /// Empty for a check that has passed.
    pub fix: String,
}

impl MachineCheck {
    pub(crate) fn passed(name: &'static str, found: impl Into<String>) -> MachineCheck {
        MachineCheck { name, outcome: CheckOutcome::Passed, found: found.into(), fix: String::new() }
    }

    pub(crate) fn warning(name: &'static str, found: impl Into<String>, fix: impl Into<String>) -> MachineCheck {
        MachineCheck { name, outcome: CheckOutcome::Warning, found: found.into(), fix: fix.into() }
    }

    pub(crate) fn failed(name: &'static str, found: impl Into<String>, fix: impl Into<String>) -> MachineCheck {
        MachineCheck { name, outcome: CheckOutcome::Failed, found: found.into(), fix: fix.into() }
    }

    /// One sentence, for a condition or a log line.
    pub fn message(&self) -> String {
        format!("{}; {}", self.found, self.fix)
    }
}

/// A row of the table that `copepod check` prints.
impl fmt::Display for MachineCheck {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outcome = match self.outcome {
            CheckOutcome::Passed => "ok",
            CheckOutcome::Note => "note",
            CheckOutcome::Warning => "warning",
            CheckOutcome::Unreachable | CheckOutcome::Failed => "FAILED",
        };
        write!(out, "{outcome:<9}{:<16}{}", self.name, self.found)?;
        if !self.fix.is_empty() {
            write!(out, "\n{:<25}fix: {}", "", self.fix)?;
        }
        Ok(())
    }
}
