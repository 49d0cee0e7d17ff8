//! Checks that lists of the types `set` and `map` have no duplicate values or keys.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::{ListType, Node, Schema, Slot};
use crate::{
    CollectMap,
    validation::field::{FieldErrors, FieldPath},
};

impl Schema {
    /// Reports duplicates in the sets and keyed lists of a custom resource, except in its metadata.
    pub fn check_lists(&self, object: &Value, errors: &mut FieldErrors) {
        let Node::Object(root) = self.node(&self.root) else { return };
        for (name, value) in object.as_object().into_iter().flatten().filter(|(name, _)| *name != "metadata") {
            if let Some(slot) = root.fields.get(&**name).or(root.values.as_ref()) {
                self.check_lists_at(slot, value, &FieldPath::root(name), errors);
            }
        }
    }

    fn check_lists_at(&self, slot: &Slot, value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                for (name, value) in map {
                    if let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) {
                        self.check_lists_at(slot, value, &path.at(name), errors);
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => {
                if let Some(merging) = &slot.merging {
                    check_entries(&merging.list, list, path, errors);
                }
                for (at, value) in list.iter().enumerate() {
                    self.check_lists_at(items, value, &path.index(at), errors);
                }
            }
            _ => {}
        }
    }
}

fn check_entries(type_: &ListType, list: &[Value], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for (at, entry) in list.iter().enumerate() {
        let same = match type_ {
            ListType::Atomic => return,
            ListType::Set => entry.clone(),
            ListType::Map(keys) => {
                let value = |key: &str, default: &Option<Value>| entry.get(key).or(default.as_ref()).cloned();
                let keys = keys.iter().filter_map(|(key, default)| Some((key.to_string(), value(key, default)?)));
                Value::Object(keys.collect_map::<Map<_, _>>())
            }
        };
        if !seen.insert(same.to_string()) {
            errors.duplicate(path.index(at), same);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::testing;

    #[test]
    fn what_stands_twice_is_named() {
        let schema = Schema::of(&testing::custom());
        let told = |spec: Value| {
            let mut errors = FieldErrors::default();
            schema.check_lists(&json!({"metadata": {"finalizers": ["a", "a"]}, "spec": spec}), &mut errors);
            errors.into_causes().into_iter().map(|cause| cause.field.unwrap_or_default()).collect::<Vec<_>>()
        };
        let good =
            json!({"tags": ["a", "b"], "rules": [{"id": "x"}, {"id": "x", "zone": "b"}, {"id": "y", "weight": 1}]});
        assert_eq!(told(good), Vec::<String>::new());
        assert_eq!(told(json!({"tags": ["a", "b", "a"]})), ["spec.tags[2]"]);
        assert_eq!(told(json!({"rules": [{"id": "x"}, {"id": "x", "zone": "a", "weight": 3}]})), ["spec.rules[1]"]);
    }
}
