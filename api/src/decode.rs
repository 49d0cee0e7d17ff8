//! Decodes JSON and YAML from outside.
//!
//! Both become the same `Value`. Both decoders report duplicate fields (the last one counts, as in Kubernetes, and the
//! caller decides whether that is an error), report the position of mistakes, and limit size and depth, because anybody
//! may have sent the input.

mod json;
pub mod libyaml_compat;
mod yaml;
mod yaml_writer;

use std::fmt;

use serde_json::Value;

pub use json::{json, json_body};
pub use yaml::{yaml, yaml_documents, yaml_position};
pub use yaml_writer::to_yaml;

/// The largest request body, as in Kubernetes. A larger one would not fit into a transaction with others.
pub const BODY_BYTES_MAX: usize = 3 << 20;

/// How deep values may nest. The deepest objects in use are schemas of schemas, at about 60. Decoding, schema checks
/// and merges recurse, and a thread's stack has to hold that.
pub const DEPTH_MAX: usize = 120;

#[derive(Clone, Copy, Debug)]
pub struct DecodeLimits {
    pub bytes: usize,
    pub depth: usize,
}

impl Default for DecodeLimits {
    fn default() -> Self {
        DecodeLimits { bytes: BODY_BYTES_MAX, depth: DEPTH_MAX }
    }
}

/// A field that occurs twice in a map of a YAML document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DuplicateField {
    pub path: String,
    pub key: String,
    /// From 1.
    pub line: usize,
}

/// One document of a YAML stream.
#[derive(Clone, Debug, PartialEq)]
pub struct Document {
    pub value: Value,
    pub duplicates: Vec<DuplicateField>,
    /// The line at which it starts, from 1.
    pub line: usize,
}

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub struct DecodeError {
    pub fault: DecodeErrorKind,
    pub message: String,
    /// Line and column, both from 1, if the mistake has a position.
    pub at: Option<(usize, usize)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecodeErrorKind {
    /// More bytes than the limit; the API answers 413.
    TooLarge,
    TooDeep,
    Syntax,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((line, column)) = self.at {
            write!(f, "line {line}, column {column}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl DecodeError {
    fn too_large(limits: &DecodeLimits, n_bytes: usize) -> Self {
        let message = format!("{n_bytes} bytes exceed the limit of {}; split the request", limits.bytes);
        DecodeError { fault: DecodeErrorKind::TooLarge, message, at: None }
    }

    pub fn syntax(message: impl Into<String>, at: (usize, usize)) -> Self {
        DecodeError { fault: DecodeErrorKind::Syntax, message: message.into(), at: Some(at) }
    }

    fn too_deep(limits: &DecodeLimits, at: (usize, usize)) -> Self {
        let message = format!("values are nested more than {} levels deep", limits.depth);
        DecodeError { fault: DecodeErrorKind::TooDeep, message, at: Some(at) }
    }
}

/// Decodes a file written by people: YAML, or a sequence of JSON values.
pub fn documents(text: &str, limits: &DecodeLimits) -> Result<Vec<Document>, DecodeError> {
    if text.len() <= limits.bytes
        && text.trim_start().starts_with('{')
        && let Ok(documents) = json::json_documents(text, limits)
    {
        return Ok(documents);
    }
    // The text may be YAML that starts with a bracket. Otherwise it has a mistake, and the YAML decoder's message is
    // better.
    yaml_documents(text.as_bytes(), limits)
}

/// Canonical JSON: keys sorted, no white space.
pub fn to_json(value: &Value) -> Vec<u8> {
    serde_json::to_vec(value).expect("a Value always encodes: its maps have string keys")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn files_hold_yaml_or_json_or_several_of_them() {
        let read = |text: &str| {
            let documents = documents(text, &DecodeLimits::default()).map_err(|error| error.to_string())?;
            Ok::<_, String>(documents.into_iter().map(|it| (it.value, it.line)).collect::<Vec<_>>())
        };
        assert_eq!(
            read("{\"a\": \"\\ud83e\\udd90\"}\n\n{\"b\":\n2}").unwrap(),
            [(json!({"a": "🦐"}), 1), (json!({"b": 2}), 3)]
        );
        assert_eq!(read("{a: yes}\n---\n{\"b\": 2}").unwrap(), [(json!({"a": true}), 1), (json!({"b": 2}), 3)]);
        assert_eq!(read("a: 1").unwrap(), [(json!({"a": 1}), 1)]);
        assert!(read("{\"a\": 1,\n\"b\" 2}").unwrap_err().starts_with("line 2"));
    }
}
