//! OpenAPI v2: one document for all groups, converted from those of v3.
//!
//! Current clients read v3. Older ones, and client generators, read v2. What v2 cannot express (alternatives, nullable
//! values) is omitted, as in Kubernetes.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap,
    json::{self, set_field},
    stored_value,
};
use serde::Serialize;
use serde_json::{Map, Value, json, value::RawValue};

const SCHEMAS: &str = "#/components/schemas/";
const DEFINITIONS: &str = "#/definitions/";

/// The parts are kept as text: as values they would take ten times the memory.
#[derive(Default)]
pub struct V2Document {
    pub definitions: BTreeMap<String, Box<RawValue>>,
    pub paths: BTreeMap<String, Box<RawValue>>,
    /// The kinds of each definition. Several groups share definitions, and each group lists its own kinds in them.
    kinds: BTreeMap<String, Vec<Value>>,
}

impl V2Document {
    /// Merges the document of v3 for one group and version.
    pub fn add_group(&mut self, mut group: Value) {
        if let Value::Object(schemas) = json::take(&mut group, "components.schemas") {
            for (name, mut schema) in schemas {
                let kinds = kinds_of(&mut schema);
                self.kinds.entry(name.clone()).or_default().extend(kinds);
                self.definitions.entry(name).or_insert_with(|| text(&whole(schema)));
            }
        }
        if let Value::Object(paths) = json::take(&mut group, "paths") {
            self.paths.extend(paths.into_iter().map(|(path, item)| (path, text(&path_item(item)))));
        }
    }

    /// Lists the kinds in their definitions, once all groups are there.
    pub fn add_kinds(&mut self) {
        for (name, kinds) in std::mem::take(&mut self.kinds).into_iter().filter(|(_, kinds)| !kinds.is_empty()) {
            let Some(definition) = self.definitions.get_mut(&name) else { continue };
            let mut seen = BTreeSet::new();
            let mut value = parsed(definition);
            value[KINDS] = kinds.into_iter().filter(|kind| seen.insert(kind.to_string())).collect();
            *definition = text(&value);
        }
    }

    /// Merges the paths of an extension API server below `prefix`. For definitions that exist in both, ours stay: they
    /// are the types that all groups share.
    pub fn add_extension(&mut self, program: &Value, prefix: &str) {
        let entries = |field: &str| program[field].as_object().into_iter().flatten();
        for (name, definition) in entries("definitions") {
            self.definitions.entry(name.clone()).or_insert_with(|| text(definition));
        }
        let is_own = |path: &str| path.starts_with(prefix) || Some(path) == prefix.strip_suffix('/');
        self.paths
            .extend(entries("paths").filter(|(path, _)| is_own(path)).map(|(path, item)| (path.clone(), text(item))));
    }

    pub fn to_json(&self) -> Vec<u8> {
        #[derive(Serialize)]
        struct Whole<'a> {
            #[serde(flatten)]
            head: Value,
            definitions: &'a BTreeMap<String, Box<RawValue>>,
            paths: &'a BTreeMap<String, Box<RawValue>>,
        }
        let whole = Whole { head: head(), definitions: &self.definitions, paths: &self.paths };
        serde_json::to_vec(&whole).expect("JSON always encodes into memory")
    }
}

/// Everything but paths and definitions.
pub fn head() -> Value {
    json!({
        "swagger": "2.0",
        "info": {"title": "Kubernetes", "version": "v1.36.0"},
        "securityDefinitions": {"BearerToken": {
            "type": "apiKey", "description": "Bearer token authentication", "name": "authorization", "in": "header",
        }},
        "security": [{"BearerToken": []}],
    })
}

fn text(value: &Value) -> Box<RawValue> {
    serde_json::value::to_raw_value(value).expect("JSON always encodes into memory")
}

pub fn parsed(text: &RawValue) -> Value {
    stored_value(text.get().as_bytes())
}

const KINDS: &str = "x-kubernetes-group-version-kind";

