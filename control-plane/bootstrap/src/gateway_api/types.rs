//! Reads `types.txt`, whose head describes its form, into the schemas that definitions have.

use std::collections::BTreeMap;

use copepod_api::CollectMap;
use serde_json::{Map, Value, json};

const TEXT: &str = include_str!("types.txt");

/// The lines of each type, by its name.
pub struct Types<'t>(BTreeMap<&'t str, Vec<&'t str>>);

impl Types<'_> {
    pub fn read() -> Types<'static> {
        let blocks = TEXT.split("\n\n").map(|block| block.lines().collect::<Vec<_>>());
        Types(blocks.filter_map(|lines| Some((lines.first()?.split(' ').next()?, lines))).collect_map())
    }

    /// The schema of a type; `None` if something in it is not of the form.
    pub fn schema(&self, name: &str) -> Option<Map<String, Value>> {
        Some(self.part(self.0.get(name)?)?.1)
    }

    /// Reads a line with those that are indented under it: a name, and its schema.
    fn part<'t>(&self, lines: &[&'t str]) -> Option<(&'t str, Map<String, Value>)> {
        let (head, below) = lines.split_first()?;
        let (stated, description) = head.split_once(" | ").unwrap_or((head, ""));
        let mut words = stated.split_ascii_whitespace();
        let name = words.next()?;
        let mut schema = self.of_type(words.next()?)?;
        for word in words {
            add_word(&mut schema, word)?;
        }
        if !description.is_empty() {
            schema.insert("description".to_owned(), description.into());
        }
        let depth = indent(below.first().copied().unwrap_or_default());
        let mut rest = below;
        while !rest.is_empty() {
            let end = rest.iter().skip(1).position(|line| indent(line) <= depth).map_or(rest.len(), |at| at + 1);
            let (part, others) = rest.split_at(end);
            rest = others;
            match part[0].trim_start().split_once(' ')? {
                ("~", pattern) => drop(schema.insert("pattern".to_owned(), pattern.into())),
                ("=", default) => drop(schema.insert("default".to_owned(), serde_json::from_str(default).ok()?)),
                ("&", more) => schema.extend(serde_json::from_str::<Map<String, Value>>(more).ok()?),
                ("?", rule) => {
                    let (rule, message) = rule.rsplit_once(" | ")?;
                    let rules = schema.entry("x-kubernetes-validations").or_insert_with(|| json!([]));
                    rules.as_array_mut()?.push(json!({"rule": rule, "message": message}));
                }
                _ => {
                    let (name, field) = self.part(part)?;
                    let is_required = name.strip_suffix('!');
                    if let Some(name) = is_required {
                        let required = schema.entry("required").or_insert_with(|| json!([]));
                        required.as_array_mut()?.push(name.into());
                    }
                    let fields = schema.entry("properties").or_insert_with(|| json!({}));
                    fields.as_object_mut()?.insert(is_required.unwrap_or(name).to_owned(), field.into());
                }
            }
        }
        Some((name, schema))
    }

    fn of_type(&self, word: &str) -> Option<Map<String, Value>> {
        let schema = match word {
            "string" | "boolean" | "object" => json!({"type": word}),
            "int" => json!({"type": "integer"}),
            "int32" | "int64" => json!({"type": "integer", "format": word}),
            "time" => json!({"type": "string", "format": "date-time"}),
            _ => {
                if let Some(items) = word.strip_prefix("[]") {
                    json!({"type": "array", "items": self.of_type(items)?})
                } else if let Some(values) = word.strip_prefix("{}") {
                    json!({"type": "object", "additionalProperties": self.of_type(values)?})
                } else {
                    return self.schema(word);
                }
            }
        };
        if let Value::Object(schema) = schema { Some(schema) } else { None }
    }
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn add_word(schema: &mut Map<String, Value>, word: &str) -> Option<()> {
    let type_ = schema.get("type")?.as_str()?.to_owned();
    let one = |text: &str| {
        if type_ == "integer" { text.parse::<i64>().map_or(Value::Null, Value::from) } else { text.into() }
    };
    let (key, value) = if let Some(least) = word.strip_prefix("min=") {
        (bound(&type_, ["minimum", "minLength", "minItems", "minProperties"]), least.parse::<u64>().ok()?.into())
    } else if let Some(most) = word.strip_prefix("max=") {
        (bound(&type_, ["maximum", "maxLength", "maxItems", "maxProperties"]), most.parse::<u64>().ok()?.into())
    } else if let Some(allowed) = word.strip_prefix("enum=") {
        ("enum", allowed.split(',').map(one).collect())
    } else if let Some(default) = word.strip_prefix("default=") {
        ("default", one(default))
    } else if let Some(key) = word.strip_prefix("list:map:") {
        schema.insert("x-kubernetes-list-map-keys".to_owned(), json!([key]));
        ("x-kubernetes-list-type", "map".into())
    } else if let Some(merged) = word.strip_prefix("list:") {
        ("x-kubernetes-list-type", merged.into())
    } else {
        ("x-kubernetes-map-type", word.strip_prefix("map:")?.into())
    };
    schema.insert(key.to_owned(), value);
    Some(())
}

/// The bound for values of this type.
fn bound(type_: &str, [number, text, list, map]: [&'static str; 4]) -> &'static str {
    match type_ {
        "integer" => number,
        "string" => text,
        "array" => list,
        _ => map,
    }
}
