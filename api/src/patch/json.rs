//! JSON patch (RFC 6902): a list of operations, each of which must succeed.
//!
//! Kubernetes accepts more than the RFC, and programs send it: `null` for no operations, an operation without its
//! `value`, and indices that count from the end.

use json_patch::{AddOperation, PatchOperation, jsonptr::Pointer};
use serde_json::Value;

use super::{PatchError, PatchErrorKind};
use crate::decode::DEPTH_MAX;

/// As in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;

/// The size of all copies that one patch makes, in values (`size`). Without a limit, forty copies of a value into itself
/// fill the memory. An object of the largest size has about this many values.
const COPIED_VALUES_MAX: usize = 1_000_000;

/// So many bytes of strings count as one more value.
const BYTES_PER_VALUE: usize = 16;

pub fn json(document: &Value, patch: &Value) -> Result<Value, PatchError> {
    let n_operations = patch.as_array().map_or(0, Vec::len);
    if n_operations > OPERATIONS_MAX {
        let message = format!("the allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {n_operations}");
        return Err(PatchError { fault: PatchErrorKind::TooLarge, message });
    }
    let operations = match patch {
        Value::Null => &[][..],
        Value::Array(operations) if operations.iter().all(Value::is_object) => operations.as_slice(),
        _ => return Err(PatchError::malformed("invalid JSON patch, expected a list of operations")),
    };

    let mut patched = document.clone();
    let mut n_copied = 0;
    for (at, operation) in operations.iter().enumerate() {
        let operation = &read_operation(&patched, operation)?;
        check_growth(&patched, operation, &mut n_copied)?;
        // A test for null succeeds if the field is absent. kube-rs adds its first finalizer this way.
        if let PatchOperation::Test(test) = operation
            && test.value.is_null()
            && test.path.resolve(&patched).is_err()
        {
            continue;
        }
        // A field can be replaced even if it is absent, unlike an entry of a list: clients rely on that, and it is
        // documented.
        let set = match operation {
            PatchOperation::Replace(replace) if is_new_field(&patched, &replace.path) => {
                Some(PatchOperation::Add(AddOperation { path: replace.path.clone(), value: replace.value.clone() }))
            }
            _ => None,
        };
        json_patch::patch(&mut patched, std::slice::from_ref(set.as_ref().unwrap_or(operation))).map_err(|error| {
            let name = operation_name(operation);
            let path = operation.path();
            PatchError::unfit(format!("operation {at}, {name} \"{path}\": {}", error.kind))
        })?;
    }
    Ok(patched)
}

/// An operation on `document`, in the form of the RFC.
fn read_operation(document: &Value, operation: &Value) -> Result<PatchOperation, PatchError> {
    let mut operation = operation.clone();
    let is_add = operation["op"] == "add";
    if let Some(fields) = operation.as_object_mut() {
        fields.entry("value").or_insert(Value::Null);
        for (field, inserts) in [("path", is_add), ("from", false)] {
            if let Some(Value::String(pointer)) = fields.get_mut(field) {
                *pointer = standard_pointer(document, pointer, inserts);
            }
        }
    }
    serde_json::from_value(operation)
        .map_err(|error| PatchError::unfit(format!("invalid operation in the JSON patch: {error}")))
}

/// Resolves indices such as `-1` and `01`, and escapes a `~` that begins no escape. If the operation `inserts`, a last
/// index of `-1` is the place behind the last entry.
fn standard_pointer(document: &Value, pointer: &str, inserts: bool) -> String {
    let Some(tokens) = pointer.strip_prefix('/') else { return pointer.to_owned() };
    let mut tokens = tokens.split('/').peekable();
    let mut standard = String::new();
    let mut place = Some(document);
    while let Some(token) = tokens.next() {
        let name = token.replace("~1", "/").replace("~0", "~");
        standard.push('/');
        if let (Some(Value::Array(list)), Ok(index)) = (place, name.parse::<isize>()) {
            let end = list.len() + usize::from(inserts && tokens.peek().is_none());
            let index = usize::try_from(index).ok().or_else(|| end.checked_add_signed(index));
            standard.push_str(&index.map_or(name, |index| index.to_string()));
            place = index.and_then(|index| list.get(index));
        } else {
            standard.push_str(&name.replace('~', "~0").replace('/', "~1"));
            place = place.and_then(|place| place.get(&name));
        }
    }
    standard
}

