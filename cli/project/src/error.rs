//! Why a function of this crate returns no result.

use std::fmt;

use copepod_api::Status;

pub type Decided<T> = Result<T, Undecided>;

#[derive(Debug)]
pub enum Undecided {
    /// The facts have open questions.
    Needs,
    /// The input has at least one mistake.
    Refused(Vec<ProjectError>),
    /// The cluster has refused to answer a question.
    Api(Status),
}

/// A mistake in the input, and what to do about it.
#[derive(Clone, Debug)]
pub struct ProjectError {
    pub message: String,
    pub hint: Option<String>,
}

impl Undecided {
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Undecided::Api(status) if status.code() == 403)
    }
}

impl From<ProjectError> for Undecided {
    fn from(error: ProjectError) -> Undecided {
        Undecided::Refused(vec![error])
    }
}

impl From<&Status> for Undecided {
    fn from(status: &Status) -> Undecided {
        Undecided::Api(status.clone())
    }
}

impl ProjectError {
    pub fn new(message: impl Into<String>) -> ProjectError {
        ProjectError { message: message.into(), hint: None }
    }

    pub fn hint(self, hint: impl Into<String>) -> ProjectError {
        ProjectError { hint: Some(hint.into()), ..self }
    }
}

impl fmt::Display for ProjectError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "error: {}", self.message)?;
        self.hint.iter().try_for_each(|hint| write!(formatter, "\nhint: {hint}"))
    }
}

/// Returns a function that adds what was being read to an error.
pub(crate) fn reading<E: fmt::Display>(what: impl fmt::Display) -> impl FnOnce(E) -> ProjectError {
    move |error| ProjectError::new(format!("{what}: {error}"))
}
