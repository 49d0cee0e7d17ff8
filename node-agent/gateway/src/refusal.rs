//! Why the gateway responds by itself instead of forwarding a request.

use http::StatusCode;

/// What visitors read instead of a reason that is about the inside of the cluster.
const UNAVAILABLE: &str = "this site is not available right now; please try again later";

/// Why the gateway answers by itself.
#[derive(Debug)]
pub struct Refusal {
    pub status: StatusCode,
    pub reason: String,
    /// The reason may name routes, Services or pods, so only the logs get it.
    is_internal: bool,
}

impl Refusal {
    pub fn public_reason(&self) -> &str {
        if self.is_internal { UNAVAILABLE } else { &self.reason }
    }
}

/// Refuses a request for a reason that its client may read.
pub fn refuse(status: StatusCode, reason: impl Into<String>) -> Refusal {
    Refusal { status, reason: reason.into(), is_internal: false }
}

/// Fails a request because of its route or its pods.
pub fn unavailable(status: StatusCode, reason: impl Into<String>) -> Refusal {
    Refusal { status, reason: reason.into(), is_internal: true }
}
