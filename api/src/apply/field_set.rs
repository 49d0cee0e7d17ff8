//! Sets of paths in an object, as `fieldsV1` writes them.
//!
//! A path element is kept in its written form: `f:name`, `k:{"name":"web"}`, `v:"value"`, `i:0`. A set is a tree of
//! path elements: a path is a member, has members below it, or both.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
    sync::OnceLock,
};

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::{
    object::json_writer::{separate, write_string},
    schema::SchemaCursor,
};

pub type PathElement = Box<str>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct FieldSet {
    pub members: BTreeSet<PathElement>,
    pub children: BTreeMap<PathElement, FieldSet>,
}

/// How deep a set may nest. Clients may send `managedFields`, so the depth needs a limit.
const DEPTH_MAX: usize = 2 * crate::decode::DEPTH_MAX;

pub fn field(name: &str) -> PathElement {
    ["f:", name].concat().into()
}

impl FieldSet {
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.children.is_empty()
    }

    pub fn set_child(&mut self, step: PathElement, child: FieldSet) {
        if !child.is_empty() {
            self.children.insert(step, child);
        }
    }

    /// The union.
    pub fn with(mut self, other: FieldSet) -> FieldSet {
        self.add(other);
        self
    }

    pub fn add(&mut self, mut other: FieldSet) {
        if self.is_empty() {
            *self = other;
            return;
        }
        self.members.append(&mut other.members);
        for (step, child) in other.children {
            match self.children.get_mut(&step) {
                Some(own) => own.add(child),
                None => drop(self.children.insert(step, child)),
            }
        }
    }

    /// The difference.
    pub fn without(mut self, other: &FieldSet) -> FieldSet {
        self.remove(other);
        self
    }

    pub fn remove(&mut self, other: &FieldSet) {
        self.members.retain(|step| !other.members.contains(step));
        for (step, gone) in &other.children {
            if let Some(child) = self.children.get_mut(step) {
                child.remove(gone);
                if child.is_empty() {
                    self.children.remove(step);
                }
            }
        }
    }

    /// Whether this set has a member in common with one in its JSON form, whose path elements are canonical.
    pub fn meets(&self, written: &Value) -> bool {
        let below = |step: &str| written.get(step).and_then(Value::as_object);
        let is_member = |fields: &Map<String, Value>| fields.is_empty() || fields.contains_key(".");
        self.members.iter().any(|step| below(step).is_some_and(is_member))
            || self.children.iter().any(|(step, child)| written.get(&**step).is_some_and(|below| child.meets(below)))
    }

    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut out = FieldSet { members: &self.members & &other.members, children: BTreeMap::new() };
        for (step, child) in &self.children {
            if let Some(other) = other.children.get(step) {
                out.set_child(step.clone(), child.intersection(other));
            }
        }
        out
    }

    /// Adds the structures that have members below them as members: a structure is removed with the last of its fields.
    pub fn with_parents(&self, place: SchemaCursor<'_>) -> FieldSet {
        let mut out = FieldSet { members: self.members.clone(), children: BTreeMap::new() };
        for (step, child) in &self.children {
            let inner = match step.strip_prefix("f:") {
                Some(name) => {
                    if place.has_field(name) {
                        out.members.insert(step.clone());
                    }
                    place.field(name)
                }
                None => place.items(),
            };
            out.children.insert(step.clone(), child.with_parents(inner));
        }
        out
    }

    /// The fields without an owner: those that identify the object, and those that the server itself writes.
    pub fn unowned() -> &'static FieldSet {
        static UNOWNED: OnceLock<FieldSet> = OnceLock::new();
        UNOWNED.get_or_init(|| {
            let fields = |names: &[&str]| names.iter().map(|name| field(name)).collect::<BTreeSet<PathElement>>();
            let metadata = [
                "name",
                "namespace",
                "creationTimestamp",
                "selfLink",
                "uid",
                "generation",
                "managedFields",
                "resourceVersion",
            ];
            let metadata = FieldSet { members: fields(&metadata), children: BTreeMap::new() };
            let children = BTreeMap::from([(field("metadata"), metadata)]);
            FieldSet { members: fields(&["apiVersion", "kind", "metadata"]), children }
        })
    }

    /// The paths of all members, as conflict messages show them: `.spec.containers[name="web"].image`.
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths(&mut String::new(), &mut paths);
        paths
    }

    fn collect_paths(&self, path: &mut String, paths: &mut Vec<String>) {
        let steps: BTreeSet<&PathElement> = self.members.iter().chain(self.children.keys()).collect();
        for step in steps {
            let length = path.len();
            write_path_element(path, step);
            if self.members.contains(step) {
                paths.push(path.clone());
            }
            if let Some(child) = self.children.get(step) {
                child.collect_paths(path, paths);
            }
            path.truncate(length);
        }
    }

    pub fn into_value(self) -> Value {
        Value::Object(self.into_map())
    }

    fn into_map(self) -> Map<String, Value> {
        let FieldSet { members, mut children } = self;
        let mut map = Map::new();
        for step in members {
            let mut below = children.remove(&step).map(FieldSet::into_map).unwrap_or_default();
            if !below.is_empty() {
                below.insert(".".to_owned(), Value::Object(Map::new()));
            }
            map.insert(step.into(), Value::Object(below));
        }
        map.extend(children.into_iter().map(|(step, child)| (step.into(), Value::Object(child.into_map()))));
        map
    }

    /// Writes the set as the JSON of `into_value`.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_below(out, false);
    }

    fn write_below(&self, out: &mut Vec<u8>, is_member: bool) {
        out.push(b'{');
        let mut first = true;
        if is_member && !self.is_empty() {
            separate(out, &mut first);
            out.extend_from_slice(MEMBER);
        }
        let (mut members, mut children) = (self.members.iter().peekable(), self.children.iter().peekable());
        while let Some(step) = members.peek().copied().into_iter().chain(children.peek().map(|(step, _)| *step)).min() {
            let is_member = members.next_if_eq(&step).is_some();
            separate(out, &mut first);
            write_string(out, step);
            out.push(b':');
            match children.next_if(|(child, _)| *child == step) {
                Some((_, child)) => child.write_below(out, is_member),
                None => out.extend_from_slice(b"{}"),
            }
        }
        out.push(b'}');
    }

    /// Reads the output of `write`; `None` for any other text.
    pub fn read_back(text: &str) -> Option<FieldSet> {
        serde_json::from_str::<Written>(text).ok().map(|written| written.set)
    }

    pub fn from_value(value: &Value) -> Option<FieldSet> {
        FieldSet::read(value, 0)
    }

    fn read(value: &Value, depth: usize) -> Option<FieldSet> {
        let mut set = FieldSet::default();
        if depth > DEPTH_MAX {
            return None;
        }
        for (step, child) in value.as_object()? {
            if step == "." {
                continue;
            }
            let step = canonical(step)?;
            let fields = child.as_object()?;
            if fields.is_empty() || fields.contains_key(".") {
                set.members.insert(step.clone());
            }
            set.set_child(step, FieldSet::read(child, depth + 1)?);
        }
        Some(set)
    }
}

