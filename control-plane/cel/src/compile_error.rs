//! Why an expression does not compile.

use std::fmt;

/// The message of a syntax or type error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError(String);

impl CompileError {
    pub(crate) fn new(why: impl Into<String>) -> CompileError {
        CompileError(why.into())
    }
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "compilation failed: {}", self.0)
    }
}
