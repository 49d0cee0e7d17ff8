//! Decodes the protobuf bodies of requests into JSON.
//!
//! Go writes empty strings, zeros and `false` for fields that cannot be absent. They count as absent here, as in Go's
//! JSON.

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    Status, StatusResult, Timestamp,
    decode::{self, DEPTH_MAX},
    schema::is_empty,
    time,
};
use serde_json::{Map, Value, json};

use super::{
    MAGIC, MEDIA_TYPE,
    message_types::{self, FieldCardinality, FieldValueType, SCHEMA, messages},
    wire_format::{WireReader, WireValue, malformed, text, varint},
};

/// How many values one body may hold: a value of two bytes takes fifty times that when decoded.
const VALUES_MAX: usize = 500_000;

/// Decodes the object in a body, `apiVersion` and `kind` included.
pub fn decode(bytes: &[u8]) -> StatusResult<Value> {
    let envelope = bytes.strip_prefix(MAGIC).ok_or_else(|| malformed("the prefix \"k8s\\0\" is missing"))?;
    let (mut api_version, mut kind, mut raw) = (String::new(), String::new(), &[][..]);
    for field in WireReader(envelope) {
        match field? {
            (1, WireValue::Bytes(types)) => {
                for field in WireReader(types) {
                    match field? {
                        (1, WireValue::Bytes(bytes)) => api_version = text(bytes)?,
                        (2, WireValue::Bytes(bytes)) => kind = text(bytes)?,
                        _ => {}
                    }
                }
            }
            (2, WireValue::Bytes(bytes)) => raw = bytes,
            (3, WireValue::Bytes(encoding)) if !encoding.is_empty() => {
                return Err(malformed("content encoding is not supported"));
            }
            _ => {}
        }
    }
    let known = message_types::protobuf_kind(&api_version, &kind).ok_or_else(|| {
        Status::unsupported_media_type(format!(
            "{kind} of {api_version} is not supported in {MEDIA_TYPE}; send application/json"
        ))
    })?;
    let mut object = Decoder { n_values: 0, depth: 0 }.message(known.message, raw)?;
    object.insert("apiVersion".to_owned(), json!(api_version));
    object.insert("kind".to_owned(), json!(kind));
    Ok(Value::Object(object))
}

struct Decoder {
    n_values: usize,
    depth: usize,
}

impl Decoder {
    fn message(&mut self, message: &str, bytes: &[u8]) -> StatusResult<Map<String, Value>> {
        let message = messages().get(message).ok_or_else(|| malformed(&format!("unknown message type {message}")))?;
        if self.depth == DEPTH_MAX {
            // Only schemas nest deeper than about twelve levels, and JSON has the same limit.
            return Err(malformed(&format!("nesting exceeds {DEPTH_MAX} levels")));
        }
        self.depth += 1;
        let mut object = Map::new();
        for read in WireReader(bytes) {
            let (number, wire) = read?;
            // A newer client may know more fields. Unknown fields are ignored, as in JSON.
            let Some(field) = message.fields.get(&number) else { continue };
            self.n_values += 1;
            if self.n_values > VALUES_MAX {
                return Err(Status::too_large(format!(
                    "the body has more than {VALUES_MAX} values; split the request"
                )));
            }
            match (field.name, &field.kind) {
                (Some(name), kind) => self.field(&mut object, name, kind, wire)?,
                (
                    None,
                    FieldCardinality::One(FieldValueType::MessageType(inner))
                    | FieldCardinality::Optional(FieldValueType::MessageType(inner)),
                ) => {
                    object.extend(self.message(inner, wire.bytes()?)?);
                }
                (None, _) => {}
            }
        }
        self.depth -= 1;
        Ok(object)
    }

    fn field(
        &mut self,
        object: &mut Map<String, Value>,
        name: &str,
        kind: &FieldCardinality,
        wire: WireValue<'_>,
    ) -> StatusResult<()> {
        match kind {
            FieldCardinality::List(item) => {
                let items = object.entry(name).or_insert_with(|| json!([]));
                let items = items.as_array_mut().ok_or_else(|| malformed(name))?;
                match (item, wire) {
                    // The numbers of a list may be packed into one field.
                    (FieldValueType::Integer, WireValue::Bytes(mut packed)) => {
                        while !packed.is_empty() {
                            items.push(json!(varint(&mut packed)? as i64));
                        }
                    }
                    _ => items.push(self.value(item, wire)?.unwrap_or_else(|| json!({}))),
                }
            }
            FieldCardinality::Map(item) => {
                let (mut key, mut value) = (String::new(), None);
                for read in WireReader(wire.bytes()?) {
                    match read? {
                        (1, WireValue::Bytes(bytes)) => key = text(bytes)?,
                        (2, wire) => value = self.value(item, wire)?,
                        _ => {}
                    }
                }
                // A missing value counts as an empty string or message.
                if value.is_none() {
                    value = self.value(item, WireValue::Bytes(&[])).ok().flatten();
                }
                let map = object.entry(name).or_insert_with(|| json!({}));
                map.as_object_mut().ok_or_else(|| malformed(name))?.insert(key, value.unwrap_or_else(|| json!("")));
            }
            FieldCardinality::Optional(item) => {
                if let Some(value) = self.value(item, wire)? {
                    object.insert(name.to_owned(), value);
                }
            }
            FieldCardinality::One(item) => {
                if let Some(value) = self.value(item, wire)?.filter(|value| !is_empty(value)) {
                    object.insert(name.to_owned(), value);
                }
            }
        }
        Ok(())
    }

