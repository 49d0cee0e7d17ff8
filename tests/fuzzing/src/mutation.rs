//! Changes valid objects at random places.
//!
//! Where the schema of the kind gives a field a type, a change keeps to that type, so that the object gets as far as
//! validation and the controllers. It also adds the fields that the object lacks, and takes the values of enums from
//! their descriptions. Where the schema allows anything, it puts values of any shape.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock, Mutex, PoisonError},
};

use copepod_api::{Kind, kind::SchemaSource, schema::definition::Definitions};
use serde_json::{Map, Value, json};

use crate::{FuzzInput, cel, scalars};

/// How deep generated values nest.
const DEPTH_MAX: usize = 4;

/// Labels, annotations and other keys that the control plane interprets.
static KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| include_str!("keys.txt").split_whitespace().collect());

/// The names of the objects in the scenes, so that references find something.
const NAMES: &[&str] = &["web", "db", "data", "default", "n1", "n2", "local", "front", "http", "c", "app"];

pub struct Mutator<'a, 'b> {
    input: &'a mut FuzzInput<'b>,
    definitions: &'a Definitions,
    /// Whether typed fields may get values of other types, which only a request can have.
    breaks_types: bool,
}

/// The types of a kind. Custom kinds count as having none but that of their metadata.
pub fn definitions_of(kind: &Kind) -> Arc<Definitions> {
    static KNOWN: Mutex<BTreeMap<String, Arc<Definitions>>> = Mutex::new(BTreeMap::new());
    let mut kind = kind.clone();
    let name = match kind.schema {
        SchemaSource::BuiltIn => format!("{} {}", kind.api_version(), kind.name),
        SchemaSource::Document(_) => {
            kind.schema = SchemaSource::Document(Arc::new(Value::Null));
            String::new()
        }
    };
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.entry(name).or_insert_with(|| Arc::new(Definitions::described(&kind))).clone()
}

/// Changes any part of a value that has no schema.
pub fn mutate_freely(value: &mut Value, input: &mut FuzzInput<'_>) {
    let none = Definitions { root: String::new(), all: BTreeMap::new(), is_built_in: false };
    let place = input.below(size(value));
    Mutator::new(input, &none, true).change_at(place, value, &Value::Null);
}

impl<'a, 'b> Mutator<'a, 'b> {
    pub fn new(input: &'a mut FuzzInput<'b>, definitions: &'a Definitions, breaks_types: bool) -> Self {
        Mutator { input, definitions, breaks_types }
    }

    /// Makes one to three changes to an object of the kind.
    pub fn mutate(&mut self, object: &mut Value) {
        let root = self.definitions.all.get(&self.definitions.root).unwrap_or(&Value::Null);
        for _ in 0..=self.input.below(3) {
            if self.input.one_in(6) {
                self.mark(object);
            } else if self.input.one_in(2) || !self.reshape(object, root) {
                let place = self.input.below(size(object));
                self.change_at(place, object, root);
            }
        }
    }

    /// Puts a value of any shape in place of a map or list that the schema does not describe. Returns false if the object
    /// has none.
    fn reshape(&mut self, object: &mut Value, schema: &'a Value) -> bool {
        let mut pointers = Vec::new();
        self.find_untyped(object, schema, "", &mut pointers);
        let pointer = pointers.get(self.input.below(pointers.len()));
        pointer.and_then(|pointer| object.pointer_mut(pointer)).map(|part| *part = self.any_shape()).is_some()
    }

    fn find_untyped(&self, value: &Value, schema: &'a Value, pointer: &str, found: &mut Vec<String>) {
        let resolved = self.resolved(schema);
        let children: Vec<(String, &Value, &Value)> = match value {
            Value::Array(items) => {
                (0..).zip(items).map(|(n, item)| (n.to_string(), item, &resolved["items"])).collect()
            }
            Value::Object(fields) => {
                fields.iter().map(|(name, it)| (name.replace('/', "~1"), it, schema_of_field(resolved, name))).collect()
            }
            _ => return,
        };
        if resolved.is_null() {
            found.push(pointer.to_owned());
        }
        for (step, child, schema) in children {
            self.find_untyped(child, schema, &format!("{pointer}/{step}"), found);
        }
    }

