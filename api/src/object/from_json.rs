//! Decodes stored objects into the types of `k8s_openapi`.
//!
//! Those types are stricter than Go's, which decide what the API accepts: a condition must have a time, for example. A
//! reader must not lose an object over that. So an object that fails to decode is repaired along its schema
//! (`schema/repair.rs`) and decoded again. Other objects pay nothing.

use copepod_kinds::StrictDecoder;
use serde_json::Value;

use crate::schema::repair::repaired;

/// A type that can be decoded from the JSON of an object.
pub trait FromJson: Sized {
    fn from_json(text: &[u8]) -> serde_json::Result<Self>;

    /// By way of its text: `serde_json::from_value` would be a second decoder of the type.
    fn from_value(value: &Value) -> Result<Self, String> {
        Self::from_json(value.to_string().as_bytes()).map_err(|error| without_position(&error))
    }
}

impl<T: StrictDecoder> FromJson for T {
    fn from_json(text: &[u8]) -> serde_json::Result<T> {
        T::decode_strictly(text).or_else(|error| T::decode_strictly(&repaired_text(text).ok_or(error)?))
    }
}

/// Decodes like `FromJson::from_value`, but repairs nothing, so that validation can reject malformed input.
pub fn from_value_strictly<T: StrictDecoder>(value: &Value) -> Result<T, String> {
    T::decode_strictly(value.to_string().as_bytes()).map_err(|error| without_position(&error))
}

#[cold]
fn repaired_text(text: &[u8]) -> Option<Vec<u8>> {
    serde_json::to_vec(&repaired(serde_json::from_slice(text).ok()?)?).ok()
}

/// Line and column would be those of a text that nobody has seen.
fn without_position(error: &serde_json::Error) -> String {
    let (text, position) = (error.to_string(), format!(" at line {} column {}", error.line(), error.column()));
    text.strip_suffix(&position).unwrap_or(&text).to_owned()
}
