//! Why a decision has no result.

use copepod_api::Status;

use crate::orders::OrderFailure;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OperationError {
    /// The request does not fit the state of the cluster. Only a person can change that.
    #[error("{0}")]
    Refused(String),
    /// Something that the request needs is away, and may return.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Order(#[from] OrderFailure),
    #[error("it was cancelled")]
    Cancelled,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Halt {
    /// An answer or an event is outstanding, and will wake the task.
    Waiting,
    Failed(OperationError),
}

pub type TaskResult<T> = Result<T, Halt>;

pub fn refuse<T>(why: impl Into<String>) -> TaskResult<T> {
    Err(Halt::Failed(OperationError::Refused(why.into())))
}

/// Separates the two halts, so that `?` passes on only the waiting.
pub fn settled<T>(decision: TaskResult<T>) -> TaskResult<Result<T, OperationError>> {
    match decision {
        Ok(value) => Ok(Ok(value)),
        Err(Halt::Failed(error)) => Ok(Err(error)),
        Err(Halt::Waiting) => Err(Halt::Waiting),
    }
}

impl OperationError {
    pub fn is_retryable(&self) -> bool {
        match self {
            OperationError::Refused(_) | OperationError::Cancelled => false,
            OperationError::Unavailable(_) | OperationError::Order(_) => true,
        }
    }
}

impl From<OperationError> for Halt {
    fn from(error: OperationError) -> Halt {
        Halt::Failed(error)
    }
}

impl From<OrderFailure> for Halt {
    fn from(failure: OrderFailure) -> Halt {
        Halt::Failed(failure.into())
    }
}

impl From<OperationError> for Status {
    fn from(error: OperationError) -> Status {
        // A node that refuses an order is available.
        if error.is_retryable() && !matches!(error, OperationError::Order(OrderFailure::Refused(_))) {
            Status::unavailable(error.to_string())
        } else {
            Status::new(409, "Conflict", error.to_string())
        }
    }
}
