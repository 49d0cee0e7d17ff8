//! The headers that a route sets, adds and removes, parsed once.

use copepod_routes::HeaderChanges;
use http::{HeaderMap, HeaderName, HeaderValue};

#[derive(Debug, Default)]
pub struct CompiledChanges {
    pub set: Vec<(HeaderName, HeaderValue)>,
    pub add: Vec<(HeaderName, HeaderValue)>,
    pub remove: Vec<HeaderName>,
}

impl CompiledChanges {
    pub(crate) fn new(changes: &HeaderChanges, route: &str) -> CompiledChanges {
        let pair = |(name, value): (&String, &String)| {
            let pair = HeaderName::try_from(name).ok().zip(HeaderValue::try_from(value).ok());
            if pair.is_none() {
                tracing::warn!(route, header = name, "invalid header; it is not set");
            }
            pair
        };
        CompiledChanges {
            set: changes.set.iter().filter_map(pair).collect(),
            add: changes.add.iter().filter_map(pair).collect(),
            remove: changes.remove.iter().filter_map(|name| HeaderName::try_from(name).ok()).collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.set.is_empty() && self.add.is_empty() && self.remove.is_empty()
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name, value.clone());
        }
        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }
}
