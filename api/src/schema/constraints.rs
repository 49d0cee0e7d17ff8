//! Constraints on values of custom kinds: ranges, lengths, patterns, formats, and combinations of these.
//!
//! The schemas in `allOf`, `anyOf`, `oneOf` and `not` do not define fields, only constrain their values. So they are
//! compiled into separate checks, which never prune fields or fill in defaults.

use std::collections::BTreeMap;

use regex::{Regex, RegexBuilder};
use serde_json::Value;

use super::{
    format::StringFormat,
    validate::{SchemaFindings, check_rules},
};
use crate::{CollectMap, validation::field::FieldPath};

/// How large a compiled pattern may be. Patterns come from users, and every server keeps them in memory.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// How deep combinations may nest. Compiling and checking recurse.
const DEPTH_MAX: usize = 32;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ValueConstraints {
    pub allowed: Vec<Value>,
    pub minimum: Option<f64>,
    pub maximum: Option<f64>,
    pub excludes_minimum: bool,
    pub excludes_maximum: bool,
    pub multiple_of: Option<f64>,
    /// The length limits of a string, list or map.
    pub least: Option<u64>,
    pub most: Option<u64>,
    pub pattern: Option<Pattern>,
    pub format: Option<StringFormat>,
    pub all: Vec<SubSchema>,
    pub any: Vec<SubSchema>,
    pub one: Vec<SubSchema>,
    pub not: Option<Box<SubSchema>>,
}

/// A regular expression. Two are equal if their texts are equal.
#[derive(Clone, Debug)]
pub(super) struct Pattern(Regex);

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.text() == other.text()
    }
}

impl Pattern {
    pub fn text(&self) -> &str {
        self.0.as_str()
    }

    /// Whether the pattern matches anywhere in a text.
    pub fn matches(&self, text: &str) -> bool {
        self.0.is_match(text)
    }
}

fn compiled(pattern: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(pattern).size_limit(PATTERN_BYTES_MAX).build()
}

/// Why a text is not a valid pattern.
pub fn pattern_error(pattern: &str) -> Option<String> {
    compiled(pattern).err().map(|error| error.to_string().lines().last().unwrap_or_default().trim().to_owned())
}

/// A schema inside `allOf`, `anyOf`, `oneOf` or `not`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SubSchema {
    sort: Option<Box<str>>,
    required: Vec<Box<str>>,
    fields: BTreeMap<Box<str>, SubSchema>,
    items: Option<Box<SubSchema>>,
    values: Option<Box<SubSchema>>,
    rules: Option<Box<ValueConstraints>>,
}

/// The constraints in a schema; `None` if there are none.
pub(super) fn of(schema: &Value) -> Option<Box<ValueConstraints>> {
    rules(schema, 0)
}

fn rules(schema: &Value, depth: usize) -> Option<Box<ValueConstraints>> {
    if depth > DEPTH_MAX {
        return None;
    }
    let length = |what: [&str; 3]| what.iter().find_map(|key| schema[*key].as_u64());
    let checks = |key: &str| -> Vec<SubSchema> {
        schema[key].as_array().into_iter().flatten().map(|schema| check(schema, depth + 1)).collect()
    };
    let rules = ValueConstraints {
        allowed: schema["enum"].as_array().cloned().unwrap_or_default(),
        minimum: schema["minimum"].as_f64(),
        maximum: schema["maximum"].as_f64(),
        excludes_minimum: schema["exclusiveMinimum"] == true,
        excludes_maximum: schema["exclusiveMaximum"] == true,
        multiple_of: schema["multipleOf"].as_f64().filter(|factor| *factor > 0.0),
        least: length(["minLength", "minItems", "minProperties"]),
        most: length(["maxLength", "maxItems", "maxProperties"]),
        // Definitions with an invalid pattern are refused. One that was stored earlier must not stop a server.
        pattern: schema["pattern"].as_str().and_then(|pattern| compiled(pattern).ok()).map(Pattern),
        format: schema["format"].as_str().and_then(StringFormat::named),
        all: checks("allOf"),
        any: checks("anyOf"),
        one: checks("oneOf"),
        not: schema["not"].is_object().then(|| Box::new(check(&schema["not"], depth + 1))),
    };
    (rules != ValueConstraints::default()).then(|| Box::new(rules))
}

