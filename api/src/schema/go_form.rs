//! The *Go form* of an object: its JSON as kube-apiserver would write it.
//!
//! Go cannot tell an absent field from its zero value unless the field is a pointer. So it writes some fields always,
//! such as `"lastTimestamp": null` and `"lastState": {}`, and leaves others out when they are zero. Clients without
//! types rely on both. Objects are stored as they were written, and get this form on their way out: so it also holds for
//! those of earlier releases, and no template changes. On the way back in, `keep_stored_form` undoes it.

use std::{collections::BTreeMap, sync::LazyLock};

use serde_json::{Map, Value};

use super::{Node, ObjectNode, Schema, Slot, omitted::is_empty};
use crate::{json_text, stored_value};

/// The head of the file describes its format.
const ZERO_VALUES: &str = include_str!("../../facts/zero-values.txt");

static FIELDS: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    ZERO_VALUES.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(' ')).collect()
});

/// A field that Go always writes.
#[derive(Debug, PartialEq)]
pub(super) struct AlwaysWritten {
    name: &'static str,
    /// As JSON.
    zero: &'static str,
}

/// Marks the fields of the definition with this name.
pub(super) fn mark(definition: &str, object: &mut ObjectNode) {
    for word in FIELDS.get(definition).into_iter().flat_map(|words| words.split(' ')) {
        if let Some((name, zero)) = word.split_once('=') {
            object.always_written.push(AlwaysWritten { name, zero });
        } else if let Some(slot) = object.fields.get_mut(word) {
            slot.is_omitted_by_go = true;
        }
    }
}

impl Schema {
    /// Appends the Go form of an object's JSON, which has no white space. Custom resources stay as they are.
    pub fn write_go_form(&self, out: &mut Vec<u8>, object: &[u8]) {
        let start = out.len();
        let mut writer = GoFormWriter { schema: self, text: object, at: 0, copied: 0, out };
        if self.is_built_in && writer.value(&self.root).is_some() {
            writer.copy_up_to(object.len());
        } else {
            out.truncate(start);
            out.extend_from_slice(object);
        }
    }

    pub fn go_form(&self, object: &Value) -> Value {
        if !self.is_built_in {
            return object.clone();
        }
        let mut out = Vec::new();
        self.write_go_form(&mut out, object.to_string().as_bytes());
        stored_value(&out)
    }

    /// Takes back the differences between `new` and `stored` that Go cannot see. So an object that is read and written
    /// back is unchanged.
    pub fn keep_stored_form(&self, new: &mut Value, stored: &Value) {
        if self.is_built_in {
            self.keep_form(&self.root, new, stored);
        }
    }

    fn keep_form(&self, slot: &Slot, new: &mut Value, stored: &Value) {
        if new == stored {
            return;
        }
        match (self.node(slot), new, stored) {
            (Node::Object(object), Value::Object(new), Value::Object(stored)) => self.keep_fields(object, new, stored),
            (Node::List(items), Value::Array(new), Value::Array(stored)) => {
                let mut by_name = BTreeMap::new();
                for entry in stored {
                    by_name.extend(entry["name"].as_str().map(|name| (name, entry)));
                }
                for (place, entry) in new.iter_mut().enumerate() {
                    let in_place = stored.get(place).filter(|before| before["name"] == entry["name"]);
                    if let Some(before) = in_place.or_else(|| by_name.get(entry["name"].as_str()?).copied()) {
                        self.keep_form(items, entry, before);
                    }
                }
            }
            _ => (),
        }
    }

    fn keep_fields(&self, object: &ObjectNode, new: &mut Map<String, Value>, stored: &Map<String, Value>) {
        new.retain(|name, value| stored.contains_key(name) || !self.is_zero(object, name, value));
        for (name, before) in stored {
            match (new.get_mut(name), object.fields.get(&**name).or(object.values.as_ref())) {
                (Some(value), Some(slot)) => self.keep_form(slot, value, before),
                (None, _) if self.is_zero(object, name, before) => drop(new.insert(name.clone(), before.clone())),
                _ => (),
            }
        }
    }

