//! Why an agent cannot start.

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
    #[error("{0}")]
    Join(String),
    #[error("invalid node configuration: {0}")]
    Settings(String),
    #[error("cannot use the {room}: {reason}")]
    Room { room: &'static str, reason: String },
}

impl AgentError {
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> AgentError {
        let what = what.into();
        move |source| AgentError::Io { what, source }
    }
}
