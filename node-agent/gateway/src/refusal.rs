//! Why the gateway responds by itself instead of forwarding a request.

use http::StatusCode;

/// Why the gateway answers by itself.
#[derive(Debug)]
pub struct Refusal {
    pub status: StatusCode,
    pub reason: String,
}

pub fn refuse(status: StatusCode, reason: impl Into<String>) -> Refusal {
    Refusal { status, reason: reason.into() }
}
