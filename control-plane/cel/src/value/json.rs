//! Converts between JSON and CEL values.

use std::sync::Arc;

use base64::{Engine, engine::general_purpose::STANDARD};
use copepod_api::CollectMap;
use serde_json::{Map, Value as Json};

use crate::{
    CelValue, EvalError,
    value::{CelKey, Structure},
};

impl From<&Json> for CelValue {
    fn from(json: &Json) -> CelValue {
        match json {
            Json::Null => CelValue::Null,
            Json::Bool(value) => CelValue::Bool(*value),
            Json::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(number), _) => CelValue::Int(number),
                (None, Some(number)) => CelValue::Uint(number),
                _ => CelValue::Double(number.as_f64().unwrap_or(f64::NAN)),
            },
            Json::String(text) => CelValue::from(text.as_str()),
            Json::Array(items) => items.iter().map(CelValue::from).collect::<Vec<_>>().into(),
            Json::Object(fields) => {
                CelValue::Map(Arc::new(fields.iter().map(|(name, value)| (CelKey::text(name), value.into())).collect()))
            }
        }
    }
}

/// The value as JSON, unless it exceeds the size limit. Values without a JSON type are written as strings.
pub fn to_json(value: &CelValue) -> Result<Json, EvalError> {
    value.check_size().map(|()| json(value))
}

fn json(value: &CelValue) -> Json {
    match value {
        CelValue::Null | CelValue::Optional(None) => Json::Null,
        CelValue::Optional(Some(value)) => json(value),
        CelValue::Bool(value) => Json::Bool(*value),
        CelValue::Int(number) => (*number).into(),
        CelValue::Uint(number) => (*number).into(),
        CelValue::Double(number) => serde_json::Number::from_f64(*number).map_or(Json::Null, Json::Number),
        CelValue::String(text) => Json::String(text.to_string()),
        CelValue::Bytes(bytes) => Json::String(STANDARD.encode(bytes)),
        CelValue::List(items) => Json::Array(items.iter().map(json).collect()),
        CelValue::Map(fields) => {
            let named = |(key, value): (&CelKey, &CelValue)| {
                let name = match key {
                    CelKey::String(text) => text.to_string(),
                    CelKey::Bool(value) => value.to_string(),
                    CelKey::Int(number) => number.to_string(),
                    CelKey::Uint(number) => number.to_string(),
                };
                (name, json(value))
            };
            Json::Object(fields.iter().map(named).collect_map())
        }
        CelValue::Structure(structure) => structure_to_json(structure),
        other => Json::String(super::text_of(other).unwrap_or_default()),
    }
}

fn structure_to_json(structure: &Structure) -> Json {
    Json::Object(structure.fields.iter().map(|(name, value)| (name.clone(), json(value))).collect_map::<Map<_, _>>())
}