fn check(schema: &Value, depth: usize) -> SubSchema {
    if depth > DEPTH_MAX {
        return SubSchema::default();
    }
    let inner = |key: &str| schema[key].is_object().then(|| Box::new(check(&schema[key], depth + 1)));
    let required = schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let fields = schema["properties"].as_object().into_iter().flatten();
    SubSchema {
        sort: schema["type"].as_str().map(Box::from),
        required: required.map(Box::from).collect(),
        fields: fields.map(|(name, schema)| (name.as_str().into(), check(schema, depth + 1))).collect_map(),
        items: inner("items"),
        values: inner("additionalProperties"),
        rules: rules(schema, depth + 1),
    }
}

impl SubSchema {
    fn holds(&self, value: &Value, path: &FieldPath<'_>) -> bool {
        let mut findings = SchemaFindings::default();
        self.judge(value, path, &mut findings);
        findings.errors.is_empty()
    }

    fn judge(&self, value: &Value, path: &FieldPath<'_>, findings: &mut SchemaFindings) {
        if let Some(sort) = &self.sort
            && !is_of(sort, value)
        {
            let why = format!("{path} in body must be of type {sort}");
            return findings.errors.type_invalid(path, value, &why);
        }
        if let Some(map) = value.as_object() {
            for name in self.required.iter().filter(|name| map.get(&***name).is_none_or(Value::is_null)) {
                findings.errors.required(path.at(name), "");
            }
            for (name, value) in map {
                if let Some(check) = self.fields.get(&**name).or(self.values.as_deref()) {
                    check.judge(value, &path.at(name), findings);
                }
            }
        }
        if let (Some(check), Some(list)) = (&self.items, value.as_array()) {
            list.iter().enumerate().for_each(|(at, value)| check.judge(value, &path.index(at), findings));
        }
        if let Some(rules) = &self.rules {
            check_rules(rules, value, path, findings);
        }
    }
}

fn is_of(sort: &str, value: &Value) -> bool {
    match sort {
        "string" => value.is_string(),
        "integer" => value.as_number().is_some_and(|number| super::validate::whole(number).is_some()),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "array" => value.is_array(),
        "object" => value.is_object(),
        _ => true,
    }
}

/// Checks a value against the combined schemas.
pub(super) fn combinations(
    rules: &ValueConstraints,
    value: &Value,
    path: &FieldPath<'_>,
    findings: &mut SchemaFindings,
) {
    let valid = |checks: &[SubSchema]| checks.iter().filter(|check| check.holds(value, path)).count();
    let mut fault = |why: String| findings.errors.invalid(path, value, &why);
    let name = format!("{:?}", path.to_string());
    if !rules.any.is_empty() && valid(&rules.any) == 0 {
        fault(format!("{name} must validate at least one schema (anyOf)"));
    }
    match valid(&rules.one) {
        _ if rules.one.is_empty() => {}
        1 => {}
        0 => fault(format!("{name} must validate one and only one schema (oneOf). Found none valid")),
        many => fault(format!("{name} must validate one and only one schema (oneOf). Found {many} valid alternatives")),
    }
    if valid(&rules.all) < rules.all.len() {
        fault(format!("{name} must validate all the schemas (allOf)"));
        rules.all.iter().for_each(|check| check.judge(value, path, findings));
    }
    if rules.not.as_ref().is_some_and(|check| check.holds(value, path)) {
        findings.errors.invalid(path, value, &format!("{name} must not validate the schema (not)"));
    }
}
