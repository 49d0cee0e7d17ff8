//! Decodes JSON into a `Value`, and reports the paths of duplicate fields.

use std::{cell::RefCell, fmt};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{DecodeError, DecodeErrorKind, DecodeLimits, Document};
use crate::validation::field::FieldPath;

/// Decodes one JSON value and returns it with the paths of duplicate fields.
pub fn json(bytes: &[u8], limits: &DecodeLimits) -> Result<(Value, Vec<String>), DecodeError> {
    if bytes.len() > limits.bytes {
        return Err(DecodeError::too_large(limits, bytes.len()));
    }
    let mut reader = serde_json::Deserializer::from_slice(bytes);
    let (value, duplicates) = next(&mut reader, limits)?;
    reader.end().map_err(|error| fault(&error))?;
    Ok((value, duplicates))
}

/// Like `json`, for the body of a request or response. As in Go, bytes that are not UTF-8 and halves of surrogate pairs
/// become U+FFFD: programs send them when they cut a message short.
pub fn json_body(bytes: &[u8], limits: &DecodeLimits) -> Result<(Value, Vec<String>), DecodeError> {
    json(bytes, limits).or_else(|error| match error.fault {
        DecodeErrorKind::Syntax => json(without_lone_surrogates(&String::from_utf8_lossy(bytes)).as_bytes(), limits),
        _ => Err(error),
    })
}

fn without_lone_surrogates(text: &str) -> String {
    const ESCAPE_BYTES: usize = r"\ud800".len();
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix(r"\u")?.get(..4)?, 16).ok();
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let (length, is_lone) = match (unit(rest), rest.get(ESCAPE_BYTES..).and_then(unit)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (2 * ESCAPE_BYTES, false),
            (Some(0xd800..0xe000), _) => (ESCAPE_BYTES, true),
            _ => (if rest.starts_with(r"\\") { 2 } else { 1 }, false),
        };
        out.push_str(if is_lone { r"\ufffd" } else { &rest[..length] });
        rest = &rest[length..];
    }
    out + rest
}

/// Decodes a sequence of JSON values, as `jq` writes them, with the lines at which they start. A duplicate field is an
/// error.
pub(super) fn json_documents(text: &str, limits: &DecodeLimits) -> Result<Vec<Document>, DecodeError> {
    let mut reader = serde_json::Deserializer::from_str(text);
    let mut documents = Vec::new();
    // The error of `end` has the position of the next value.
    while let Err(start) = reader.end() {
        let (value, duplicates) = next(&mut reader, limits)?;
        if let Some(path) = duplicates.first() {
            return Err(DecodeError::syntax(format!("duplicate key {path}"), (start.line(), start.column())));
        }
        documents.push(Document { value, duplicates: Vec::new(), line: start.line() });
    }
    Ok(documents)
}

fn next<'de>(
    reader: &mut serde_json::Deserializer<impl serde_json::de::Read<'de>>,
    limits: &DecodeLimits,
) -> Result<(Value, Vec<String>), DecodeError> {
    let found = Found { duplicates: RefCell::default(), is_too_deep: RefCell::new(false), limits };
    let value = Node { found: &found, path: None, depth: 0 }.deserialize(reader).map_err(|error| {
        let at = (error.line(), error.column());
        if *found.is_too_deep.borrow() { DecodeError::too_deep(limits, at) } else { fault(&error) }
    })?;
    Ok((value, found.duplicates.into_inner()))
}

fn fault(error: &serde_json::Error) -> DecodeError {
    let at = (error.line(), error.column());
    let text = error.to_string();
    let message = text.rsplit_once(" at line ").map_or(text.as_str(), |(message, _)| message);
    DecodeError { fault: DecodeErrorKind::Syntax, message: message.to_owned(), at: (at.0 > 0).then_some(at) }
}

struct Found<'a> {
    duplicates: RefCell<Vec<String>>,
    is_too_deep: RefCell<bool>,
    limits: &'a DecodeLimits,
}

#[derive(Clone, Copy)]
struct Node<'a> {
    found: &'a Found<'a>,
    path: Option<&'a FieldPath<'a>>,
    depth: usize,
}

impl Node<'_> {
    fn inner_depth<E: Error>(&self) -> Result<usize, E> {
        if self.depth >= self.found.limits.depth {
            *self.found.is_too_deep.borrow_mut() = true;
            return Err(E::custom("too deep"));
        }
        Ok(self.depth + 1)
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let depth = self.inner_depth()?;
        let mut list = Vec::new();
        loop {
            let path = self.path.map(|path| path.index(list.len()));
            let node = Node { found: self.found, path: path.as_ref(), depth };
            match entries.next_element_seed(node)? {
                Some(value) => list.push(value),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let depth = self.inner_depth()?;
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            let path = self.path.map_or(FieldPath::root(&key), |path| path.at(&key));
            if map.contains_key(&key) {
                self.found.duplicates.borrow_mut().push(path.to_string());
            }
            let value = entries.next_value_seed(Node { found: self.found, path: Some(&path), depth })?;
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<(Value, Vec<String>), String> {
        json(text.as_bytes(), &DecodeLimits::default()).map_err(|error| error.to_string())
    }

    #[test]
    fn numbers_are_read_to_the_last_digit() {
        let number = "66666667.686666444444";
        let (read, _) = json(number.as_bytes(), &DecodeLimits::default()).unwrap();
        assert_eq!(read.as_f64(), number.parse().ok());
        assert_eq!(json(read.to_string().as_bytes(), &DecodeLimits::default()).unwrap().0, read);
    }

    #[test]
    fn the_last_of_two_fields_counts_and_both_are_told() {
        let (value, duplicates) = read(r#"{"a":1,"a":2,"spec":{"list":[{"x":1},{"x":1,"x":{"y":1,"y":2}}]}}"#).unwrap();
        assert_eq!(value, serde_json::json!({"a": 2, "spec": {"list": [{"x": 1}, {"x": {"y": 2}}]}}));
        assert_eq!(duplicates, ["a", "spec.list[1].x", "spec.list[1].x.y"]);
    }

    #[test]
    fn mistakes_have_a_place() {
        assert_eq!(read("{\n \"a\": trx\n}").unwrap_err(), "line 2, column 9: expected ident");
        assert_eq!(read("{} x").unwrap_err(), "line 1, column 4: trailing characters");
        assert!(read("").unwrap_err().contains("EOF"));
        assert!(json(b"\xff", &DecodeLimits::default()).is_err());
        assert!(read(r#""\ud800""#).is_err());
    }

    #[test]
    fn a_body_may_have_broken_characters() {
        let body = b"[\"a\xc3\", \"\\ud83d\", \"\\ude00\\ud83d\\ude00\", \"\\\\ud83d\"]";
        let (value, _) = json_body(body, &DecodeLimits::default()).unwrap();
        assert_eq!(value, serde_json::json!(["a\u{fffd}", "\u{fffd}", "\u{fffd}\u{1f600}", "\\ud83d"]));
        assert!(json_body(b"[\xff]", &DecodeLimits::default()).is_err());
    }

    #[test]
    fn size_and_depth_are_bounded() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        assert!(read(&nested(super::super::DEPTH_MAX)).is_ok());
        let error = json(nested(200_000).as_bytes(), &DecodeLimits::default()).unwrap_err();
        assert_eq!(error.fault, DecodeErrorKind::TooDeep);
        let large = format!("\"{}\"", "x".repeat(super::super::BODY_BYTES_MAX));
        assert_eq!(json(large.as_bytes(), &DecodeLimits::default()).unwrap_err().fault, DecodeErrorKind::TooLarge);
    }
}