    /// Sets a label or an annotation that means something.
    fn mark(&mut self, object: &mut Value) {
        let place = *self.input.pick(&["/metadata", "/metadata", "/spec/template/metadata"]);
        let Some(metadata) = object.pointer_mut(place).and_then(Value::as_object_mut) else { return };
        let field = *self.input.pick(&["annotations", "annotations", "labels"]);
        if let Some(marks) = metadata.entry(field).or_insert_with(|| json!({})).as_object_mut() {
            let value =
                if self.input.one_in(2) { scalars::number_text(self.input).into() } else { self.text(&Value::Null) };
            marks.insert((*self.input.pick(&KEYS)).to_owned(), value.into());
        }
    }

    /// Changes the part with this number, in the order of a depth-first walk.
    fn change_at(&mut self, place: usize, value: &mut Value, schema: &'a Value) {
        let Some(mut place) = place.checked_sub(1) else { return self.change(value, schema) };
        let resolved = self.resolved(schema);
        let children: Vec<(&mut Value, &Value)> = match value {
            Value::Array(items) => items.iter_mut().map(|item| (item, &resolved["items"])).collect(),
            Value::Object(fields) => {
                fields.iter_mut().map(|(name, it)| (it, schema_of_field(resolved, name))).collect()
            }
            _ => Vec::new(),
        };
        for (child, schema) in children {
            match place.checked_sub(size(child)) {
                Some(later) => place = later,
                None => return self.change_at(place, child, schema),
            }
        }
    }

    fn change(&mut self, value: &mut Value, schema: &'a Value) {
        let resolved = self.resolved(schema);
        let is_untyped = resolved.is_null() || self.breaks_types && self.input.one_in(8);
        if is_untyped && self.input.one_in(2) {
            *value = self.any_shape();
            return;
        }
        match (value, self.input.below(8)) {
            (Value::Object(fields), 0..5) => self.set_field(fields, resolved, DEPTH_MAX),
            (Value::Object(fields), 5 | 6) => {
                let name = fields.keys().nth(self.input.below(fields.len())).cloned();
                fields.remove(&name.unwrap_or_default());
            }
            (Value::Array(items), 0 | 1) => items.push(self.generate(&resolved["items"], DEPTH_MAX)),
            (Value::Array(items), 2..5) if !items.is_empty() => {
                let mut copy = self.input.pick(items).clone();
                let place = self.input.below(size(&copy));
                self.change_at(place, &mut copy, &resolved["items"]);
                items.push(copy);
            }
            (Value::Array(items), 5) => items.truncate(self.input.below(items.len())),
            (Value::Array(items), 6) => items.reverse(),
            (Value::Array(items), _) if items.first().is_some_and(Value::is_number) => {
                let numbers = (0..cel::LONG_LIST)
                    .map(|_| if self.input.one_in(8) { json!("http") } else { json!(self.input.byte()) });
                items.extend(numbers);
            }
            (Value::String(text), 0 | 1) if resolved["format"].is_null() => *text = scalars::damaged(text, self.input),
            (value @ Value::Number(_), _) if resolved.is_null() => *value = scalars::integer(self.input).into(),
            (value @ Value::String(_), _) if resolved.is_null() => *value = self.text(resolved).into(),
            (value, _) => *value = self.generate(schema, DEPTH_MAX),
        }
    }

    fn set_field(&mut self, fields: &mut Map<String, Value>, schema: &'a Value, depth: usize) {
        let name = match schema["properties"].as_object() {
            Some(known) => known.keys().nth(self.input.below(known.len())).cloned().unwrap_or_default(),
            None if self.input.one_in(2) => (*self.input.pick(&KEYS)).to_owned(),
            None => (*self.input.pick(&["app", "cpu", "memory", "storage", "pods", "name", "", "$patch"])).to_owned(),
        };
        let value = self.generate(schema_of_field(schema, &name), depth);
        fields.insert(name, value);
    }

