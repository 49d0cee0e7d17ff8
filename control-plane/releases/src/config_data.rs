//! Reads the data of a ConfigMap or Secret in one form, so that a manifest can be compared with the stored object.

use std::collections::BTreeMap;

use copepod_api::{Resource, json::map_at, k8s_openapi::ByteString, resource::SECRETS};
use serde_json::{Value, json};

/// Returns the values by key, all in base64 without line breaks.
pub fn entries<'a>(resource: &Resource, object: &'a Value) -> BTreeMap<&'a str, Value> {
    let (encoded, plain) = if *resource == SECRETS { ("data", "stringData") } else { ("binaryData", "data") };

    let mut entries = BTreeMap::new();
    for (key, value) in map_at(object, encoded) {
        entries.extend(value.as_str().map(|text| (key, text.lines().collect::<String>().into())));
    }
    for (key, value) in map_at(object, plain) {
        entries.extend(value.as_str().map(|text| (key, json!(ByteString(text.into())))));
    }
    entries
}

/// Returns whether two objects have the same `entries`. Most state them in the same form, which is quicker to compare.
pub fn has_same_entries(resource: &Resource, one: &Value, other: &Value) -> bool {
    ["data", "stringData", "binaryData"].iter().all(|field| one.get(field) == other.get(field))
        || entries(resource, one) == entries(resource, other)
}
