//! The types of the built-in kinds, parsed from `facts/types.txt` on request.

use std::{collections::BTreeMap, sync::LazyLock};

use memchr::memmem;
use serde_json::{Map, Value, json};

use super::definition::REF;

/// The head of the file describes its format.
const TYPES: &str = include_str!("../../facts/types.txt");

/// How each definition starts, with the end of the line before it.
const BEGINNING: &str = "\nio.";

/// The lines of each definition, by its name.
static LINES: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
    let starts: Vec<usize> = memmem::find_iter(TYPES.as_bytes(), BEGINNING).map(|at| at + 1).collect();
    let ends = starts.iter().skip(1).copied().chain([TYPES.len()]);
    let definitions = starts.iter().zip(ends).map(|(start, end)| &TYPES[*start..end]);
    definitions.map(|lines| (lines.split(' ').next().unwrap_or_default(), lines)).collect()
});

/// The names of all definitions.
#[cfg(test)]
pub fn names() -> Vec<&'static str> {
    LINES.keys().copied().collect()
}

/// A definition as a JSON schema, without descriptions. It refers to other definitions by name.
pub fn definition(name: &str) -> Option<Value> {
    let mut lines = LINES.get(name)?.lines();
    let (_, mut definition, _) = parse_line(lines.next()?)?;
    let mut fields = Map::new();
    let mut required = Vec::new();
    for line in lines {
        let (name, field, is_required) = parse_line(line)?;
        if is_required {
            required.push(Value::from(name));
        }
        fields.insert(name.to_owned(), field.into());
    }
    if !fields.is_empty() {
        definition.insert("properties".to_owned(), fields.into());
    }
    if !required.is_empty() {
        definition.insert("required".to_owned(), required.into());
    }
    Some(definition.into())
}

/// Parses one line: the name, its schema, and whether the field is required.
fn parse_line(line: &str) -> Option<(&str, Map<String, Value>, bool)> {
    let mut words = line.split_ascii_whitespace();
    let name = words.next()?;
    let mut schema = schema_of(words.next()?);
    words.for_each(|word| add_merging(&mut schema, word));
    let required = name.strip_suffix('!');
    Some((required.unwrap_or(name), schema, required.is_some()))
}

fn schema_of(word: &str) -> Map<String, Value> {
    let schema = match word {
        "string" | "boolean" | "object" => json!({"type": word}),
        "bytes" => json!({"type": "string", "format": "byte"}),
        "time" => json!({"type": "string", "format": "date-time"}),
        "int32" | "int64" => json!({"type": "integer", "format": word}),
        "double" => json!({"type": "number", "format": word}),
        "int-or-string" => json!({"x-kubernetes-int-or-string": true}),
        _ => {
            if let Some(items) = word.strip_prefix("[]") {
                json!({"type": "array", "items": schema_of(items)})
            } else if let Some(values) = word.strip_prefix("{}") {
                json!({"type": "object", "additionalProperties": schema_of(values)})
            } else if let Some(several) = word.strip_prefix("one:") {
                json!({"oneOf": several.split(',').map(schema_of).collect::<Vec<_>>()})
            } else {
                json!({"$ref": format!("{REF}{word}")})
            }
        }
    };
    if let Value::Object(schema) = schema { schema } else { Map::new() }
}

/// Adds how a value is merged, with the keys that a CustomResourceDefinition would use. `word` is such as
/// `list:map:name`.
fn add_merging(schema: &mut Map<String, Value>, word: &str) {
    let mut parts = word.split(':');
    let (what, first, second) = (parts.next(), parts.next().unwrap_or_default(), parts.next());
    let mut set = |key: &str, value: Value| drop(schema.insert(key.to_owned(), value));
    match what {
        Some("list") => {
            set("x-kubernetes-list-type", first.into());
            if let Some(keys) = second {
                set("x-kubernetes-list-map-keys", keys.split(',').collect());
            }
        }
        Some("map") => set("x-kubernetes-map-type", first.into()),
        Some("patch") => {
            set("x-kubernetes-patch-strategy", first.into());
            if let Some(key) = second {
                set("x-kubernetes-patch-merge-key", key.into());
            }
        }
        Some("default") => {
            let (key, value) = first.split_once('=').unwrap_or((first, ""));
            set(KEY_DEFAULTS, json!({key: value}));
        }
        _ => (),
    }
}

/// An extension of our own: the defaults for missing keys of a list's entries. Kubernetes has them in the definition of
/// the entry.
pub const KEY_DEFAULTS: &str = "x-copepod-list-map-key-defaults";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_parses_and_refers_only_to_known_types() {
        fn check(value: &Value, owner: &str) {
            match value {
                Value::Object(map) => {
                    if let Some(target) = map.get("$ref").and_then(Value::as_str) {
                        let name = target.strip_prefix(REF).unwrap_or(target);
                        assert!(LINES.contains_key(name), "{owner} refers to {name}");
                    }
                    map.values().for_each(|value| check(value, owner));
                }
                Value::Array(list) => list.iter().for_each(|value| check(value, owner)),
                _ => (),
            }
        }
        for name in LINES.keys() {
            check(&definition(name).unwrap_or_else(|| panic!("{name} cannot be read")), name);
        }
        assert_eq!(TYPES.lines().filter(|line| line.starts_with("io.")).count(), LINES.len());
    }

    #[test]
    fn a_line_says_all_of_a_field() {
        let (name, schema, is_required) =
            parse_line(" ports! []io.Port list:map:port,protocol patch:merge:port default:protocol=TCP").unwrap();
        assert!(is_required);
        assert_eq!(
            (name, Value::from(schema)),
            (
                "ports",
                json!({"type": "array", "items": {"$ref": "#/$defs/io.Port"},
                    "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port", "protocol"],
                    "x-kubernetes-patch-strategy": "merge", "x-kubernetes-patch-merge-key": "port",
                    KEY_DEFAULTS: {"protocol": "TCP"}})
            )
        );
    }
}