    /// `None` for a time that is not set.
    fn value(&mut self, item: &FieldValueType, wire: WireValue<'_>) -> StatusResult<Option<Value>> {
        Ok(Some(match item {
            FieldValueType::Text => json!(text(wire.bytes()?)?),
            FieldValueType::Bool => json!(wire.number()? != 0),
            FieldValueType::Integer => json!(wire.number()? as i64),
            FieldValueType::Double => number(wire.bytes()?)?,
            FieldValueType::Bytes => json!(BASE64_STANDARD.encode(wire.bytes()?)),
            FieldValueType::Quantity => json!(quantity(wire.bytes()?)?),
            FieldValueType::IntOrString => int_or_string(wire.bytes()?)?,
            FieldValueType::Time => return instant(wire.bytes()?, false),
            FieldValueType::MicroTime => return instant(wire.bytes()?, true),
            FieldValueType::Embedded => return embedded_json(wire.bytes()?),
            FieldValueType::Texts => json!(texts(wire.bytes()?, 1)?),
            FieldValueType::SchemaOrBool => {
                let (mut allows, mut schema) = (false, None);
                for read in WireReader(wire.bytes()?) {
                    match read? {
                        (1, wire) => allows = wire.number()? != 0,
                        (2, wire) => schema = Some(self.message(SCHEMA, wire.bytes()?)?),
                        _ => {}
                    }
                }
                schema.map_or(json!(allows), Value::Object)
            }
            FieldValueType::SchemaOrList => {
                let (mut schema, mut schemas) = (None, Vec::new());
                for read in WireReader(wire.bytes()?) {
                    match read? {
                        (1, wire) => schema = Some(self.message(SCHEMA, wire.bytes()?)?),
                        (2, wire) => schemas.push(Value::Object(self.message(SCHEMA, wire.bytes()?)?)),
                        _ => {}
                    }
                }
                schema.map_or(Value::Array(schemas), Value::Object)
            }
            FieldValueType::SchemaOrTexts => {
                let bytes = wire.bytes()?;
                let mut schema = None;
                for read in WireReader(bytes) {
                    if let (1, wire) = read? {
                        schema = Some(self.message(SCHEMA, wire.bytes()?)?);
                    }
                }
                match schema {
                    Some(schema) => Value::Object(schema),
                    None => json!(texts(bytes, 2)?),
                }
            }
            FieldValueType::MessageType(message) => Value::Object(self.message(message, wire.bytes()?)?),
        }))
    }
}

fn quantity(bytes: &[u8]) -> StatusResult<String> {
    let mut quantity = String::new();
    for read in WireReader(bytes) {
        if let (1, wire) = read? {
            quantity = text(wire.bytes()?)?;
        }
    }
    Ok(quantity)
}

fn int_or_string(bytes: &[u8]) -> StatusResult<Value> {
    let (mut is_text, mut number, mut string) = (false, 0, String::new());
    for read in WireReader(bytes) {
        match read? {
            (1, wire) => is_text = wire.number()? == 1,
            (2, wire) => number = wire.number()? as i64,
            (3, wire) => string = text(wire.bytes()?)?,
            _ => {}
        }
    }
    Ok(if is_text { json!(string) } else { json!(number) })
}

/// The JSON text in a `RawExtension` or a `JSON`.
fn embedded_json(bytes: &[u8]) -> StatusResult<Option<Value>> {
    let mut embedded = None;
    for read in WireReader(bytes) {
        if let (1, wire) = read? {
            let read = decode::json(wire.bytes()?, &decode::DecodeLimits::default());
            embedded = Some(read.map_err(|error| malformed(&error.to_string()))?.0);
        }
    }
    Ok(embedded)
}

fn texts(bytes: &[u8], field: u64) -> StatusResult<Vec<String>> {
    let mut texts = Vec::new();
    for read in WireReader(bytes) {
        let (number, wire) = read?;
        if number == field {
            texts.push(text(wire.bytes()?)?);
        }
    }
    Ok(texts)
}

/// Fails for numbers that JSON does not have, such as infinity.
fn number(bytes: &[u8]) -> StatusResult<Value> {
    let bytes = bytes.try_into().map_err(|_| malformed("a double is not 8 bytes long"))?;
    let number = f64::from_le_bytes(bytes);
    // Whole numbers are written without a fraction, as in Go's JSON.
    if number.fract() == 0.0 && number.abs() < 2_f64.powi(53) {
        return Ok(json!(number as i64));
    }
    serde_json::Number::from_f64(number).map(Value::Number).ok_or_else(|| malformed("a number is not finite"))
}

fn instant(bytes: &[u8], is_fine: bool) -> StatusResult<Option<Value>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let (mut seconds, mut nanoseconds) = (0_i64, 0_i32);
    for read in WireReader(bytes) {
        match read? {
            (1, wire) => seconds = wire.number()? as i64,
            (2, wire) => nanoseconds = wire.number()? as i32,
            _ => {}
        }
    }
    let at = Timestamp::new(seconds, nanoseconds).map_err(|error| malformed(&error.to_string()))?;
    Ok(Some(json!(if is_fine { time::rfc3339_micro(at) } else { time::rfc3339(at) })))
}
