//! Errors as operators see them: what happened, to what, and what to do about it.

use std::fmt;

use copepod_api::Status;

use crate::{foreign_messages, output::plain};

/// The error that a command ends with.
#[derive(Debug)]
pub struct CliError {
    pub message: String,
    pub hint: Option<String>,
    /// For callers that act on some failures.
    pub cause: Option<FailureCause>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The API server has answered 403.
    Forbidden,
    /// No server has responded, or one has answered 429 or 5xx. A later attempt may succeed.
    Unavailable,
    /// A container lacks the program that was to run in it.
    ProgramNotFound,
    /// Another release is under way, or has come in between.
    ReleaseConflict,
    /// An object of a Compose project has the name of another project's.
    NameCollision,
    /// The user has pressed Ctrl-C, so the command must not start anything else.
    Interrupted,
    /// An argument is not a type of object that the cluster serves.
    UnknownType,
    /// A name without a type matches no object.
    UnknownName,
    /// A workload or Service exists, but currently has no pods.
    NoPods,
}

pub type CliResult<T = ()> = Result<T, CliError>;

impl CliError {
    pub fn new(message: impl Into<String>) -> CliError {
        CliError { message: message.into(), hint: None, cause: None }
    }

    pub fn caused_by(self, cause: impl Into<Option<FailureCause>>) -> CliError {
        CliError { cause: cause.into(), ..self }
    }

    pub fn is_forbidden(&self) -> bool {
        self.cause == Some(FailureCause::Forbidden)
    }

    pub fn is_unavailable(&self) -> bool {
        self.cause == Some(FailureCause::Unavailable)
    }

    pub fn hint(mut self, hint: impl Into<String>) -> CliError {
        self.hint = Some(hint.into());
        self
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "error: {}", plain(&self.message))?;
        match &self.hint {
            Some(hint) => write!(f, "\nhint: {}", plain(hint)),
            None => Ok(()),
        }
    }
}

/// Adds to an error what was being done.
pub trait ErrorContext<T> {
    fn context(self, what: impl fmt::Display) -> CliResult<T>;
}

impl<T, E: fmt::Display> ErrorContext<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> CliResult<T> {
        self.map_err(|error| CliError::new(format!("{what}: {error}")))
    }
}

/// The error of a command that the API refused.
pub fn refused(status: &Status) -> CliError {
    let reason = status.reason();
    let message = foreign_messages::without_patch_prefix(status.message());
    let message = if reason.is_empty() { message } else { format!("{message} ({reason})") };
    CliError::new(message).caused_by(match status.code() {
        403 => Some(FailureCause::Forbidden),
        429 | 500.. => Some(FailureCause::Unavailable),
        _ => None,
    })
}

impl From<Status> for CliError {
    fn from(status: Status) -> CliError {
        refused(&status)
    }
}

/// The error for a request to a path that servers and agents of 0.2.0 lack. `machine` is the subject of the sentence.
pub fn refused_by_machine(machine: &str, status: &Status) -> CliError {
    // An agent's refusal is plain text, so it has no reason, unlike that for a node that does not exist.
    let lacks_path = match status.code() {
        404 => status.reason() == "Unknown" || foreign_messages::is_unknown_path(status),
        code => code == 405,
    };
    match lacks_path {
        true => {
            CliError::new(format!("{machine} runs an older version of Copepod, and needs an upgrade for this command"))
                .hint("`copepod upgrade status` shows the version of each machine")
        }
        false => refused(status),
    }
}

/// The error for a refused question about the past.
pub fn unanswered(status: &Status) -> CliError {
    match foreign_messages::is_unknown_path(status) || status.reason() == "Unknown" && status.code() == 404 {
        true => CliError::new("this server does not support history for this request")
            .hint("Kubernetes and older versions of Copepod do not record history"),
        false => refused(status),
    }
}
