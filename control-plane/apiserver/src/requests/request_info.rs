//! The object or collection that a request's path names.

use std::sync::Arc;

use copepod_api::{RequestTarget, Status, StatusResult, percent_encoding};
use copepod_registry::KindEntry;

/// A collection (without a name), an object, or a subresource.
#[derive(Clone)]
pub struct RequestInfo {
    pub entry: Arc<KindEntry>,
    /// Empty for cluster-scoped kinds, and for all namespaces.
    pub namespace: String,
    pub name: String,
    pub subresource: String,
}

impl RequestInfo {
    pub fn target(&self) -> RequestTarget {
        RequestTarget {
            resource: self.entry.kind.resource(),
            version: self.entry.kind.version.as_ref().into(),
            namespace: self.namespace.as_str().into(),
            name: self.name.as_str().into(),
            subresource: self.subresource.as_str().into(),
        }
    }

    pub fn namespace(&self) -> Option<&str> {
        (!self.namespace.is_empty()).then_some(&*self.namespace)
    }
}

/// Percent-decoding.
pub fn percent_decode(segment: &str) -> StatusResult<String> {
    percent_encoding::decode(segment)
        .ok_or_else(|| Status::bad_request(format!("the path is not properly escaped: {segment:?}")))
}
