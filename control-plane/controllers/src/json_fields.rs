//! Changes fields of JSON that may have any shape.
//!
//! `value["a"]["b"] = …` panics if `a` is a list or a text, and a stored object may have one anywhere: the template in a
//! ControllerRevision is not validated, for example. These functions leave such a value as it is. The registry then
//! rejects the write, with an error that names the field.

use serde_json::{Map, Value};

/// The field at `path`. Absent fields on the way are created; `None` if one is neither an object nor null.
pub fn field_mut<'a, const N: usize>(value: &'a mut Value, path: [&str; N]) -> Option<&'a mut Value> {
    descend(value, &path)
}

/// Sets the field at `path`, unless one on the way is neither an object nor null.
pub fn set_field<const N: usize>(value: &mut Value, path: [&str; N], to: Value) {
    if let Some(field) = descend(value, &path) {
        *field = to;
    }
}

fn descend<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |parent, name| {
        if parent.is_null() {
            *parent = Value::Object(Map::new());
        }
        Some(parent.as_object_mut()?.entry(*name).or_insert(Value::Null))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parents_are_created_and_those_of_another_type_are_left_alone() {
        let with_label = |mut object: Value| {
            set_field(&mut object, ["labels", "app"], json!("db"));
            object
        };
        for empty in [json!(null), json!({}), json!({"labels": null})] {
            assert_eq!(with_label(empty), json!({"labels": {"app": "db"}}));
        }
        for odd in [json!([]), json!({"labels": ["app=db"]}), json!({"labels": "app"}), json!({"labels": 1})] {
            assert_eq!(with_label(odd.clone()), odd);
        }
    }
}