    fn generate(&mut self, schema: &'a Value, depth: usize) -> Value {
        let resolved = self.resolved(schema);
        let is = |name: &str| schema["$ref"].as_str().is_some_and(|target| target.ends_with(name));
        match (resolved["type"].as_str(), resolved["format"].as_str()) {
            _ if is(".Quantity") => json!(self.input.pick(scalars::QUANTITIES)),
            _ if is(".IntOrString") && self.input.one_in(2) => json!(scalars::integer(self.input) as i32),
            _ if is(".IntOrString") => json!(scalars::number_text(self.input)),
            _ if is(".MicroTime") => json!(self.input.pick(scalars::TIMES).replace('Z', ".000000Z")),
            (_, Some("date-time")) => json!(self.input.pick(scalars::TIMES)),
            (_, Some("byte")) => json!(self.input.pick(&["", "YQ==", "/w==", "e30=", "YTpiCg=="])),
            (_, Some("int32")) => json!(scalars::integer(self.input) as i32),
            (Some("integer" | "number"), _) => json!(scalars::integer(self.input)),
            (Some("boolean"), _) => json!(self.input.one_in(2)),
            (Some("string"), _) => json!(self.text(schema)),
            (Some("array"), _) => {
                let length = if depth == 0 { 0 } else { *self.input.pick(&[1, 1, 2, 0]) };
                (0..length).map(|_| self.generate(&resolved["items"], depth - 1)).collect()
            }
            (Some("object"), _) => self.generate_object(resolved, depth),
            _ => self.any_shape(),
        }
    }

    fn generate_object(&mut self, schema: &'a Value, depth: usize) -> Value {
        let mut fields = Map::new();
        let Some(depth) = depth.checked_sub(1) else { return fields.into() };
        for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            fields.insert(name.to_owned(), self.generate(schema_of_field(schema, name), depth));
        }
        for _ in 0..self.input.below(3) {
            self.set_field(&mut fields, schema, depth);
        }
        fields.into()
    }

    fn text(&mut self, schema: &Value) -> String {
        let description = schema["description"].as_str().unwrap_or_default();
        // The values of an enum begin with a capital letter.
        let words = description.split(|letter: char| !letter.is_alphanumeric()).skip(1);
        let words: Vec<&str> = words.filter(|word| word.starts_with(char::is_uppercase)).collect();
        match self.input.below(8) {
            0..4 if description.contains("CEL") => cel::expression(self.input),
            0..4 if !words.is_empty() => (*self.input.pick(&words)).to_owned(),
            0 | 4 | 5 => (*self.input.pick(NAMES)).to_owned(),
            1 => (*self.input.pick(&KEYS)).to_owned(),
            _ => scalars::text(self.input),
        }
    }

    fn any_shape(&mut self) -> Value {
        match self.input.below(12) {
            0 => Value::Null,
            1 => json!({}),
            2 => json!([]),
            3 => json!(true),
            4 => json!(scalars::integer(self.input)),
            5 => json!(self.input.pick(&[0.5, -1e308, 1e19])),
            6 => json!(u64::MAX),
            7 | 8 => json!([self.any_shape()]),
            9 => json!({*self.input.pick(&["name", "metadata", "spec", "$patch", "$retainKeys"]): self.any_shape()}),
            _ => json!(self.text(&Value::Null)),
        }
    }

    /// The definition that a schema refers to, or the schema itself.
    fn resolved(&self, schema: &'a Value) -> &'a Value {
        let name = schema["$ref"].as_str().and_then(|target| target.rsplit('/').next());
        name.and_then(|name| self.definitions.all.get(name)).unwrap_or(schema)
    }
}

/// `Null` if the field may have any value.
fn schema_of_field<'a>(object: &'a Value, name: &str) -> &'a Value {
    object["properties"].get(name).unwrap_or(&object["additionalProperties"])
}

/// The number of parts of a value, with itself.
fn size(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(size).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(size).sum::<usize>(),
        _ => 1,
    }
}
