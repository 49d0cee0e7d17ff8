//! Makes a stored object of a built-in kind decodable as its type in `k8s_openapi`.
//!
//! The API accepts required times that are absent, as Kubernetes does. Earlier releases also stored nulls in lists,
//! numbers beyond their type and times before the year 0. Each gets the nearest value of its type. No entry of a list
//! and no restriction is dropped, because a policy without it might allow more.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use serde_json::Value;

use super::{
    Node, Schema, Slot, Text,
    compile::compile,
    definition::{self, Definitions},
    normalize::ZERO_TIME,
};
use crate::Timestamp;

/// `None` if the object is not of a built-in kind.
pub(crate) fn repaired(mut object: Value) -> Option<Value> {
    let schema = schema_of(&object)?;
    schema.fill_nulls(&mut object);
    schema.normalize(&mut object);
    schema.repair(&schema.root, &mut object);
    Some(object)
}

fn schema_of(object: &Value) -> Option<Arc<Schema>> {
    static COMPILED: Mutex<BTreeMap<String, Arc<Schema>>> = Mutex::new(BTreeMap::new());
    let named = crate::group_version(object["apiVersion"].as_str()?);
    let root = definition::name(&named.group, &named.version, object["kind"].as_str()?);
    let mut compiled = COMPILED.lock().unwrap_or_else(PoisonError::into_inner);
    if !compiled.contains_key(&root) {
        let all = Some(Definitions::of_types(&[&root])).filter(|all| !all.is_empty())?;
        let schema = compile(&Definitions { root: root.clone(), all, is_built_in: true });
        compiled.insert(root.clone(), Arc::new(schema));
    }
    compiled.get(&root).cloned()
}

impl Schema {
    fn repair(&self, slot: &Slot, value: &mut Value) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                // Go ignores the type that an embedded object states.
                if object.fields.contains_key("metadata") && slot.node != self.root.node {
                    map.retain(|name, _| name != "apiVersion" && name != "kind");
                }
                for (name, slot) in object.fields.iter().filter(|(_, slot)| slot.is_required) {
                    // `normalize` drops this value again when a reader writes the object back.
                    if matches!(self.node(slot), Node::Text(Text::Time | Text::DateTime)) {
                        map.entry(&**name).or_insert_with(|| ZERO_TIME.into());
                    }
                }
                for (name, value) in map {
                    if let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) {
                        self.repair(slot, value);
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => list.iter_mut().for_each(|value| self.repair(items, value)),
            (Node::Text(Text::Time | Text::DateTime), Value::String(text)) if text.parse::<Timestamp>().is_err() => {
                ZERO_TIME.clone_into(text);
            }
            (Node::Integer(least, most), value) => clamp(value, *least, *most),
            (Node::IntOrString, value) => clamp(value, i32::MIN.into(), i32::MAX.into()),
            _ => (),
        }
    }
}

fn clamp(value: &mut Value, least: i64, most: i64) {
    if let Some(number) = value.as_i64() {
        *value = number.clamp(least, most).into();
    }
}
