//! A schema as CEL rules see it: a tree of types and rules.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::CollectMap;
use copepod_cel::{CelListType, CelValue, Declarations, List, Program, Type};
use serde_json::Value;

use crate::json::{at, list_at, map_at, text_at};
use copepod_cel::escape;

/// Types are known to this depth. Deeper values are dynamic.
const DEPTH_MAX: usize = 64;

pub struct ValidationTree {
    shape: CelShape,
    pub rules: Vec<ValidationRule>,
    /// Whether this node or one below it has rules.
    pub has_rules: bool,
    /// The size of the smallest JSON value that the schema allows; `None` if rules cannot see the value.
    bytes_min: Option<u64>,
    /// For texts: the largest size in bytes.
    bytes_max: u64,
}

pub enum CelShape {
    /// Without a static type: an integer or a text, or anything that a client sends.
    Free,
    Bool,
    Int,
    Double,
    Text(CelTextFormat),
    /// An object with known fields.
    Object(BTreeMap<String, ValidationTree>),
    /// A map with unknown keys, and its largest number of entries.
    Map(Box<ValidationTree>, u64),
    /// A list: its elements, their largest number, the fields that are their keys if there are any, and its type.
    List(Box<ValidationTree>, u64, Vec<String>, CelListType),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CelTextFormat {
    Plain,
    Bytes,
    Duration,
    Timestamp,
}

/// A rule in its source form and compiled.
pub struct ValidationRule {
    pub text: String,
    pub program: Result<Program, String>,
    pub message: String,
    pub message_program: Option<Result<Program, String>>,
    pub reason: String,
    /// The field that the error names, relative to this node.
    pub field_path: String,
    /// Whether it uses the old value. It is evaluated only if there is one.
    pub is_transition: bool,
    /// Whether it is also evaluated without an old value (`optionalOldSelf`).
    pub is_optional: bool,
}

impl ValidationTree {
    /// The tree for the schema of whole objects.
    pub fn of(schema: &Value) -> ValidationTree {
        ValidationTree::at(schema, 0, true)
    }

    fn at(schema: &Value, depth: usize, is_whole: bool) -> ValidationTree {
        let mut shape = if depth > DEPTH_MAX { CelShape::Free } else { shape(schema, depth) };
        let bytes_min = bytes_min(schema, &shape);
        let is_embedded = at(schema, "x-kubernetes-embedded-resource") == true;
        if let (CelShape::Object(fields), true) = (&mut shape, is_whole || is_embedded) {
            with_metadata(fields);
        }
        let below = match &shape {
            CelShape::Object(fields) => fields.values().any(|field| field.has_rules),
            CelShape::Map(inner, _) | CelShape::List(inner, ..) => inner.has_rules,
            _ => false,
        };
        let mut tree =
            ValidationTree { shape, rules: Vec::new(), has_rules: below, bytes_min, bytes_max: bytes_max(schema) };
        let own = tree.type_();
        let rules = list_at(schema, "x-kubernetes-validations");
        tree.rules = rules.iter().map(|rule| ValidationRule::of(rule, &own)).collect();
        tree.has_rules |= !tree.rules.is_empty();
        tree
    }

    fn bare(shape: CelShape) -> ValidationTree {
        ValidationTree { shape, rules: Vec::new(), has_rules: false, bytes_min: None, bytes_max: TEXT_BYTES_MAX }
    }

    pub fn shape(&self) -> &CelShape {
        &self.shape
    }

    /// How many such values fit into one request, with a comma for each.
    pub fn fitting(&self) -> u64 {
        REQUEST_BYTES_MAX / (self.bytes_min.unwrap_or(0) + 1)
    }