/// Rejects an operation that copies too much, or nests the document deeper than readers can decode.
fn check_growth(document: &Value, operation: &PatchOperation, n_copied: &mut usize) -> Result<(), PatchError> {
    let path = operation.path();
    let mut copied = |from: &Pointer| from.resolve(document).ok().inspect(|value| *n_copied += size(value));
    let placed = match operation {
        PatchOperation::Add(add) => Some(&add.value),
        PatchOperation::Replace(replace) => Some(&replace.value),
        PatchOperation::Copy(copy) => copied(&copy.from),
        // Measuring its depth costs as much as a copy.
        PatchOperation::Move(moved) if moved.from.count() < path.count() => copied(&moved.from),
        _ => None,
    };
    let message = if *n_copied > COPIED_VALUES_MAX {
        let mebibytes = (COPIED_VALUES_MAX * BYTES_PER_VALUE) >> 20;
        format!("this JSON patch copies more than {COPIED_VALUES_MAX} values or {mebibytes} MiB of strings")
    } else if placed.is_some_and(|value| path.count() + depth(value) > DEPTH_MAX) {
        format!("this JSON patch nests the object more than {DEPTH_MAX} levels deep")
    } else {
        return Ok(());
    };
    Err(PatchError { fault: PatchErrorKind::TooLarge, message })
}

/// Whether nothing exists at the path, but the object that would contain it does.
fn is_new_field(document: &Value, path: &Pointer) -> bool {
    path.resolve(document).is_err()
        && path.parent().and_then(|parent| parent.resolve(document).ok()).is_some_and(Value::is_object)
}

fn operation_name(operation: &PatchOperation) -> &'static str {
    match operation {
        PatchOperation::Add(_) => "add",
        PatchOperation::Remove(_) => "remove",
        PatchOperation::Replace(_) => "replace",
        PatchOperation::Move(_) => "move",
        PatchOperation::Copy(_) => "copy",
        PatchOperation::Test(_) => "test",
    }
}

