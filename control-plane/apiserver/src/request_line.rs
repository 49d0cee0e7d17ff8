//! Names a request that has panicked, in its error, the log and the alert.

use std::fmt;

use copepod_api::Status;
use http::{Method, Request, Uri};

/// The method and the path. The query is left out, as it may have a command or a token.
pub struct RequestLine(Method, Uri);

impl RequestLine {
    pub fn of<B>(request: &Request<B>) -> RequestLine {
        RequestLine(request.method().clone(), request.uri().clone())
    }

    pub fn panicked(&self) -> Status {
        Status::internal(format!("the server panicked on {self}; its log has the details"))
    }
}

impl fmt::Display for RequestLine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.0, self.1.path())
    }
}
