//! Converts objects to the form in which Kubernetes would return them.
//!
//! Kubernetes decodes every object into typed structures, which drops nulls and reformats quantities and times. Clients
//! compare what they sent with what they get back, so the result has to be the same here.

use serde_json::Value;

use super::{Node, Schema, Slot, Text, omitted, validate::whole};
use crate::{Quantity, time};

/// What Go writes for a time that was never set. In a `metav1.Time` it means null.
pub(super) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

impl Schema {
    /// Drops nulls, and writes quantities in their canonical form (`0.5` becomes `"500m"`), `metav1.Time` in UTC with a
    /// precision of seconds, whole numbers without a fraction, and base64 on one line. Values that the schema does not
    /// describe stay the same.
    pub fn normalize(&self, object: &mut Value) {
        self.normalize_value(&self.root, object);
    }

    /// Leaves out empty values that mean the same as none, as Kubernetes does when it stores an object. They still count
    /// while an object is validated, and in a server-side apply, where they say that something is to be emptied.
    pub fn omit_empty(&self, object: &mut Value) {
        if self.is_built_in {
            self.omit_empty_values(&self.root, object);
        }
    }

    /// Fills in the defaults in the schema of a custom kind. Built-in types have none in their schema.
    pub fn fill_defaults(&self, object: &mut Value) {
        self.fill(&self.root, object);
    }

    /// Replaces nulls in lists and maps by empty elements, as typed decoders do. A null in a field counts as absent. An
    /// empty list in place of base64, as some clients write it, becomes an empty string.
    pub fn fill_nulls(&self, object: &mut Value) {
        if may_need_filling(object) {
            self.fill_null_elements(&self.root, object);
        }
    }

    fn normalize_value(&self, slot: &Slot, value: &mut Value) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                if map.values().any(|value| value.is_null() || value == ZERO_TIME) {
                    let slot = |name: &str| object.fields.get(name).or(object.values.as_ref());
                    map.retain(|name, value| match slot(name) {
                        Some(slot) if value.is_null() => slot.is_nullable,
                        // To have a `deletionTimestamp` at all means something.
                        Some(slot) if value == ZERO_TIME && name != "deletionTimestamp" => {
                            !matches!(self.node(slot), Node::Text(Text::Time))
                        }
                        _ => true,
                    });
                }
                for (name, value) in map {
                    if let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) {
                        self.normalize_value(slot, value);
                        if self.is_built_in && object.fields.is_empty() && matches!(self.node(slot), Node::Quantity) {
                            round_up_to_thousandths(value);
                        }
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => {
                list.iter_mut().for_each(|value| self.normalize_value(items, value))
            }
            (Node::Quantity, value) => {
                let text = match &*value {
                    Value::String(text) => text.trim().to_owned(),
                    Value::Number(number) => number.to_string(),
                    _ => return,
                };
                if let Ok(quantity) = Quantity::parse(&text) {
                    *value = quantity.to_string().into();
                }
            }
            (Node::Text(Text::Time), Value::String(text)) => {
                if let Ok(at) = text.parse() {
                    *text = time::rfc3339(at);
                }
            }
            (Node::Text(Text::DateTime), Value::String(text)) if self.is_built_in => {
                if let Ok(at) = text.parse() {
                    *text = time::rfc3339_micro(at);
                }
            }
            (Node::Text(Text::Bytes), Value::String(text)) => {
                text.retain(|c| c != '\n' && c != '\r');
                if self.is_built_in {
                    clear_unused_bits(text);
                }
            }
            (Node::Integer(..) | Node::IntOrString, Value::Number(number)) if number.is_f64() => {
                if let Some(whole) = whole(number) {
                    *number = whole.into();
                }
            }
            (Node::Number, Value::Number(number)) => {
                if let Some(whole) = whole(number) {
                    *number = whole.into();
                }
            }
            _ => (),
        }
    }

    fn omit_empty_values(&self, slot: &Slot, value: &mut Value) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => map.retain(|name, value| {
                if !(value.is_object() || value.is_array() || omitted::is_empty(value)) {
                    return true;
                }
                let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) else { return true };
                self.omit_empty_values(slot, value);
                !(slot.is_omitted_if_empty && omitted::is_empty(value))
            }),
            (Node::List(items), Value::Array(list)) => {
                list.iter_mut().for_each(|value| self.omit_empty_values(items, value))
            }
            _ => (),
        }
    }

    fn fill_null_elements(&self, slot: &Slot, value: &mut Value) {
        let fill = |slot: &Slot, value: &mut Value| {
            if value.is_null() && !slot.is_nullable {
                *value = self.zero(slot);
            }
            self.fill_null_elements(slot, value);
        };
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                for (name, value) in map {
                    match (object.fields.get(&**name), &object.values) {
                        (Some(slot), _) => self.fill_null_elements(slot, value),
                        (None, Some(slot)) => fill(slot, value),
                        (None, None) => {}
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => list.iter_mut().for_each(|value| fill(items, value)),
            (Node::Text(Text::Bytes), value) if value.as_array().is_some_and(Vec::is_empty) => *value = "".into(),
            _ => (),
        }
    }

    fn zero(&self, slot: &Slot) -> Value {
        match self.node(slot) {
            Node::Any => Value::Null,
            Node::Object(_) => Value::Object(serde_json::Map::new()),
            Node::List(_) => Value::Array(Vec::new()),
            Node::Text(_) => "".into(),
            Node::Integer(..) | Node::Number | Node::IntOrString => 0.into(),
            Node::Boolean => false.into(),
            Node::Quantity => "0".into(),
        }
    }

    fn fill(&self, slot: &Slot, value: &mut Value) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                for (name, slot) in &object.fields {
                    let is_missing = map.get(&**name).is_none_or(|value| value.is_null() && !slot.is_nullable);
                    if let (true, Some(default)) = (is_missing, &slot.default) {
                        map.insert(name.to_string(), (**default).clone());
                    }
                }
                for (name, value) in map {
                    if let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) {
                        self.fill(slot, value);
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => {
                for value in list {
                    if let Some(default) = items.default.as_ref().filter(|_| value.is_null() && !items.is_nullable) {
                        *value = (**default).clone();
                    }
                    self.fill(items, value);
                }
            }
            _ => (),
        }
    }
}