fn size(value: &Value) -> usize {
    1 + match value {
        Value::Array(list) => list.iter().map(size).sum(),
        Value::Object(map) => map.iter().map(|(name, value)| name.len() / BYTES_PER_VALUE + size(value)).sum(),
        Value::String(text) => text.len() / BYTES_PER_VALUE,
        _ => 0,
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(list) => 1 + list.iter().map(depth).max().unwrap_or(0),
        Value::Object(map) => 1 + map.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json as value;

    use super::*;

    #[test]
    fn operations_are_carried_out_in_order_or_not_at_all() {
        let document = value!({"a": {"b": 1}, "list": [1, 2]});
        let patch = value!([{"op": "test", "path": "/a/b", "value": 1}, {"op": "replace", "path": "/a/b", "value": 2},
            {"op": "add", "path": "/list/-", "value": 3}, {"op": "remove", "path": "/list/0"}, {"op": "copy", "from": "/a", "path": "/c"}]);
        assert_eq!(json(&document, &patch).unwrap(), value!({"a": {"b": 2}, "c": {"b": 2}, "list": [2, 3]}));
    }

    #[test]
    fn what_kubernetes_accepts_beyond_the_standard_is_accepted() {
        let document = value!({"list": [{"a": 1}, {"a": 2}], "-1": {"a~b": 1}});
        assert_eq!(json(&document, &Value::Null).unwrap(), document);
        for (operation, pointer, expected) in [
            (value!({"op": "add", "path": "/new"}), "/new", Value::Null),
            (value!({"op": "add", "path": "/list/-1", "value": 3}), "/list", value!([{"a": 1}, {"a": 2}, 3])),
            (value!({"op": "add", "path": "/list/-2/a", "value": 3}), "/list", value!([{"a": 3}, {"a": 2}])),
            (value!({"op": "remove", "path": "/list/-1"}), "/list", value!([{"a": 1}])),
            (value!({"op": "copy", "from": "/list/01/a", "path": "/new"}), "/new", value!(2)),
            (value!({"op": "replace", "path": "/-1/a~b", "value": 2}), "/-1", value!({"a~b": 2})),
        ] {
            let patched = json(&document, &value!([operation])).unwrap();
            assert_eq!(patched.pointer(pointer), Some(&expected), "{operation}");
        }
        assert!(json(&document, &value!([{"op": "remove", "path": "/list/-3"}])).is_err());
    }

    #[test]
    fn what_is_absent_passes_a_test_for_null() {
        let patch = value!([{"op": "test", "path": "/a/b", "value": null}, {"op": "add", "path": "/a/b", "value": 1}]);
        assert_eq!(json(&value!({"a": {}}), &patch).unwrap(), value!({"a": {"b": 1}}));
        assert!(json(&value!({"a": {"b": 2}}), &patch).is_err());
    }

    #[test]
    fn a_field_that_is_replaced_need_not_be_there() {
        let replace =
            |path: &str| json(&value!({"a": {}, "list": [1]}), &value!([{"op": "replace", "path": path, "value": 2}]));
        assert_eq!(replace("/a/b").unwrap(), value!({"a": {"b": 2}, "list": [1]}));
        assert_eq!(replace("/b").unwrap(), value!({"a": {}, "b": 2, "list": [1]}));
        for path in ["/a/b/c", "/list/1", "/list/-"] {
            assert_eq!(replace(path).unwrap_err().fault, PatchErrorKind::Unfit, "{path}");
        }
    }

    #[test]
    fn faults_are_told_apart() {
        let fault = |patch| json(&value!({"a": 1}), &patch).unwrap_err();
        let error = fault(value!([{"op": "test", "path": "/a", "value": 2}]));
        assert_eq!(
            (error.fault, error.message.as_str()),
            (PatchErrorKind::Unfit, "operation 0, test \"/a\": value did not match")
        );
        assert_eq!(fault(value!([{"op": "remove", "path": "/x"}])).fault, PatchErrorKind::Unfit);
        assert_eq!(fault(value!({"a": 1})).fault, PatchErrorKind::Malformed);
        assert_eq!(fault(value!([{"op": "fly", "path": "/a"}])).fault, PatchErrorKind::Unfit);
        assert_eq!(fault(vec![value!({"op": "remove", "path": "/a"}); 10_001].into()).fault, PatchErrorKind::TooLarge);
        let doubling: Vec<Value> =
            (0..40).map(|n| value!({"op": "copy", "from": "", "path": format!("/x{n}")})).collect();
        assert_eq!(fault(doubling.into()).fault, PatchErrorKind::TooLarge);
    }

    #[test]
    fn a_patch_neither_multiplies_strings_nor_nests_without_limit() {
        let document = value!({"text": "x".repeat(1 << 20), "list": [], "a": {}, "b": {}});
        let refusal = |patch: Vec<Value>| json(&document, &patch.into()).map(drop).unwrap_err().message;
        let copy = value!({"op": "copy", "from": "/text", "path": "/list/-"});
        assert!(refusal(vec![copy; 100]).contains("15 MiB of strings"));
        let add = |n: usize| value!({"op": "add", "path": "/a".repeat(n), "value": {}});
        assert!(json(&document, &(1..DEPTH_MAX).map(add).collect()).is_ok());
        assert!(refusal((1..=DEPTH_MAX).map(add).collect()).contains("120 levels"));
        let wrap = [
            value!({"op": "move", "from": "/a", "path": "/b/a"}),
            value!({"op": "move", "from": "/b", "path": "/a"}),
            value!({"op": "add", "path": "/b", "value": {}}),
        ];
        assert!(refusal(wrap.iter().cycle().take(900).cloned().collect()).contains("120 levels"));
    }
}