    /// Whether Go cannot tell this value of a field from none.
    fn is_zero(&self, object: &ObjectNode, name: &str, value: &Value) -> bool {
        let Some(slot) = object.fields.get(name) else { return false };
        let Some(field) = object.always_written.iter().find(|field| field.name == name) else {
            return slot.is_omitted_by_go && is_empty(value);
        };
        match (field.zero, self.node(slot), value) {
            ("{}", Node::Object(inner), Value::Object(fields)) => {
                fields.iter().all(|(name, value)| self.is_zero(inner, name, value))
            }
            // It may be a pointer, to an empty structure or to 0.
            ("null", Node::List(_), _) => is_empty(value),
            ("null", ..) => value.is_null(),
            (_, Node::Quantity, _) => value == "0",
            _ => is_empty(value),
        }
    }
}

/// Copies JSON in runs that are as long as possible. Its methods return `None` for a text that is not compact JSON.
struct GoFormWriter<'a> {
    schema: &'a Schema,
    text: &'a [u8],
    /// How far the text has been read.
    at: usize,
    /// How far it has been copied or dropped.
    copied: usize,
    out: &'a mut Vec<u8>,
}

impl GoFormWriter<'_> {
    fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    fn take(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn copy_up_to(&mut self, end: usize) {
        self.out.extend_from_slice(&self.text[self.copied..end]);
        self.copied = end;
    }

    /// Leaves out what has been read since `start`.
    fn drop_since(&mut self, start: usize) {
        self.copy_up_to(start);
        self.copied = self.at;
    }

    fn value(&mut self, slot: &Slot) -> Option<()> {
        match self.schema.node(slot) {
            Node::Object(object) if self.take(b'{') => self.fields(object),
            Node::List(items) if self.take(b'[') => {
                while !self.take(b']') {
                    self.take(b',');
                    self.value(items)?;
                }
                Some(())
            }
            _ => self.skip(),
        }
    }

    fn fields(&mut self, object: &ObjectNode) -> Option<()> {
        let mut has_fields = false;
        // A bit for each field that is always written.
        let mut seen = 0_u32;
        while self.peek()? != b'}' {
            let start = self.at;
            if self.take(b',') && !has_fields {
                self.drop_since(start);
            }
            let name = self.name()?;
            let name = &self.text[name];
            if let Some(place) = object.always_written.iter().position(|field| field.name.as_bytes() == name) {
                seen |= 1 << place;
            }
            let rest = &self.text[self.at..];
            let is_zero = matches!(
                rest,
                [b'"', b'"', ..] | [b'0', b',' | b'}', ..] | [b'f' | b'n', ..] | [b'[', b']', ..] | [b'{', b'}', ..]
            );
            // Most values are plain, and need no look into the schema.
            let is_of_interest = is_zero || matches!(rest, [b'{' | b'[', ..]);
            let slot = || object.fields.get(str::from_utf8(name).ok()?).or(object.values.as_ref());
            match is_of_interest.then(slot).flatten() {
                Some(slot) if is_zero && slot.is_omitted_by_go => {
                    self.skip()?;
                    self.drop_since(start.max(self.copied));
                    continue;
                }
                Some(slot) => self.value(slot)?,
                None => self.skip()?,
            }
            has_fields = true;
        }
        if seen.count_ones() as usize != object.always_written.len() {
            self.copy_up_to(self.at);
            self.add_missing(object, seen, has_fields);
        }
        self.at += 1;
        Some(())
    }

    fn add_missing(&mut self, object: &ObjectNode, seen: u32, mut has_fields: bool) {
        for (_, field) in object.always_written.iter().enumerate().filter(|(place, _)| seen & (1 << place) == 0) {
            if std::mem::replace(&mut has_fields, true) {
                self.out.push(b',');
            }
            for part in ["\"", field.name, "\":"] {
                self.out.extend_from_slice(part.as_bytes());
            }
            match object.fields.get(field.name).map(|slot| self.schema.node(slot)) {
                Some(Node::Object(inner)) if field.zero == "{}" => {
                    self.out.push(b'{');
                    self.add_missing(inner, 0, false);
                    self.out.push(b'}');
                }
                _ => self.out.extend_from_slice(field.zero.as_bytes()),
            }
        }
    }

    /// Reads a field's name and its colon. Returns where the name is.
    fn name(&mut self) -> Option<std::ops::Range<usize>> {
        let start = self.at + 1;
        self.at = json_text::string_end(self.text, self.at)?;
        let end = self.at - 1;
        self.take(b':').then_some(start..end)
    }

    fn skip(&mut self) -> Option<()> {
        self.at = json_text::value_end(self.text, self.at)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::{builtin_types, testing};

    #[test]
    fn every_field_is_one_of_its_type() {
        for (name, words) in FIELDS.iter() {
            let definition = builtin_types::definition(name).unwrap_or_else(|| panic!("{name} is not defined"));
            assert!(words.matches('=').count() <= u32::BITS as usize, "{name}");
            for field in words.split(' ').filter_map(|word| word.split('=').next()) {
                assert!(definition["properties"][field].is_object(), "{name} has no field {field}");
            }
        }
    }

    #[test]
    fn an_event_has_the_keys_that_go_writes() {
        let schema = Schema::of(&testing::built_in("", "Event", "events"));
        let event = json!({"action": "", "count": 0, "message": "a \"b\\\" },", "metadata": {"labels": {}}});
        assert_eq!(
            schema.go_form(&event),
            json!({"message": "a \"b\\\" },", "metadata": {}, "eventTime": null, "firstTimestamp": null, "lastTimestamp": null,
                "involvedObject": {}, "source": {}, "reportingComponent": "", "reportingInstance": ""})
        );
    }

    fn stored_pod() -> Value {
        json!({"metadata": {"annotations": {"empty": ""}}, "spec": {"containers": [{"name": "c", "ports": [], "tty": false,
            "env": [{"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}]}],
            "hostUsers": false, "priority": 0, "volumes": [{"name": "v", "emptyDir": {}}]},
            "status": {"conditions": [{"type": "Ready", "status": "False"}], "containerStatuses": [{"name": "c"}]}})
    }

    #[test]
    fn zeros_are_left_out_unless_they_mean_something() {
        assert_eq!(
            Schema::of(&testing::pod()).go_form(&stored_pod()),
            json!({"metadata": {"annotations": {"empty": ""}}, "spec": {"containers": [{"name": "c", "resources": {},
                "env": [{"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "0"}}}]}],
                "hostUsers": false, "priority": 0, "volumes": [{"name": "v", "emptyDir": {}}]},
                "status": {
                    "conditions": [{"type": "Ready", "status": "False", "lastProbeTime": null, "lastTransitionTime": null}],
                    "containerStatuses": [{"name": "c", "image": "", "imageID": "", "lastState": {}, "state": {},
                        "ready": false, "restartCount": 0}]}})
        );
    }

    #[test]
    fn an_object_that_is_written_back_differs_only_by_real_changes() {
        let schema = Schema::of(&testing::pod());
        let mut stored = stored_pod();
        let mut sent = schema.go_form(&stored);
        sent["spec"]["containers"].as_array_mut().unwrap().insert(0, json!({"name": "first"}));
        sent["spec"].as_object_mut().unwrap().remove("hostUsers");
        sent["spec"]["securityContext"] = json!({});
        schema.keep_stored_form(&mut sent, &stored);
        stored["spec"]["containers"].as_array_mut().unwrap().insert(0, json!({"name": "first"}));
        stored["spec"].as_object_mut().unwrap().remove("hostUsers");
        stored["spec"]["securityContext"] = json!({});
        assert_eq!(sent, stored);
    }

    #[test]
    fn custom_resources_and_other_texts_stay_as_they_are() {
        let custom = json!({"metadata": {"labels": {}}, "spec": {"tags": []}});
        assert_eq!(Schema::of(&testing::custom()).go_form(&custom), custom);
        let text = stored_pod().to_string();
        let schema = Schema::of(&testing::pod());
        for end in 0..text.len() {
            let mut out = Vec::new();
            schema.write_go_form(&mut out, &text.as_bytes()[..end]);
            assert_eq!(out, &text.as_bytes()[..end]);
        }
    }
}
