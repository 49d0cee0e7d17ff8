//! Tracks which manager set which field: `metadata.managedFields`.

use copepod_api::{
    Request,
    apply::{self, FieldManager},
};
use serde_json::{Map, Value};

use crate::{KindEntry, write_txn::WriteTxn};

/// The manager that owns the fields of a request: the one it names, or one derived from its client.
pub fn manager(entry: &KindEntry, request: &Request) -> FieldManager {
    let name = match &*request.options.field_manager {
        "" => request.user.name.to_string(),
        name => name.to_owned(),
    };
    FieldManager { name, subresource: request.target.subresource.to_string(), api_version: entry.kind.api_version() }
}

/// Records in `after` which fields this request set.
pub fn track(txn: &WriteTxn<'_>, entry: &KindEntry, request: &Request, before: Option<&Value>, after: &mut Value) {
    apply::track(entry.schema(), before, after, &manager(entry, request), txn.now);
}

/// The same for managed fields that are kept beside the object: takes the old ones and returns the new ones.
pub fn track_separately(
    txn: &WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    before: Option<&Value>,
    after: &Value,
    managed_fields: &str,
) -> String {
    apply::track_separately(entry.schema(), before, after, managed_fields, &manager(entry, request), txn.now)
}

/// Whether two objects differ in nothing but the revision and the times of their managed fields.
pub fn is_unchanged(one: &Value, other: &Value) -> bool {
    // Comparing the spec and the status decides most cases without a copy.
    let fields = |object: &Value| object.as_object().map_or(0, serde_json::Map::len);
    if fields(one) != fields(other) {
        return false;
    }
    let differs = one
        .as_object()
        .into_iter()
        .flatten()
        .any(|(field, value)| field != "metadata" && other.get(field) != Some(value));
    !differs && is_same_metadata(one.get("metadata"), other.get("metadata"))
}

fn is_same_metadata(one: Option<&Value>, other: Option<&Value>) -> bool {
    let (Some(one), Some(other)) = (one.and_then(Value::as_object), other.and_then(Value::as_object)) else {
        return one == other;
    };
    is_same_except(one, other, "resourceVersion", |field, one, other| match (one, other) {
        (Value::Array(one), Value::Array(other)) if field == "managedFields" => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| is_same_entry(one, other))
        }
        _ => one == other,
    })
}

fn is_same_entry(one: &Value, other: &Value) -> bool {
    match (one.as_object(), other.as_object()) {
        (Some(one), Some(other)) => is_same_except(one, other, "time", |_, one, other| one == other),
        _ => one == other,
    }
}

/// Whether two maps are equal apart from one field.
fn is_same_except(
    one: &Map<String, Value>,
    other: &Map<String, Value>,
    left_out: &str,
    is_same: impl Fn(&str, &Value, &Value) -> bool,
) -> bool {
    let count = |map: &Map<String, Value>| map.len() - usize::from(map.contains_key(left_out));
    let is_found = |(field, value): (&String, &Value)| {
        field == left_out || other.get(field).is_some_and(|other| is_same(field, value, other))
    };
    count(one) == count(other) && one.iter().all(is_found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json;

    #[test]
    fn revisions_and_times_make_no_difference() {
        let object = |revision: &str, time: &str, manager: &str| {
            let entry = json!({"manager": manager, "time": time});
            json!({"kind": "A", "metadata": {"name": "a", "resourceVersion": revision, "managedFields": [entry]}})
        };
        let one = object("1", "t1", "m");
        assert!(is_unchanged(&one, &one) && is_unchanged(&one, &object("2", "t2", "m")));
        assert!(!is_unchanged(&one, &object("1", "t1", "n")));
        let with = |path: &str, value: Value| {
            let mut other = one.clone();
            let (parent, field) = path.rsplit_once('/').unwrap();
            other.pointer_mut(parent).unwrap()[field] = value;
            other
        };
        for (path, value) in [
            ("/metadata/name", json!("b")),
            ("/metadata/labels", json!({})),
            ("/metadata/managedFields", json!([])),
            ("/metadata/managedFields", json!({})),
            ("/kind", json!("B")),
            ("/spec", json!({})),
        ] {
            let other = with(path, value);
            assert!(!is_unchanged(&one, &other) && !is_unchanged(&other, &one), "{path}");
        }
        let mut without = one.clone();
        json::remove(&mut without["metadata"], "resourceVersion");
        assert!(is_unchanged(&one, &without) && is_unchanged(&without, &one));
        json::remove(&mut without, "metadata");
        assert!(!is_unchanged(&one, &without) && !is_unchanged(&without, &one) && is_unchanged(&without, &without));
    }
}
