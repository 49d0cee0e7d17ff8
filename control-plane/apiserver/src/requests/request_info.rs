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

/// The segments of a path that are not empty, still encoded. Each request pays for this, and `split` searches for short
/// pieces at a high cost for each.
pub fn path_segments(path: &str) -> Vec<&str> {
    let (mut segments, mut start) = (Vec::with_capacity(8), 0);
    for segment in path.as_bytes().split(|byte| *byte == b'/') {
        if !segment.is_empty() {
            segments.push(&path[start..start + segment.len()]);
        }
        start += segment.len() + 1;
    }
    segments
}

/// Percent-decoding.
pub fn percent_decode(segment: &str) -> StatusResult<String> {
    percent_encoding::decode(segment)
        .ok_or_else(|| Status::bad_request(format!("the path is not properly escaped: {segment:?}")))
}
