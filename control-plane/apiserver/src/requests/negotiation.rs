//! Content negotiation: the encoding and the shape of a response.

use std::borrow::Cow;

use copepod_api::{Status, StatusResult};
use http::{
    HeaderMap, Uri,
    header::{ACCEPT, USER_AGENT},
};

use crate::requests::query::Query;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseFormat {
    pub shape: ObjectShape,
    pub encoding: Encoding,
    pub client: ClientKind,
}

/// Clients that see objects in different forms, by their `User-Agent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// Sees what kube-apiserver would show.
    Kubernetes,
    /// The command line, in every version, relies on objects as they are stored.
    Copepod,
    /// The console relies on `apiVersion` and `kind` in the items of lists.
    Browser,
    /// The provider for Terraform and OpenTofu would plan to remove the annotation with a template's configuration.
    Terraform,
}

impl ClientKind {
    fn of(headers: &HeaderMap) -> ClientKind {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
        if agent.starts_with("copepod") {
            ClientKind::Copepod
        } else if agent.starts_with("Mozilla/") {
            ClientKind::Browser
        } else if agent.contains("Terraform/") || agent.starts_with("terraform-provider-kubernetes") {
            ClientKind::Terraform
        } else {
            ClientKind::Kubernetes
        }
    }
}

/// The JSON of a whole object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ObjectForm {
    Stored,
    /// With the keys that kube-apiserver writes.
    Go,
}

/// The shape in which an object is returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ObjectShape {
    Whole,
    /// `PartialObjectMetadata`.
    Metadata(MetaVersion),
    Table(IncludeObject, MetaVersion),
}

/// The version of `meta.k8s.io` for metadata and tables. Both versions have the same fields; old clients know only the
/// older.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MetaVersion {
    V1,
    V1Beta1,
}

impl MetaVersion {
    fn of(range: &MediaRange) -> Option<MetaVersion> {
        match (range.parameter("g"), range.parameter("v")) {
            (Some("meta.k8s.io"), Some("v1")) => Some(MetaVersion::V1),
            (Some("meta.k8s.io"), Some("v1beta1")) => Some(MetaVersion::V1Beta1),
            _ => None,
        }
    }

    pub fn api_version(self) -> &'static str {
        match self {
            MetaVersion::V1 => "meta.k8s.io/v1",
            MetaVersion::V1Beta1 => "meta.k8s.io/v1beta1",
        }
    }
}

/// What the rows of a table contain besides their cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IncludeObject {
    Nothing,
    Metadata,
    Object,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Pretty,
    Yaml,
    Protobuf,
}

/// The formats that a handler supports.
#[derive(Clone, Copy)]
pub struct SupportedFormats {
    /// The kind has a protobuf message.
    pub has_protobuf: bool,
    /// The kind is stored, and can be returned as a table or as metadata.
    pub has_shapes: bool,
}

impl ResponseFormat {
    /// Whether items of lists of built-in kinds have `apiVersion` and `kind`, which Kubernetes leaves out.
    pub fn has_typed_items(&self) -> bool {
        matches!(self.client, ClientKind::Copepod | ClientKind::Browser)
    }

    /// Protobuf has no difference between the forms.
    pub fn form(&self) -> ObjectForm {
        let is_stored = self.client == ClientKind::Copepod || self.encoding == Encoding::Protobuf;
        if is_stored { ObjectForm::Stored } else { ObjectForm::Go }
    }

    pub fn of(headers: &HeaderMap, uri: &Uri, offer: SupportedFormats) -> StatusResult<ResponseFormat> {
        let SupportedFormats { has_protobuf, has_shapes } = offer;
        let json = json(headers, uri);
        let client = ClientKind::of(headers);
        let whole_json = ResponseFormat { shape: ObjectShape::Whole, encoding: json, client };
        if prefers_plain_json(headers) {
            return Ok(whole_json);
        }
        let mut ranges = ranges(headers).peekable();
        if ranges.peek().is_none() {
            return Ok(whole_json);
        }
        for range in ranges {
            let encoding = match &*range.media {
                "application/json" | "application/*" | "*/*" => json,
                "application/yaml" => Encoding::Yaml,
                copepod_protobuf::MEDIA_TYPE => Encoding::Protobuf,
                _ => continue,
            };
            let is_protobuf = encoding == Encoding::Protobuf;
            let shape = match (range.parameter("as"), MetaVersion::of(&range)) {
                (None, _) if is_protobuf && !has_protobuf => continue,
                (None, _) => ObjectShape::Whole,
                _ if !has_shapes => continue,
                // Tables have no protobuf message, because their cells are JSON.
                (Some("Table"), Some(meta)) if !is_protobuf => ObjectShape::Table(include(uri)?, meta),
                // The older version has other messages for lists, and its clients accept JSON as well.
                (Some("PartialObjectMetadata" | "PartialObjectMetadataList"), Some(meta))
                    if !is_protobuf || meta == MetaVersion::V1 =>
                {
                    ObjectShape::Metadata(meta)
                }
                _ => continue,
            };
            return Ok(ResponseFormat { shape, encoding, client });
        }
        let protobuf = if has_protobuf { ", application/vnd.kubernetes.protobuf" } else { "" };
        let shapes = if has_shapes {
            ", application/json;as=Table;v=v1;g=meta.k8s.io, \
             application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
        } else {
            ""
        };
        Err(Status::not_acceptable(format!(
            "only the following media types are accepted: application/json, application/yaml{protobuf}{shapes}"
        )))
    }
}

