//! Reads and changes fields of JSON objects.
//!
//! The readers take a path of field names joined by dots, as errors have it: `spec.template.spec`. A path cannot name
//! an element of a list, or a key that contains a dot, such as that of a label. Read the list or map, and look into it.
//!
//! `find…` returns an `Option`. `…_at` returns an empty value if the field is absent. Checks that report errors are in
//! `validation/field_checks.rs`.

use serde_json::{Map, Value};

const NO_VALUE: &Value = &Value::Null;

/// What one node of the standard library's tree holds.
const SCANNED_FIELDS_MAX: usize = 11;

/// Allocates nothing, unlike `Value::pointer`, which copies each part of the path twice in case it has escapes. Creating
/// a pod reads some fifty paths.
pub fn find<'a>(value: &'a Value, path: &str) -> Option<&'a Value> {
    path.as_bytes().split(|letter| *letter == b'.').try_fold(value, field)
}

/// Validation asks small objects for many fields that they do not have. Lengths tell most names apart, where a search in the
/// tree calls `memcmp` for each.
fn field<'a>(value: &'a Value, name: &[u8]) -> Option<&'a Value> {
    let fields = value.as_object()?;
    if fields.len() > SCANNED_FIELDS_MAX {
        return fields.get(str::from_utf8(name).ok()?);
    }
    fields.iter().find(|(own, _)| own.as_bytes() == name).map(|(_, value)| value)
}

pub fn find_mut<'a>(value: &'a mut Value, path: &str) -> Option<&'a mut Value> {
    path.split('.').try_fold(value, |value, field| value.get_mut(field))
}

/// An empty text counts as absent.
pub fn find_text<'a>(value: &'a Value, path: &str) -> Option<&'a str> {
    find(value, path).and_then(Value::as_str).filter(|text| !text.is_empty())
}

pub fn find_number(value: &Value, path: &str) -> Option<i64> {
    find(value, path).and_then(Value::as_i64)
}

/// Null where the field is missing.
pub fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    find(value, path).unwrap_or(NO_VALUE)
}

pub fn text_at<'a>(value: &'a Value, path: &str) -> &'a str {
    at(value, path).as_str().unwrap_or_default()
}

pub fn list_at<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    at(value, path).as_array().map_or(&[], Vec::as_slice)
}

pub fn map_at<'a>(value: &'a Value, path: &str) -> impl Iterator<Item = (&'a str, &'a Value)> {
    at(value, path).as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

/// Whether the field has a value, empty or not.
pub fn has(value: &Value, path: &str) -> bool {
    !at(value, path).is_null()
}

/// The object in `field`, created if absent. `None` if the field has another type, which validation will report.
pub fn object<'a>(value: &'a mut Value, field: &str) -> Option<&'a mut Value> {
    let slot = value.as_object_mut()?.entry(field).or_insert_with(|| Value::Object(Map::new()));
    slot.is_object().then_some(slot)
}

/// The elements of the list in `field`; none if there is no list.
pub fn each<'a>(value: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Sets a field that is absent, null or an empty text.
pub fn default(value: &mut Value, field: &str, to: impl Into<Value>) {
    if let Some(map) = value.as_object_mut() {
        let absent = match map.get(field) {
            None | Some(Value::Null) => true,
            Some(Value::String(text)) => text.is_empty(),
            Some(_) => false,
        };
        if absent {
            map.insert(field.to_owned(), to.into());
        }
    }
}

/// Sets a field that is absent or null. An empty text stays, for validation to reject.
pub fn default_if_absent(value: &mut Value, field: &str, to: impl Into<Value>) {
    if let Some(map) = value.as_object_mut()
        && map.get(field).is_none_or(Value::is_null)
    {
        map.insert(field.to_owned(), to.into());
    }
}

pub fn set(value: &mut Value, field: &str, to: impl Into<Value>) {
    if let Some(map) = value.as_object_mut() {
        map.insert(field.to_owned(), to.into());
    }
}

/// Copies a field from another object. Removes it if it is absent there.
pub fn copy_field(value: &mut Value, field: &str, from: &Value) {
    if let Some(map) = value.as_object_mut().filter(|map| map.get(field) != from.get(field)) {
        match from.get(field) {
            Some(old) => map.insert(field.to_owned(), old.clone()),
            None => map.remove(field),
        };
    }
}

pub fn remove(value: &mut Value, field: &str) {
    if let Some(map) = value.as_object_mut() {
        map.remove(field);
    }
}

/// Removes nulls, which mean absent: many encoders write `creationTimestamp: null`.
pub fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|_, value| !value.is_null());
            map.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// The number of values in a value, itself included.
pub fn n_values(value: &Value) -> u64 {
    match value {
        Value::Array(list) => 1 + list.iter().map(n_values).sum::<u64>(),
        Value::Object(map) => 1 + map.values().map(n_values).sum::<u64>(),
        _ => 1,
    }
}
