//! The access that a request to an extension API server needs. Its kinds are unknown here, so path and method decide.

use copepod_access::{
    AccessRequest, RequestAttributes,
    permissions::{self, EndpointKind},
};
use copepod_api::SubresourceMode;
use http::Method;

use crate::requests::query::Query;

/// The parts of `/apis/GROUP/VERSION/…`.
pub struct AggregatedPath {
    pub group: String,
    pub version: String,
    rest: Vec<String>,
}

impl AggregatedPath {
    pub fn of(path: &str) -> Option<AggregatedPath> {
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        if parts.next() != Some("apis") {
            return None;
        }
        let decoded = |part: &str| crate::requests::request_info::percent_decode(part).ok();
        let (group, version) = (decoded(parts.next()?)?, decoded(parts.next()?)?);
        Some(AggregatedPath { group, version, rest: parts.map(decoded).collect::<Option<_>>()? })
    }

    /// Parses the path as Kubernetes does: resource, name and subresource, with or without a namespace. `verb` is the
    /// result of [`AggregatedPath::verb`].
    pub fn access_request<'a>(&'a self, path: &'a str, verb: &'a str) -> AccessRequest<'a> {
        let part = |index: usize| self.rest.get(index).map(String::as_str).unwrap_or_default();
        if self.rest.is_empty() {
            return AccessRequest::Path { verb, path };
        }
        let is_inside = part(0) == "namespaces" && self.rest.len() > 2;
        let (namespace, first) = if is_inside { (part(1), 2) } else { ("", 0) };
        AccessRequest::Object(RequestAttributes {
            verb,
            group: &self.group,
            resource: part(first),
            name: part(first + 1),
            subresource: part(first + 2),
            namespace,
            ..RequestAttributes::default()
        })
    }

    /// Kubernetes' verb for the request; for a path without a resource, the method's own name.
    pub fn verb(&self, method: &Method, query: &Query) -> &'static str {
        let first =
            if self.rest.first().is_some_and(|part| part == "namespaces") && self.rest.len() > 2 { 2 } else { 0 };
        let endpoint = match self.rest.len() {
            0 if *method == Method::POST => return "post",
            0 => EndpointKind::Subresource(SubresourceMode::Proxy),
            n if n > first + 1 => EndpointKind::Subresource(SubresourceMode::Proxy),
            _ if *method == Method::GET && query.flag("watch") => EndpointKind::Watch,
            _ => EndpointKind::Collection,
        };
        permissions::required_verb(method.as_str(), endpoint).unwrap_or("get")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_methods_say_what_is_wished() {
        let cases = [
            (Method::GET, "/apis/g/v1", r#"get path "/apis/g/v1""#),
            (Method::GET, "/apis/g/v1/flunders", r#"list resource "flunders" in API group "g" at the cluster scope"#),
            (
                Method::GET,
                "/apis/g/v1/namespaces/n/flunders?watch=1",
                r#"watch resource "flunders" in API group "g" in the namespace "n""#,
            ),
            (
                Method::PUT,
                "/apis/g/v1/namespaces/n/flunders/a/status",
                r#"update resource "flunders/status" in API group "g" in the namespace "n""#,
            ),
            (
                Method::DELETE,
                "/apis/g/v1/namespaces/n/flunders",
                r#"deletecollection resource "flunders" in API group "g" in the namespace "n""#,
            ),
        ];
        for (method, path, expected) in cases {
            let uri: http::Uri = path.parse().unwrap();
            let parts = AggregatedPath::of(uri.path()).unwrap();
            let verb = parts.verb(&method, &Query::of(&uri).unwrap());
            assert_eq!(parts.access_request(uri.path(), verb).to_string(), expected);
        }
        assert!(AggregatedPath::of("/api/v1/pods").is_none() && AggregatedPath::of("/apis/g").is_none());
    }
}
