//! An object without most of its spec.
//!
//! Most writes change the status and the metadata, not the spec: a pod is bound, runs, is lost and is terminated, and
//! its spec stays the same but for a field at most. Fields that such a write cannot change are neither decoded nor
//! encoded again.

use std::{collections::BTreeMap, fmt, ops::Range};

use bytes::Bytes;
use serde::{
    Deserializer,
    de::{DeserializeSeed, MapAccess, Visitor},
};
use serde_json::{Map, Value, value::RawValue};

use crate::{
    EncodedObject, Object,
    object::{
        MANAGED_FIELDS, facts,
        json_writer::{separate, write_json, write_string},
    },
};

const SPEC: &str = "spec";

/// An object as JSON, with some fields of its `spec` and without its managed fields. The fields of the spec that the
/// store reads are always included.
pub struct PartialObject {
    value: Value,
    text: Bytes,
    /// The range of the managed fields in the text; empty if there are none.
    managed_fields: Range<usize>,
    /// The fields of the spec that are left out, in their order: the ranges of each name and value in the text.
    left_out: Vec<(Range<usize>, Range<usize>)>,
}

impl PartialObject {
    /// The object with those fields of its spec that `kept` names. `None` if the object cannot be split: it has no
    /// spec, or the name of one of its fields is escaped in JSON.
    pub fn of(object: &Object, kept: &[&str]) -> Option<PartialObject> {
        let text = object.bytes();
        let mut apart = RawFields::default();
        let mut decoder = serde_json::Deserializer::from_slice(&text);
        let mut fields = Level::Object.read(&mut apart).deserialize(&mut decoder).ok()?;
        let said: BTreeMap<&str, &RawValue> = serde_json::from_str(apart.spec?.get()).ok()?;
        let place = |part: &str| {
            let from = part.as_ptr() as usize - text.as_ptr() as usize;
            from..from + part.len()
        };
        let (mut outline, mut left_out) = (Map::new(), Vec::with_capacity(said.len()));
        for (name, said) in said {
            match kept.contains(&name) || facts::POD_SPEC_FIELDS.contains(&name) {
                true => drop(outline.insert(name.to_owned(), serde_json::from_str(said.get()).ok()?)),
                false => left_out.push((place(name), place(said.get()))),
            }
        }
        fields.insert(SPEC.to_owned(), Value::Object(outline));
        let managed_fields = apart.managed_fields.map_or(0..0, |managed_fields| place(managed_fields.get()));
        Some(PartialObject { value: Value::Object(fields), managed_fields, text, left_out })
    }

    pub fn value(&self) -> &Value {
        &self.value
    }

    /// The JSON of the managed fields; empty if there are none.
    pub fn managed_fields(&self) -> &str {
        std::str::from_utf8(&self.text[self.managed_fields.clone()]).unwrap_or_default()
    }

    /// Encodes the whole object, with `value` in place of the partial one and `managed_fields` in place of the old
    /// ones.
    pub fn encode(&self, value: &Value, managed_fields: &str) -> EncodedObject {
        EncodedObject::encode_with(value, managed_fields, |out, name, value| match value {
            Value::Object(fields) if name == SPEC => self.write_spec(out, fields),
            _ => write_json(out, value),
        })
    }

    fn write_spec(&self, out: &mut Vec<u8>, fields: &Map<String, Value>) {
        let mut left_out = self.left_out.iter().peekable();
        let mut first = true;
        let copy = |out: &mut Vec<u8>, first: &mut bool, (name, said): &(Range<usize>, Range<usize>)| {
            separate(out, first);
            // Copies from the quote before the name. Canonical JSON has only a colon between name and value.
            out.extend_from_slice(&self.text[name.start - 1..said.end]);
        };
        out.push(b'{');
        for (name, value) in fields {
            while let Some(member) = left_out.next_if(|(left, _)| self.text[left.clone()] < *name.as_bytes()) {
                copy(out, &mut first, member);
            }
            left_out.next_if(|(left, _)| self.text[left.clone()] == *name.as_bytes());
            separate(out, &mut first);
            write_string(out, name);
            out.push(b':');
            write_json(out, value);
        }
        left_out.for_each(|member| copy(out, &mut first, member));
        out.push(b'}');
    }
}