    /// The CEL type of the value.
    pub fn type_(&self) -> Type {
        match &self.shape {
            CelShape::Free => Type::Dyn,
            CelShape::Bool => Type::Bool,
            CelShape::Int => Type::Int,
            CelShape::Double => Type::Double,
            CelShape::Text(CelTextFormat::Plain) => Type::Text(self.bytes_max),
            CelShape::Text(CelTextFormat::Bytes) => Type::Bytes,
            CelShape::Text(CelTextFormat::Duration) => Type::Duration,
            CelShape::Text(CelTextFormat::Timestamp) => Type::Timestamp,
            CelShape::Map(values, max) => Type::Map(Arc::new(Type::String), Arc::new(values.type_()), *max),
            CelShape::List(items, max, ..) => Type::List(Arc::new(items.type_()), *max),
            CelShape::Object(fields) => {
                let names = fields.iter().flat_map(|(name, field)| {
                    let escaped = escape(name).filter(|escaped| escaped != name);
                    [Some(name.clone()), escaped].into_iter().flatten().map(|name| (name, field.type_()))
                });
                // The placeholder keeps an object without fields from accepting any field.
                Type::object("object", names.chain([(String::new(), Type::Null)]))
            }
        }
    }

    /// The value in CEL.
    pub fn value(&self, json: &Value) -> CelValue {
        match (&self.shape, json) {
            (CelShape::Double, Value::Number(number)) => CelValue::Double(number.as_f64().unwrap_or(f64::NAN)),
            (CelShape::Text(format), Value::String(text)) => format.value(text),
            (CelShape::List(items, .., order), Value::Array(all)) => {
                let items = all.iter().map(|item| items.value(item)).collect();
                CelValue::List(Arc::new(List::new(items, order.clone())))
            }
            (CelShape::Map(values, _), Value::Object(all)) => {
                CelValue::map(all.iter().map(|(name, value)| (name.as_str(), values.value(value))))
            }
            (CelShape::Object(fields), Value::Object(all)) => {
                let mut seen: Vec<(String, CelValue)> = Vec::new();
                for (name, value) in all {
                    let Some(field) = fields.get(name) else { continue };
                    let value = field.value(value);
                    if let Some(escaped) = escape(name).filter(|escaped| escaped != name) {
                        seen.push((escaped, value.clone()));
                    }
                    seen.push((name.clone(), value));
                }
                CelValue::map(seen.iter().map(|(name, value)| (name.as_str(), value.clone())))
            }
            (_, json) => json.into(),
        }
    }
}

fn shape(schema: &Value, depth: usize) -> CelShape {
    let below = |schema: &Value| Box::new(ValidationTree::at(schema, depth + 1, false));
    // Each element adds a comma, and in maps a quoted name and a colon. The brackets are counted once.
    let bound = |field: &str, of: &ValidationTree, more: u64| {
        at(schema, field).as_u64().unwrap_or((REQUEST_BYTES_MAX - 2) / (of.bytes_min.unwrap_or(0) + more))
    };
    if at(schema, "x-kubernetes-int-or-string") == true {
        return CelShape::Free;
    }
    match text_at(schema, "type") {
        "boolean" => CelShape::Bool,
        "integer" => CelShape::Int,
        "number" => CelShape::Double,
        "string" => CelShape::Text(match text_at(schema, "format") {
            "byte" => CelTextFormat::Bytes,
            "duration" => CelTextFormat::Duration,
            "date" | "date-time" => CelTextFormat::Timestamp,
            _ => CelTextFormat::Plain,
        }),
        "array" => {
            let keys = list_at(schema, "x-kubernetes-list-map-keys").iter().filter_map(Value::as_str);
            let keys: Vec<String> = keys.map(str::to_owned).collect();
            let order = match text_at(schema, "x-kubernetes-list-type") {
                "set" => CelListType::Set,
                "map" => CelListType::Map(keys.as_slice().into()),
                _ => CelListType::Atomic,
            };
            let items = below(at(schema, "items"));
            let max = bound("maxItems", &items, 1);
            CelShape::List(items, max, keys, order)
        }
        "object" if at(schema, "additionalProperties").is_object() => {
            let values = below(at(schema, "additionalProperties"));
            let max = bound("maxProperties", &values, 6);
            CelShape::Map(values, max)
        }
        "object" => {
            let fields: BTreeMap<String, ValidationTree> = map_at(schema, "properties")
                .map(|(name, field)| (name.to_owned(), ValidationTree::at(field, depth + 1, false)))
                .collect_map();
            let is_open = at(schema, "x-kubernetes-preserve-unknown-fields") == true;
            if fields.is_empty() && is_open { CelShape::Free } else { CelShape::Object(fields) }
        }
        _ => CelShape::Free,
    }
}

/// The size of the largest request. It limits the number of elements if the schema does not.
const REQUEST_BYTES_MAX: u64 = 3 * 1024 * 1024;

/// The longest text in a request: all of it except the quotes.
const TEXT_BYTES_MAX: u64 = REQUEST_BYTES_MAX - 2;

/// The largest size of a text in bytes. A character has up to four.
fn bytes_max(schema: &Value) -> u64 {
    let longest = list_at(schema, "enum").iter().filter_map(Value::as_str).map(str::len).max();
    let letters = at(schema, "maxLength").as_u64().map(|letters| letters.saturating_mul(4));
    letters.or(longest.map(|bytes| bytes as u64)).unwrap_or(TEXT_BYTES_MAX)
}

/// The size of the smallest JSON value that a schema allows, as Kubernetes computes it.
fn bytes_min(schema: &Value, shape: &CelShape) -> Option<u64> {
    Some(match shape {
        CelShape::Free if at(schema, "x-kubernetes-int-or-string") == true => 1,
        CelShape::Free if text_at(schema, "type") != "object" => return None,
        CelShape::Int | CelShape::Double => 1,
        CelShape::Bool => 4,
        CelShape::Text(_) => match text_at(schema, "format") {
            "duration" => 3,
            "date" => 12,
            "date-time" => 21,
            _ => 2,
        },
        CelShape::Map(inner, _) | CelShape::List(inner, ..) => inner.bytes_min.map(|_| 2)?,
        CelShape::Free => 2,
        CelShape::Object(fields) => {
            // A field with a default need not be sent.
            let is_sent =
                |name: &&str| at(schema, "properties").get(name).is_some_and(|field| at(field, "default").is_null());
            let required = list_at(schema, "required").iter().filter_map(Value::as_str).filter(is_sent);
            let quotes_colon_comma = 4;
            let field = |name: &str| Some(name.len() as u64 + quotes_colon_comma + fields.get(name)?.bytes_min?);
            2 + required.filter_map(field).sum::<u64>()
        }
    })
}

/// Adds the metadata that every whole object has and that rules may use.
fn with_metadata(fields: &mut BTreeMap<String, ValidationTree>) {
    let text = || ValidationTree::bare(CelShape::Text(CelTextFormat::Plain));
    for name in ["apiVersion", "kind"] {
        fields.entry(name.to_owned()).or_insert_with(text);
    }
    let metadata =
        fields.entry("metadata".to_owned()).or_insert_with(|| ValidationTree::bare(CelShape::Object(BTreeMap::new())));
    if let CelShape::Object(own) = &mut metadata.shape {
        for name in ["name", "generateName"] {
            own.entry(name.to_owned()).or_insert_with(text);
        }
    }
}

impl CelTextFormat {
    fn value(self, text: &str) -> CelValue {
        let parsed = match self {
            CelTextFormat::Plain => None,
            CelTextFormat::Bytes => CelValue::bytes(text),
            CelTextFormat::Duration => CelValue::duration(text),
            CelTextFormat::Timestamp => CelValue::timestamp(text),
        };
        parsed.unwrap_or_else(|| text.into())
    }
}

impl ValidationRule {
    fn of(rule: &Value, own: &Type) -> ValidationRule {
        let text = text_at(rule, "rule");
        let is_optional = at(rule, "optionalOldSelf") == true;
        let old = if is_optional { Type::Optional(Arc::new(own.clone())) } else { own.clone() };
        let declared = Declarations::default().with("self", own.clone()).with("oldSelf", old);
        let compiled =
            |text: &str, wanted: Type| Program::of_type(text, &declared, &[wanted]).map_err(|wrong| wrong.to_string());
        let program = compiled(text, Type::Bool);
        let message = text_at(rule, "messageExpression");
        let field = |name: &str| text_at(rule, name).to_owned();
        ValidationRule {
            text: text.to_owned(),
            is_transition: program.as_ref().is_ok_and(|program| program.uses("oldSelf")),
            program,
            message: field("message"),
            message_program: (!message.is_empty()).then(|| compiled(message, Type::String)),
            reason: field("reason"),
            field_path: field("fieldPath"),
            is_optional,
        }
    }
}