fn include(uri: &Uri) -> StatusResult<IncludeObject> {
    match Query::of(uri)?.text("includeObject") {
        None | Some("Metadata") => Ok(IncludeObject::Metadata),
        Some("None") => Ok(IncludeObject::Nothing),
        Some("Object") => Ok(IncludeObject::Object),
        Some(other) => Err(Status::bad_request(format!(
            "Unable to convert to Table as requested: includeObject: Invalid value: {other:?}: must be 'Metadata', 'Object', \
             'None', or empty"
        ))),
    }
}

/// The encoding of an error: that of the response, or JSON if the client accepts no supported one.
pub fn error_encoding(headers: &HeaderMap, uri: &Uri) -> Encoding {
    let json = json(headers, uri);
    if prefers_plain_json(headers) {
        return json;
    }
    let known = ranges(headers).find_map(|range| match &*range.media {
        "application/json" | "application/*" | "*/*" => Some(json),
        "application/yaml" => Some(Encoding::Yaml),
        copepod_protobuf::MEDIA_TYPE => Some(Encoding::Protobuf),
        _ => None,
    });
    known.unwrap_or(json)
}

/// Whether the first media range is JSON without parameters, as in most requests. Then the others need not be parsed.
fn prefers_plain_json(headers: &HeaderMap) -> bool {
    let rest = headers.get(ACCEPT).and_then(|accepted| accepted.as_bytes().strip_prefix(b"application/json"));
    matches!(rest, Some([] | [b',', ..]))
}

fn json(headers: &HeaderMap, uri: &Uri) -> Encoding {
    if is_pretty(headers, uri) { Encoding::Pretty } else { Encoding::Json }
}

/// Whether to indent JSON: people with curl or a browser read it.
fn is_pretty(headers: &HeaderMap, uri: &Uri) -> bool {
    let query = Query::of(uri).ok();
    if let Some(asked) = query.as_ref().and_then(|query| query.text("pretty")) {
        return ["1", "t", "T", "true", "True", "TRUE"].contains(&asked);
    }
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    ["curl/", "Mozilla/", "Wget/"].iter().any(|people| agent.starts_with(people))
}

/// The number of media ranges that are read. Clients send three or four.
const RANGES_MAX: usize = 64;

/// One media range of an `Accept` header.
pub struct MediaRange<'a> {
    /// In lower case.
    pub media: Cow<'a, str>,
    parameters: &'a str,
}

impl<'a> MediaRange<'a> {
    fn parse(range: &'a str) -> MediaRange<'a> {
        let (media, parameters) = range.split_once(';').unwrap_or((range, ""));
        let media = match media.trim() {
            media if media.bytes().any(|byte| byte.is_ascii_uppercase()) => Cow::Owned(media.to_ascii_lowercase()),
            media => Cow::Borrowed(media),
        };
        MediaRange { media, parameters }
    }

    pub fn parameter(&self, name: &str) -> Option<&'a str> {
        let mut parameters = self.parameters.split_terminator(';').filter_map(|parameter| parameter.split_once('='));
        parameters.find(|(own, _)| own.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
    }

    fn quality(&self) -> f32 {
        self.parameter("q").and_then(|q| q.parse().ok()).unwrap_or(1.0)
    }
}

/// The media ranges of a request in order of preference, without refused ones (`q=0`).
pub fn ranges(headers: &HeaderMap) -> impl Iterator<Item = MediaRange<'_>> {
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut ranges: Vec<(f32, MediaRange)> = values
        .flat_map(|value| value.split(',').map(MediaRange::parse))
        .map(|range| (range.quality(), range))
        .filter(|(quality, range)| !range.media.is_empty() && *quality > 0.0)
        .take(RANGES_MAX)
        .collect();
    ranges.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    ranges.into_iter().map(|(_, range)| range)
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_json_without_parameters_ends_the_negotiation_early() {
        let is_plain = |accepted: &'static str| {
            prefers_plain_json(&HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(accepted))]))
        };
        assert!(is_plain("application/json") && is_plain("application/json, */*"));
        for other in ["application/json;q=0", "application/json ;as=Table", "application/json-seq", "application/yaml"]
        {
            assert!(!is_plain(other), "{other}");
        }
    }
}