/// The parts that stay undecoded.
#[derive(Default)]
struct RawFields<'t> {
    spec: Option<&'t RawValue>,
    managed_fields: Option<&'t RawValue>,
}

/// The part of an object that is being decoded.
#[derive(Clone, Copy)]
enum Level {
    Object,
    Metadata,
}

/// Decodes the fields of a level, except those that stay undecoded.
struct Fields<'a, 't> {
    level: Level,
    apart: &'a mut RawFields<'t>,
}

impl Level {
    fn read<'a, 't>(self, apart: &'a mut RawFields<'t>) -> Fields<'a, 't> {
        Fields { level: self, apart }
    }
}

impl<'de> DeserializeSeed<'de> for Fields<'_, 'de> {
    type Value = Map<String, Value>;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<Self::Value, D::Error> {
        decoder.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Fields<'_, 'de> {
    type Value = Map<String, Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<&str>()? {
            let value = match (self.level, name) {
                (Level::Object, SPEC) => {
                    self.apart.spec = Some(map.next_value()?);
                    continue;
                }
                (Level::Metadata, MANAGED_FIELDS) => {
                    self.apart.managed_fields = Some(map.next_value()?);
                    continue;
                }
                (Level::Object, "metadata") => Value::Object(map.next_value_seed(Level::Metadata.read(self.apart))?),
                _ => map.next_value()?,
            };
            fields.insert(name.to_owned(), value);
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Key, Revision, resource};

    fn stored(value: &Value) -> Object {
        Object::store(Key::new(resource::REPLICA_SETS, "d", "a"), &EncodedObject::encode(value), Revision(7)).unwrap()
    }

    fn pod(spec: Value) -> Value {
        let metadata = json!({"managedFields": [{"manager": "m"}], "name": "a", "uid": "u"});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec, "status": {"b": 1}})
    }

    #[test]
    fn what_is_left_out_is_there_again_when_it_is_encoded() {
        let spec = json!({"a": [1, {"b": "\"}\\"}], "d": 4.5, "n": null, "z": {"spec": {"x": "ä"}}, "": 1});
        let object = stored(&pod(spec));
        for kept in [&[][..], &["d"], &["a", "z"], &["", "a", "d", "n", "z"], &["absent"]] {
            let outline = PartialObject::of(&object, kept).unwrap();
            assert_eq!(outline.encode(outline.value(), outline.managed_fields()), object.body(), "{kept:?}");
            let fields = outline.value()["spec"].as_object().unwrap().keys();
            assert!(fields.eq(kept.iter().filter(|name| **name != "absent")), "{kept:?}");
        }
    }

    #[test]
    fn changes_of_an_outline_are_changes_of_the_object() {
        let whole = pod(json!({"b": 1, "d": 2, "f": 3}));
        let object = stored(&whole);
        let outline = PartialObject::of(&object, &["d"]).unwrap();
        // Before, between, in place of and after the fields that were left out; and one that is removed.
        for (name, value) in
            [("a", json!(0)), ("c", json!("x")), ("b", json!([])), ("g", json!({})), ("d", Value::Null)]
        {
            let [mut part, mut all] = [outline.value().clone(), whole.clone()];
            for object in [&mut part, &mut all] {
                let spec = object["spec"].as_object_mut().unwrap();
                match &value {
                    Value::Null => drop(spec.remove(name)),
                    value => drop(spec.insert(name.to_owned(), value.clone())),
                }
                object["status"] = json!({"phase": "Running"});
                object["metadata"]["labels"] = json!({"l": "v"});
            }
            assert_eq!(outline.encode(&part, outline.managed_fields()), EncodedObject::encode(&all), "{name}");
        }
    }

    #[test]
    fn some_objects_have_no_outline() {
        for spec in [json!(null), json!(3), json!([1]), json!({"a\"b": 1})] {
            assert!(PartialObject::of(&stored(&pod(spec)), &["a"]).is_none());
        }
        assert!(PartialObject::of(&stored(&json!({"metadata": {"name": "a"}})), &[]).is_none());
    }
}