/// Few objects have a null or an empty list, and to see that takes no schema.
fn may_need_filling(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty() || list.iter().any(may_need_filling),
        Value::Object(map) => map.values().any(may_need_filling),
        _ => false,
    }
}

/// Go ignores the bits of base64 that follow the last byte, and Rust's decoder requires zeros there.
fn clear_unused_bits(text: &mut String) {
    const LETTERS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let data = text.trim_end_matches('=');
    let (end, n_unused) = (data.len(), 2 * (text.len() - data.len()).min(2));
    if let Some(last) = data.chars().next_back().and_then(|last| LETTERS.find(last)) {
        let cleared = last >> n_unused << n_unused;
        text.replace_range(end - 1..end, &LETTERS[cleared..=cleared]);
    }
}

/// Amounts of resources are counted in thousandths. `value` is in its canonical form.
fn round_up_to_thousandths(value: &mut Value) {
    if let Value::String(text) = value
        && text.ends_with(['n', 'u'])
        && let Ok(amount) = Quantity::parse(text)
    {
        *text = Quantity::from_milli(amount.milli()).to_string();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::testing;

    #[test]
    fn empty_values_are_left_out_where_they_mean_nothing() {
        let mut object = json!({"metadata": {"labels": {}, "finalizers": []}, "spec": {"replicas": 0, "minReadySeconds": 0,
            "selector": {"matchLabels": {}}, "strategy": {}, "template": {"spec": {"hostPID": false, "hostUsers": false,
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "projected": {"sources": []}}]}}}});
        Schema::of(&testing::deployment()).omit_empty(&mut object);
        assert_eq!(
            object,
            json!({"metadata": {}, "spec": {"replicas": 0, "selector": {}, "strategy": {}, "template": {"spec": {"hostUsers": false,
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "w", "projected": {"sources": []}}]}}}})
        );
        let mut custom = json!({"spec": {"tags": [], "whole": {}}});
        Schema::of(&testing::custom()).omit_empty(&mut custom);
        assert_eq!(custom, json!({"spec": {"tags": [], "whole": {}}}));
    }

    #[test]
    fn values_take_their_canonical_form() {
        let mut object = json!({"metadata": {"creationTimestamp": null, "deletionTimestamp": "2026-11-23T12:00:00.5+01:00",
            "annotations": {"a": null}}, "spec": {"priority": 3.0, "hostname": null, "containers": [{"name": "c", "resources": {
            "limits": {"cpu": 0.5, "memory": "1024Mi", "x": 2}}, "livenessProbe": {"tcpSocket": {"port": 80.0}}}]}});
        Schema::of(&testing::pod()).normalize(&mut object);
        assert_eq!(
            object,
            json!({"metadata": {"deletionTimestamp": "2026-11-23T11:00:00Z", "annotations": {}},
            "spec": {"priority": 3, "containers": [{"name": "c", "resources": {"limits": {"cpu": "500m", "memory": "1Gi",
            "x": "2"}}, "livenessProbe": {"tcpSocket": {"port": 80}}}]}})
        );
    }

    #[test]
    fn nulls_among_others_say_nothing() {
        let mut object = json!({"metadata": {"name": null, "annotations": {"a": null}}, "spec": {"containers": [
            null, {"name": "c", "command": [null], "resources": {"limits": {"cpu": null}}},
        ]}});
        Schema::of(&testing::pod()).fill_nulls(&mut object);
        assert_eq!(
            object,
            json!({"metadata": {"name": null, "annotations": {"a": ""}}, "spec": {"containers": [
                {}, {"name": "c", "command": [""], "resources": {"limits": {"cpu": "0"}}},
            ]}})
        );
    }

    #[test]
    fn defaults_of_custom_kinds() {
        let mut object = json!({"spec": {"nil": null, "rules": [{"id": "x"}]}});
        let schema = Schema::of(&testing::custom());
        schema.fill_defaults(&mut object);
        schema.normalize(&mut object);
        assert_eq!(object, json!({"spec": {"mode": "fast", "nil": null, "rules": [{"id": "x", "zone": "a"}]}}));
    }

    #[test]
    fn base64_is_kept_in_one_line() {
        let kind = testing::built_in("", "Secret", "secrets");
        let schema = Schema::of(&kind);
        let mut object = json!({"data": {"key": "YWJj\nZGVm\n"}});
        assert!(schema.check(&object).is_empty());
        schema.normalize(&mut object);
        assert_eq!(object, json!({"data": {"key": "YWJjZGVm"}}));
        assert!(!schema.check(&json!({"data": {"key": "not base64!"}})).is_empty());
    }
}
