//! Walks objects along their schema: which fields they have, and in which fields two of them differ.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::field_set::{FieldSet, MEMBER, PathElement, field, write_path_element};
use crate::{
    object::json_writer::{separate, write_json, write_string},
    schema::{ListType, SchemaCursor},
};

/// How two objects differ.
#[derive(Debug, Default, PartialEq)]
pub struct Comparison {
    pub added: FieldSet,
    pub modified: FieldSet,
    pub removed: FieldSet,
}

impl Comparison {
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.modified.is_empty() && self.removed.is_empty()
    }

    pub fn without(self, set: &FieldSet) -> Comparison {
        Comparison {
            added: self.added.without(set),
            modified: self.modified.without(set),
            removed: self.removed.without(set),
        }
    }

    fn set_child(&mut self, step: PathElement, child: Comparison) {
        for (own, child) in [(&mut self.modified, child.modified), (&mut self.removed, child.removed)] {
            if !child.is_empty() {
                own.set_child(step.clone(), child);
            }
        }
        self.added.set_child(step, child.added);
    }
}

/// Whether a value has one owner as a whole.
pub fn is_leaf(place: SchemaCursor<'_>, value: &Value) -> bool {
    match value {
        Value::Object(_) => place.is_atomic(),
        Value::Array(_) => *place.list() == ListType::Atomic,
        _ => true,
    }
}

/// The fields that an applied object states. Fails if a list cannot be merged.
pub fn fields_of(place: SchemaCursor<'_>, object: &Value) -> Result<FieldSet, String> {
    let mut set = FieldSet::default();
    collect(place, object, &mut set, &mut Vec::new())?;
    Ok(set)
}

/// The fields of a live object. A list that cannot be merged counts as one field.
pub fn fields_of_lenient(place: SchemaCursor<'_>, object: &Value) -> FieldSet {
    compare(place, None, Some(object)).added
}

/// The fields of a new object except those in `but`, as `fieldsV1` writes them. The creator owns all of them, so no
/// `FieldSet` has to be built.
pub fn fields_written(place: SchemaCursor<'_>, object: &Value, but: &FieldSet) -> String {
    let mut out = vec![b'{'];
    write_below(&mut out, &mut true, place, object, but);
    out.push(b'}');
    String::from_utf8(out).expect("JSON is text")
}

fn write_below(out: &mut Vec<u8>, first: &mut bool, place: SchemaCursor<'_>, value: &Value, but: &FieldSet) {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                write_place(out, first, place.field(name), &field(name), value, but);
            }
        }
        Value::Array(list) => {
            for (step, equal) in entries(place, list).unwrap_or_default() {
                if let Some(value) = equal.first() {
                    write_place(out, first, place.items(), &step, value, but);
                }
            }
        }
        _ => (),
    }
}

fn write_place(
    out: &mut Vec<u8>,
    first: &mut bool,
    place: SchemaCursor<'_>,
    step: &PathElement,
    value: &Value,
    but: &FieldSet,
) {
    static NOTHING: FieldSet = FieldSet { members: BTreeSet::new(), children: BTreeMap::new() };
    if value.is_null() {
        return;
    }
    let (before, was_first) = (out.len(), *first);
    separate(out, first);
    write_string(out, step);
    out.extend_from_slice(b":{");
    let (empty, is_member) = (out.len(), !but.members.contains(step));
    if is_member {
        out.extend_from_slice(MEMBER);
    }
    let own = out.len();
    if !is_leaf(place, value) {
        write_below(out, &mut !is_member, place, value, but.children.get(step).unwrap_or(&NOTHING));
    }
    match (out.len() == own, is_member) {
        // Nobody owns any field of it.
        (true, false) => {
            out.truncate(before);
            *first = was_first;
            return;
        }
        // An empty object says that the path is a member, so `MEMBER` can be left out.
        (true, true) => out.truncate(empty),
        _ => (),
    }
    out.push(b'}');
}

fn collect(
    place: SchemaCursor<'_>,
    value: &Value,
    set: &mut FieldSet,
    path: &mut Vec<PathElement>,
) -> Result<(), String> {
    match value {
        Value::Object(map) => {
            for (name, value) in map {
                collect_below(place.field(name), field(name), value, !place.has_field(name), set, path)?;
            }
        }
        Value::Array(list) => {
            let mut seen = BTreeSet::new();
            for (at, value) in list.iter().enumerate() {
                let step =
                    list_path_element(place, value).map_err(|why| format!("{}: element {at}: {why}", written(path)))?;
                if !seen.insert(step.clone()) {
                    let mut key = String::new();
                    write_path_element(&mut key, &step);
                    return Err(format!("{}: duplicate entries for key {key}", written(path)));
                }
                collect_below(place.items(), step, value, true, set, path)?;
            }
        }
        _ => (),
    }
    Ok(())
}

fn collect_below(
    place: SchemaCursor<'_>,
    step: PathElement,
    value: &Value,
    is_member: bool,
    set: &mut FieldSet,
    path: &mut Vec<PathElement>,
) -> Result<(), String> {
    let is_empty = value.as_object().is_some_and(Map::is_empty);
    if is_member || is_empty || is_leaf(place, value) {
        set.members.insert(step.clone());
    }
    if !is_leaf(place, value) {
        let mut child = FieldSet::default();
        path.push(step.clone());
        collect(place, value, &mut child, path)?;
        path.pop();
        set.set_child(step, child);
    }
    Ok(())
}

fn written(path: &[PathElement]) -> String {
    let mut out = String::new();
    path.iter().for_each(|step| write_path_element(&mut out, step));
    out
}