fn kinds_of(schema: &mut Value) -> Vec<Value> {
    match schema.as_object_mut().and_then(|schema| schema.remove(KINDS)) {
        Some(Value::Array(kinds)) => kinds,
        _ => Vec::new(),
    }
}

/// A schema that allows unknown fields becomes a plain object: older clients reject fields that a schema does not name.
fn whole(schema: Value) -> Value {
    match schema["x-kubernetes-preserve-unknown-fields"] == true {
        true => json!({"type": "object"}),
        false => self::schema(schema),
    }
}

/// Converts a schema to v2.
fn schema(value: Value) -> Value {
    let Value::Object(map) = value else { return value };
    let mut out = Map::new();
    for (key, value) in map {
        match (key.as_str(), value) {
            // A reference with other keywords is wrapped in `allOf` in v3; in v2 it stands beside them.
            ("allOf", Value::Array(all)) => {
                if let Some(target) = all.first().and_then(|only| reference(&only["$ref"])) {
                    out.insert("$ref".to_owned(), target);
                }
            }
            ("$ref", target) => out.extend(reference(&target).map(|target| ("$ref".to_owned(), target))),
            ("oneOf" | "anyOf", _) => {
                // A value that may be a number or a string is declared as a string.
                out.entry("type").or_insert(json!("string"));
            }
            ("nullable" | "not", _) => {}
            ("properties", Value::Object(fields)) => {
                let fields: Map<String, Value> =
                    fields.into_iter().map(|(name, field)| (name, schema(field))).collect_map();
                out.insert(key, Value::Object(fields));
            }
            ("items" | "additionalProperties", value) => drop(out.insert(key, schema(value))),
            (_, value) => drop(out.insert(key, value)),
        }
    }
    Value::Object(out)
}

fn reference(target: &Value) -> Option<Value> {
    Some(json!(format!("{DEFINITIONS}{}", target.as_str()?.strip_prefix(SCHEMAS)?)))
}

fn path_item(item: Value) -> Value {
    let Value::Object(item) = item else { return item };
    let entries = item.into_iter().map(|(name, value)| match name.as_str() {
        "parameters" => (name, parameters(value)),
        _ => (name, operation(value)),
    });
    Value::Object(entries.collect_map())
}

/// In v2 a parameter contains its type directly instead of a schema.
fn parameters(list: Value) -> Value {
    let Value::Array(list) = list else { return list };
    list.into_iter()
        .map(|mut parameter| {
            if let (Value::Object(schema), Some(fields)) =
                (json::take(&mut parameter, "schema"), parameter.as_object_mut())
            {
                fields.remove("schema");
                fields.extend(schema);
            }
            parameter
        })
        .collect()
}

fn operation(mut operation: Value) -> Value {
    let mut all = match parameters(json::take(&mut operation, "parameters")) {
        Value::Array(all) => all,
        _ => Vec::new(),
    };
    let mut body = json::take(&mut operation, "requestBody");
    if let Value::Object(content) = json::take(&mut body, "content") {
        set_field(&mut operation, ["consumes"], content.keys().cloned().collect());
        let first = content.into_iter().next().map(|(_, mut first)| schema(json::take(&mut first, "schema")));
        let is_required = body["required"] == true;
        all.push(json!({"name": "body", "in": "body", "required": is_required, "schema": first}));
    }
    for response in
        json::find_mut(&mut operation, "responses").and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut)
    {
        if let Value::Object(content) = json::take(response, "content") {
            let first = content.into_iter().next().map(|(_, mut first)| schema(json::take(&mut first, "schema")));
            set_field(response, ["schema"], first.into());
        }
        if let Some(response) = response.as_object_mut() {
            response.remove("content");
        }
    }
    set_field(&mut operation, ["parameters"], all.into());
    set_field(
        &mut operation,
        ["produces"],
        json!(["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"]),
    );
    set_field(&mut operation, ["schemes"], json!(["https"]));
    if let Some(operation) = operation.as_object_mut() {
        operation.remove("requestBody");
    }
    operation
}