/// The entry by which a set says that the path above it is a member itself.
pub const MEMBER: &[u8] = b"\".\":{}";

/// The set below a path element, and whether the element is a member itself.
struct Written {
    set: FieldSet,
    is_member: bool,
}

impl<'de> Deserialize<'de> for Written {
    fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Written, D::Error> {
        struct Steps;
        impl<'de> Visitor<'de> for Steps {
            type Value = Written;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map of steps")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Written, A::Error> {
                let (mut set, mut is_member) = (FieldSet::default(), false);
                while let Some(step) = map.next_key::<PathElement>()? {
                    if &*step == "." {
                        is_member = true;
                        map.next_value::<IgnoredAny>()?;
                        continue;
                    }
                    let below: Written = map.next_value()?;
                    if below.is_member {
                        set.members.insert(step.clone());
                    }
                    set.set_child(step, below.set);
                }
                let is_member = is_member || set.is_empty();
                Ok(Written { set, is_member })
            }
        }
        decoder.deserialize_map(Steps)
    }
}

/// Clients may format the JSON of keys with other white space and another order of fields.
fn canonical(step: &str) -> Option<PathElement> {
    match step.split_once(':')? {
        ("f", _) => Some(step.into()),
        ("i", index) => index.parse::<i64>().is_ok().then(|| step.into()),
        (kind @ ("k" | "v"), json) => {
            let value: Value = serde_json::from_str(json).ok()?;
            (kind == "v" || value.is_object()).then(|| format!("{kind}:{value}").into())
        }
        _ => None,
    }
}

pub fn write_path_element(out: &mut String, step: &str) {
    let result = match step.split_once(':') {
        Some(("f", name)) => write!(out, ".{name}"),
        Some(("k", json)) => match serde_json::from_str::<Map<String, Value>>(json) {
            Ok(keys) => {
                let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                write!(out, "[{}]", keys.join(","))
            }
            Err(_) => write!(out, "[{json}]"),
        },
        Some(("v", json)) => write!(out, "[={json}]"),
        Some(("i", index)) => write!(out, "[{index}]"),
        _ => Ok(()),
    };
    result.expect("writing to a String cannot fail");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sets_are_written_as_fields_v1() {
        let written = json!({"f:metadata": {"f:labels": {".": {}, "f:app": {}}}, "f:spec": {"f:replicas": {}, "f:list": {
            "k:{\"name\":\"a\",\"port\":80}": {".": {}, "f:image": {}}, "v:\"x\"": {}}}});
        let set = FieldSet::from_value(&written).unwrap();
        assert_eq!(set.clone().into_value(), written);
        let mut text = Vec::new();
        set.write(&mut text);
        let text = String::from_utf8(text).unwrap();
        assert_eq!((&text, FieldSet::read_back(&text)), (&written.to_string(), Some(set.clone())));
        assert_eq!(
            set.paths(),
            [
                ".metadata.labels",
                ".metadata.labels.app",
                ".spec.list[name=\"a\",port=80]",
                ".spec.list[name=\"a\",port=80].image",
                ".spec.list[=\"x\"]",
                ".spec.replicas",
            ]
        );
        assert_eq!(set.clone().without(&set), FieldSet::default());
        assert_eq!(set.intersection(&set), set);
        assert_eq!(set.clone().with(set.clone()), set);
        assert!(set.meets(&written));
        assert!(
            !FieldSet::from_value(&json!({"f:spec": {"f:list": {}}})).unwrap().meets(&written),
            "its entries are members"
        );
        assert!(FieldSet::from_value(&json!({"f:metadata": {"f:labels": {}}})).unwrap().meets(&written));
        assert_eq!(
            FieldSet::from_value(&json!({"k:{ \"b\": 1, \"a\": 2 }": {}})).unwrap().into_value(),
            json!({"k:{\"a\":2,\"b\":1}": {}})
        );
        for broken in [json!([]), json!({"x": {}}), json!({"k:1": {}}), json!({"i:x": {}}), json!({"f:a": 1})] {
            assert!(FieldSet::from_value(&broken).is_none(), "{broken}");
        }
    }
}