/// The path element of an entry in a list that is not atomic.
pub fn list_path_element(place: SchemaCursor<'_>, entry: &Value) -> Result<PathElement, String> {
    match place.list() {
        ListType::Map(keys) => {
            let Value::Object(entry) = entry else {
                return Err("associative list with keys may not have non-map elements".to_owned());
            };
            let mut key: Vec<(&str, &Value)> = Vec::with_capacity(keys.len());
            for (name, default) in keys {
                match entry.get(&**name).filter(|value| !value.is_null()).or(default.as_ref()) {
                    Some(value @ (Value::Object(_) | Value::Array(_))) => {
                        return Err(format!("key field {name:?} must be a scalar, not {value}"));
                    }
                    Some(value) => key.push((name, value)),
                    None => (),
                }
            }
            key.sort_by_key(|(name, _)| *name);
            if key.is_empty() {
                let names: Vec<&str> = keys.iter().map(|(name, _)| &**name).collect();
                return Err(format!(
                    "associative list with keys has an element that omits key field {:?} (and doesn't have default value)",
                    names.join(", ")
                ));
            }
            // Written by hand for speed: every condition of every changed status is looked up by its key.
            let (mut step, mut first) = (b"k:{".to_vec(), true);
            for (name, value) in key {
                separate(&mut step, &mut first);
                write_string(&mut step, name);
                step.push(b':');
                write_json(&mut step, value);
            }
            step.push(b'}');
            Ok(String::from_utf8(step).expect("JSON is text").into())
        }
        _ => Ok(format!("v:{entry}").into()),
    }
}

/// The entries of a list by their path elements; entries with equal elements are kept together. `None` for a list that
/// has to be treated as a whole.
pub fn entries<'a>(place: SchemaCursor<'_>, list: &'a [Value]) -> Option<BTreeMap<PathElement, Vec<&'a Value>>> {
    let mut entries: BTreeMap<PathElement, Vec<&Value>> = BTreeMap::new();
    for value in list {
        entries.entry(list_path_element(place, value).ok()?).or_default().push(value);
    }
    Some(entries)
}

pub fn compare(place: SchemaCursor<'_>, old: Option<&Value>, new: Option<&Value>) -> Comparison {
    let mut compared = Comparison::default();
    if old == new {
        return compared;
    }
    if let (None | Some(Value::Object(_)), None | Some(Value::Object(_))) = (old, new) {
        let empty = Map::new();
        let old = old.and_then(Value::as_object).unwrap_or(&empty);
        let new = new.and_then(Value::as_object).unwrap_or(&empty);
        for (name, new) in new {
            compare_child(place.field(name), ChildElement::Field(name), old.get(name), Some(new), &mut compared);
        }
        for (name, old) in old.iter().filter(|(name, _)| !new.contains_key(*name)) {
            compare_child(place.field(name), ChildElement::Field(name), Some(old), None, &mut compared);
        }
    }
    compared
}

/// The path element of a child, not yet formatted: most children are equal and never need theirs.
enum ChildElement<'a> {
    Field(&'a str),
    Entry(&'a PathElement),
}

impl ChildElement<'_> {
    fn step(self) -> PathElement {
        match self {
            ChildElement::Field(name) => field(name),
            ChildElement::Entry(step) => step.clone(),
        }
    }
}

fn compare_child(
    place: SchemaCursor<'_>,
    way: ChildElement<'_>,
    old: Option<&Value>,
    new: Option<&Value>,
    out: &mut Comparison,
) {
    let (old, new) = (old.filter(|value| !value.is_null()), new.filter(|value| !value.is_null()));
    if old == new {
        return;
    }
    let step = way.step();
    match (old, new) {
        (None, Some(_)) => drop(out.added.members.insert(step.clone())),
        (Some(_), None) => drop(out.removed.members.insert(step.clone())),
        _ => (),
    }
    let either = [old, new].into_iter().flatten();
    if either.clone().any(|value| is_leaf(place, value)) {
        if old.is_some() && new.is_some() {
            out.modified.members.insert(step);
        }
        return;
    }
    if either.clone().all(Value::is_object) {
        out.set_child(step, compare(place, old, new));
        return;
    }
    fn list_of(value: Option<&Value>) -> Option<&[Value]> {
        match value {
            None => Some(&[][..]),
            Some(value) => value.as_array().map(Vec::as_slice),
        }
    }
    let (Some(old_list), Some(new_list)) = (list_of(old), list_of(new)) else {
        // An object became a list, or a list became an object.
        out.modified.members.insert(step);
        return;
    };
    let (Some(old_entries), Some(new_entries)) = (entries(place, old_list), entries(place, new_list)) else {
        if old.is_some() && new.is_some() {
            out.modified.members.insert(step);
        }
        return;
    };
    let mut inner = Comparison::default();
    let steps: BTreeSet<&PathElement> = old_entries.keys().chain(new_entries.keys()).collect();
    for step in steps {
        let old = old_entries.get(step).map(Vec::as_slice).unwrap_or_default();
        let new = new_entries.get(step).map(Vec::as_slice).unwrap_or_default();
        compare_child(place.items(), ChildElement::Entry(step), old.first().copied(), new.first().copied(), &mut inner);
        // Old objects may hold duplicate entries; a change to one of them counts as a change to all of them.
        if !old.is_empty() && !new.is_empty() && old[1..] != new[1..] {
            inner.modified.members.insert(step.clone());
        }
    }
    out.set_child(step, inner);
}

/// Nulls in an applied object mean nothing: many templates produce them.
pub fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(
            map.iter()
                .filter(|(_, value)| !value.is_null())
                .map(|(name, value)| (name.clone(), without_nulls(value)))
                .collect(),
        ),
        Value::Array(list) => Value::Array(list.iter().map(without_nulls).collect()),
        value => value.clone(),
    }
}
