//! Validates an object against its schema.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Node, ObjectNode, Schema, Slot, Text,
    constraints::{self, ValueConstraints},
};
use crate::{Quantity, time, validation::field};

/// The problems of an object. Unknown fields are separate, because the client decides how to treat them.
#[derive(Debug, Default)]
pub struct SchemaFindings {
    /// The paths of fields that the kind does not have: `spec.template.spec.containers[0].imagee`.
    pub unknown: Vec<String>,
    /// For some of the unknown fields, the known field that was probably meant.
    pub suggestions: BTreeMap<String, String>,
    /// Values of the wrong type, and values that break the constraints of a custom kind.
    pub errors: field::FieldErrors,
    /// Checks only types: missing fields may exist in the rest of the object.
    is_part: bool,
}

impl SchemaFindings {
    pub fn is_empty(&self) -> bool {
        self.unknown.is_empty() && self.errors.is_empty()
    }

    /// Kubernetes' message for each unknown field: `unknown field "spec.replica"`.
    pub fn unknown_sentences(&self) -> Vec<String> {
        self.unknown.iter().map(|path| format!("unknown field {path:?}")).collect()
    }
}

/// How many mistakes are reported for one object. More would not help, and a hostile object could have a million.
const FINDINGS_MAX: usize = 100;

type Path<'a> = Option<&'a field::FieldPath<'a>>;

impl Schema {
    /// Finds all problems of `object`. `null` counts as absent, as everywhere in Kubernetes.
    pub fn check(&self, object: &Value) -> SchemaFindings {
        self.find(object, SchemaFindings::default())
    }

    /// Like `check`, for a partial object that will be merged into another: finds unknown fields and wrong types.
    pub fn check_part(&self, object: &Value) -> SchemaFindings {
        self.find(object, SchemaFindings { is_part: true, ..SchemaFindings::default() })
    }

    fn find(&self, object: &Value, mut findings: SchemaFindings) -> SchemaFindings {
        if object.is_object() {
            self.check_value(&self.root, object, None, &mut findings);
        } else {
            findings.errors.type_invalid("", json_type(object), "an object is expected: a mapping of fields to values");
        }
        findings
    }

    /// Removes unknown fields.
    pub fn prune(&self, object: &mut Value) {
        self.prune_value(&self.root, object);
    }

    fn prune_value(&self, slot: &Slot, value: &mut Value) {
        match (self.node(slot), value) {
            (Node::Object(object), Value::Object(map)) => {
                map.retain(|name, _| object.is_open || object.values.is_some() || object.fields.contains_key(&**name));
                for (name, value) in map {
                    if let Some(slot) = object.fields.get(&**name).or(object.values.as_ref()) {
                        self.prune_value(slot, value);
                    }
                }
            }
            (Node::List(items), Value::Array(list)) => list.iter_mut().for_each(|value| self.prune_value(items, value)),
            _ => (),
        }
    }

    fn check_value(&self, slot: &Slot, value: &Value, path: Path<'_>, findings: &mut SchemaFindings) {
        if value.is_null() || findings.unknown.len() + findings.errors.len() >= FINDINGS_MAX {
            return;
        }
        match (self.node(slot), value) {
            (Node::Any, _) => (),
            (Node::Object(object), Value::Object(map)) => self.check_object(object, map, path, findings),
            (Node::List(items), Value::Array(list)) => {
                for (at, value) in list.iter().enumerate() {
                    let path = path.map(|path| path.index(at));
                    let is_missing = value.is_null() && !items.is_nullable && !self.is_built_in && !findings.is_part;
                    match path.as_ref().filter(|_| is_missing) {
                        Some(path) => {
                            if let Err(why) = check_leaf(self.node(items), value, Some(path)) {
                                findings.errors.type_invalid(path, "null", &why);
                            }
                        }
                        None => self.check_value(items, value, path.as_ref(), findings),
                    }
                }
            }
            (node, value) => {
                // Server-side apply reads `3.0` as an integer, in Kubernetes as well.
                let integer = value.as_number().filter(|_| findings.is_part).and_then(whole).map(Value::from);
                let checked = check_leaf(node, value, path).and_then(|()| match self.is_built_in {
                    true => check_typed_leaf(node, integer.as_ref().unwrap_or(value), path),
                    false => Ok(()),
                });
                if let (Err(why), Some(path)) = (checked, path) {
                    findings.errors.type_invalid(path, json_type(value), &why);
                    if let Some(rules) = slot.rules.as_ref().filter(|_| !findings.is_part) {
                        check_enum(rules, value, path, findings);
                    }
                    return;
                }
            }
        }
        if let Some(rules) = slot.rules.as_ref().filter(|_| !findings.is_part) {
            check_rules(rules, value, path.unwrap_or(&field::FieldPath::root("")), findings);
        }
    }

    fn check_object(
        &self,
        object: &ObjectNode,
        map: &serde_json::Map<String, Value>,
        path: Path<'_>,
        findings: &mut SchemaFindings,
    ) {
        for (name, value) in map {
            let inner = path.map_or(field::FieldPath::root(name), |path| path.at(name));
            match object.fields.get(&**name).or(object.values.as_ref()) {
                Some(slot) => self.check_value(slot, value, Some(&inner), findings),
                None if object.is_open => (),
                None => {
                    if findings.unknown.len() >= FINDINGS_MAX {
                        return;
                    }
                    let unknown = inner.to_string();
                    let known = object.fields.keys().map(|known| &**known).filter(|known| !map.contains_key(*known));
                    if let Some(meant) = closest_name(name, known) {
                        let meant = path.map_or(field::FieldPath::root(meant), |path| path.at(meant)).to_string();
                        findings.suggestions.insert(unknown.clone(), meant);
                    }
                    findings.unknown.push(unknown);
                }
            }
        }
        for name in object.required.iter().filter(|_| !findings.is_part) {
            if map.get(&**name).is_none_or(|value| {
                let is_nullable = object.fields.get(name).is_some_and(|slot| slot.is_nullable);
                value.is_null() && !is_nullable
            }) {
                findings.errors.required(path.map_or(field::FieldPath::root(name), |path| path.at(name)), "");
            }
        }
    }
}

fn check_leaf(node: &Node, value: &Value, path: Path<'_>) -> Result<(), String> {
    let place = || path.map(ToString::to_string).unwrap_or_default();
    let must_be = |wanted: &str| Err(format!("{} in body must be of type {wanted}: {:?}", place(), json_type(value)));
    match (node, value) {
        (Node::Object(_), _) => must_be("object"),
        (Node::List(_), _) => must_be("array"),
        (Node::Text(text), Value::String(value)) => {
            check_text(*text, value).map_err(|why| format!("{} in body must be of type {why}", place()))
        }
        (Node::Text(_), Value::Number(_) | Value::Bool(_)) => {
            must_be("string").map_err(|why: String| format!("{why} (put quotes around it: \"{value}\")"))
        }
        (Node::Text(_), _) => must_be("string"),
        (Node::Integer(least, most), Value::Number(number)) => match whole(number) {
            Some(number) if (*least..=*most).contains(&number) => Ok(()),
            Some(_) => Err(format!("{} in body must be between {least} and {most}", place())),
            None => must_be("integer"),
        },
        (Node::Integer(..), Value::String(text)) if text.parse::<i64>().is_ok() => {
            must_be("integer").map_err(|why: String| format!("{why} (write {text} without quotes)"))
        }
        (Node::Integer(..), _) => must_be("integer"),
        (Node::Number, Value::Number(_)) | (Node::Boolean, Value::Bool(_)) => Ok(()),
        (Node::Number, _) => must_be("number"),
        (Node::Boolean, Value::String(text)) if text == "true" || text == "false" => {
            must_be("boolean").map_err(|why: String| format!("{why} (write {text} without quotes)"))
        }
        (Node::Boolean, _) => must_be("boolean"),
        (Node::IntOrString, Value::String(_)) => Ok(()),
        (Node::IntOrString, Value::Number(number)) if whole(number).is_some() => Ok(()),
        (Node::IntOrString, _) => must_be("integer or string"),
        // As in Go, spaces around it do not matter.
        (Node::Quantity, Value::String(text)) => Quantity::parse(text.trim()).map(drop),
        (Node::Quantity, Value::Number(number)) => Quantity::parse(&number.to_string()).map(drop),
        (Node::Quantity, _) => must_be("quantity, a number or a string such as 500m or 1Gi"),
        (Node::Any, _) => Ok(()),
    }
}

/// Checks what Go's decoder for typed structures cannot read: `3.0` for a whole number, and other forms of times than
/// those of `metav1.Time` and `metav1.MicroTime`.
fn check_typed_leaf(node: &Node, value: &Value, path: Path<'_>) -> Result<(), String> {
    let place = || path.map(ToString::to_string).unwrap_or_default();
    match (node, value) {
        (Node::Integer(..) | Node::IntOrString, Value::Number(number))
            if number.as_f64().is_some_and(|zero| zero == 0.0 && zero.is_sign_negative()) =>
        {
            // `-0` is a whole number, which the JSON parser reads as a fraction to keep its sign.
            Ok(())
        }
        (Node::Integer(..) | Node::IntOrString, Value::Number(number)) if number.is_f64() => {
            let plain = whole(number).unwrap_or_default();
            Err(format!("{} in body must be of type integer: {number} (write {plain})", place()))
        }
        (Node::IntOrString, Value::Number(number)) if number.as_i64().is_none_or(|n| i32::try_from(n).is_err()) => {
            Err(format!("{} in body must be between {} and {}", place(), i32::MIN, i32::MAX))
        }
        (Node::Text(Text::Time), Value::String(text)) if !is_rfc3339(text, None) => {
            Err(format!("{} in body must be of type date-time, such as 2026-11-23T10:00:00Z: {text:?}", place()))
        }
        (Node::Text(Text::DateTime), Value::String(text)) if !is_rfc3339(text, Some(MICRO_DIGITS)) => Err(format!(
            "{} in body must be of type date-time with six fractional digits, such as \
             2026-11-23T10:00:00.000000Z: {text:?}",
            place()
        )),
        // In UTC it would have a year that RFC 3339 cannot express.
        (Node::Text(Text::Time | Text::DateTime), Value::String(text))
            if text.starts_with("0000") && text.parse().is_ok_and(|at| time::rfc3339(at).starts_with('-')) =>
        {
            Err(format!("{} in body must be between the years 0 and 9999 in UTC: {text:?}", place()))
        }
        _ => Ok(()),
    }
}

/// The digits behind the second of a `metav1.MicroTime`.
const MICRO_DIGITS: usize = 6;

/// Whether a time has the form `2026-11-23T10:00:00.123Z` or `…+01:00`, with as many digits behind the second as
/// `n_digits` says, or with any number of them.
fn is_rfc3339(text: &str, n_digits: Option<usize>) -> bool {
    const SECONDS: &[u8] = b"0000-00-00T00:00:00";
    const OFFSET: &[u8] = b"+00:00";
    let is_like = |text: &[u8], form: &[u8]| {
        text.len() == form.len()
            && text.iter().zip(form).all(|(letter, form)| match form {
                b'0' => letter.is_ascii_digit(),
                b'+' => matches!(letter, b'+' | b'-'),
                form => letter == form,
            })
    };
    let Some((seconds, rest)) = text.as_bytes().split_at_checked(SECONDS.len()) else { return false };
    let digits = rest.strip_prefix(b".").unwrap_or_default();
    let digits = digits.iter().take_while(|letter| letter.is_ascii_digit()).count();
    let zone = if digits == 0 { rest } else { &rest[digits + 1..] };
    is_like(seconds, SECONDS)
        && n_digits.is_none_or(|wanted| wanted == digits)
        && (zone == b"Z" || is_like(zone, OFFSET))
}

fn check_text(text: Text, value: &str) -> Result<(), String> {
    match text {
        Text::Plain => Ok(()),
        Text::Bytes if is_base64(value) => Ok(()),
        Text::Bytes => Err("byte: it is not valid base64".to_owned()),
        Text::Time | Text::DateTime if value.parse::<crate::Timestamp>().is_ok() => Ok(()),
        Text::Time | Text::DateTime => Err(format!("date-time, such as 2026-11-23T10:00:00Z: {value:?}")),
    }
}

/// The standard alphabet with padding. Line breaks are allowed, as in Go.
fn is_base64(text: &str) -> bool {
    let mut n_chars = 0usize;
    let mut n_padding = 0usize;
    for byte in text.bytes() {
        match byte {
            b'\r' | b'\n' => continue,
            b'=' => n_padding += 1,
            _ if n_padding > 0 => return false,
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => (),
            _ => return false,
        }
        n_chars += 1;
    }
    n_chars.is_multiple_of(4) && n_padding <= 2
}

/// A whole number, which may be written as `3.0`.
pub(crate) fn whole(number: &serde_json::Number) -> Option<i64> {
    const EXACT_MAX: f64 = 9_007_199_254_740_992.0;
    number.as_i64().or_else(|| {
        let float =
            number.as_f64().filter(|float| number.is_f64() && float.fract() == 0.0 && float.abs() <= EXACT_MAX)?;
        Some(float as i64)
    })
}

pub(super) fn check_rules(
    rules: &ValueConstraints,
    value: &Value,
    path: &field::FieldPath<'_>,
    findings: &mut SchemaFindings,
) {
    constraints::combinations(rules, value, path, findings);
    if let Some(text) = value.as_str() {
        if let Some(pattern) = rules.pattern.as_ref().filter(|pattern| !pattern.matches(text)) {
            let why = format!("{path} in body should match '{}'", pattern.text());
            findings.errors.invalid(path, text, &why);
        }
        if let Some(format) = rules.format.filter(|format| !format.holds(text)) {
            let why = format!("{path} in body must be of type {}: {text:?}", format.name);
            findings.errors.type_invalid(path, text, &why);
        }
    }
    check_enum(rules, value, path, findings);
    if let Some(number) = value.as_f64() {
        let beyond = |bound: &f64, is_beyond: bool, is_excluded: bool| is_beyond || (is_excluded && number == *bound);
        if let Some(least) = rules.minimum.filter(|least| beyond(least, number < *least, rules.excludes_minimum)) {
            let or_equal = if rules.excludes_minimum { "" } else { " or equal to" };
            findings.errors.invalid(path, value, &format!("{path} in body should be greater than{or_equal} {least}"));
        }
        if let Some(most) = rules.maximum.filter(|most| beyond(most, number > *most, rules.excludes_maximum)) {
            let or_equal = if rules.excludes_maximum { "" } else { " or equal to" };
            findings.errors.invalid(path, value, &format!("{path} in body should be less than{or_equal} {most}"));
        }
    }
    if let (Some(number), Some(factor)) = (value.as_f64(), rules.multiple_of)
        && (number / factor).fract() != 0.0
    {
        findings.errors.invalid(path, value, &format!("{path} in body should be a multiple of {factor}"));
    }
    let (length, unit) = match value {
        Value::String(text) => (text.chars().count(), "chars long"),
        Value::Array(list) => (list.len(), "items"),
        Value::Object(map) => (map.len(), "properties"),
        _ => return,
    };
    let verb = if unit == "chars long" { "be" } else { "have" };
    if let Some(least) = rules.least.filter(|least| (length as u64) < *least) {
        findings.errors.invalid(path, value, &format!("{path} in body should {verb} at least {least} {unit}"));
    }
    if let Some(most) = rules.most.filter(|most| (length as u64) > *most) {
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        match value.is_string() {
            true => findings.errors.too_long(path, most),
            false => findings.errors.too_many(path, length, most),
        }
    }
}

fn check_enum(rules: &ValueConstraints, value: &Value, path: &field::FieldPath<'_>, findings: &mut SchemaFindings) {
    if !rules.allowed.is_empty() && !rules.allowed.contains(value) {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let allowed: Vec<String> = rules.allowed.iter().map(text).collect();
        let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
        findings.errors.not_supported(path, &text(value), &allowed);
    }
}

/// The name of a value's type in Kubernetes' messages.
fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The known name closest to a misspelt one, if it is close enough to be the intended one.
pub fn closest_name<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    /// Longer names are not compared: the cost grows with the product of the lengths.
    const NAME_BYTES_MAX: usize = 64;
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let wanted = name.to_lowercase();
    let edits_max = if name.len() <= 3 { 1 } else { 2 };
    known
        .map(|known| (strsim::levenshtein(&wanted, &known.to_lowercase()), known))
        .filter(|(edits, known)| *edits <= edits_max && *edits < known.len())
        .min_by_key(|(edits, _)| *edits)
        .map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::schema::testing;

    fn find(kind: &crate::Kind, object: Value) -> String {
        let findings = Schema::of(kind).check(&object);
        let mut lines: Vec<String> = Vec::new();
        for path in &findings.unknown {
            let meant = findings.suggestions.get(path).map(|meant| format!(" ({meant}?)")).unwrap_or_default();
            lines.push(format!("unknown {path}{meant}"));
        }
        for cause in findings.errors.causes() {
            lines.push(format!("{}: {}", cause.field.as_deref().unwrap(), cause.message.as_deref().unwrap()));
        }
        lines.join("\n")
    }

    #[test]
    fn a_deployment_as_people_write_it() {
        let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": {"a": "b"},
            "managedFields": [{"fieldsV1": {"f:spec": {"anything": {}}}}], "creationTimestamp": null},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"a": "b"}}, "strategy": {"rollingUpdate": {"maxSurge": "25%",
                "maxUnavailable": 1}}, "template": {"spec": {"nodeSelector": {"x": "y"}, "containers": [{"name": "c",
                "resources": {"limits": {"cpu": 2, "memory": "1Gi"}, "requests": {"cpu": 0.5}},
                "livenessProbe": {"httpGet": {"port": "http"}}, "ports": [{"containerPort": 80}]}]}}}});
        assert_eq!(find(&testing::deployment(), object), "");
    }

    #[test]
    fn mistakes_are_found_by_path() {
        let object = json!({"specs": {}, "metadata": {"name": 5, "Labels": {}, "creationTimestamp": "yesterday"}, "spec": {
            "replicas": "3", "replica": 1, "minReadySeconds": 3_000_000_000u64, "paused": "true", "selector": [],
            "template": {"spec": {"containers": [{"name": "c", "imagee": "x", "args": "a",
                "env": [{"name": "A", "value": true}], "resources": {"limits": {"cpu": "lots"}}}], "volumes": {"name": "v"},
                "hostNetwork": 1, "terminationGracePeriodSeconds": 1.5}}}});
        insta::assert_snapshot!(find(&testing::deployment(), object), @r#"
        unknown metadata.Labels (metadata.labels?)
        unknown spec.replica
        unknown spec.template.spec.containers[0].imagee (spec.template.spec.containers[0].image?)
        unknown specs
        metadata.creationTimestamp: Invalid value: "string": metadata.creationTimestamp in body must be of type date-time, such as 2026-11-23T10:00:00Z: "yesterday"
        metadata.name: Invalid value: "integer": metadata.name in body must be of type string: "integer" (put quotes around it: "5")
        spec.minReadySeconds: Invalid value: "integer": spec.minReadySeconds in body must be between -2147483648 and 2147483647
        spec.paused: Invalid value: "string": spec.paused in body must be of type boolean: "string" (write true without quotes)
        spec.replicas: Invalid value: "string": spec.replicas in body must be of type integer: "string" (write 3 without quotes)
        spec.selector: Invalid value: "array": spec.selector in body must be of type object: "array"
        spec.template.spec.containers[0].args: Invalid value: "string": spec.template.spec.containers[0].args in body must be of type array: "string"
        spec.template.spec.containers[0].env[0].value: Invalid value: "boolean": spec.template.spec.containers[0].env[0].value in body must be of type string: "boolean" (put quotes around it: "true")
        spec.template.spec.containers[0].resources.limits.cpu: Invalid value: "string": quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'
        spec.template.spec.hostNetwork: Invalid value: "integer": spec.template.spec.hostNetwork in body must be of type boolean: "integer"
        spec.template.spec.terminationGracePeriodSeconds: Invalid value: "number": spec.template.spec.terminationGracePeriodSeconds in body must be of type integer: "number"
        spec.template.spec.volumes: Invalid value: "object": spec.template.spec.volumes in body must be of type array: "object"
        "#);
    }

    #[test]
    fn built_in_kinds_are_read_as_typed_structures() {
        let lease = testing::built_in("coordination.k8s.io", "Lease", "leases");
        let at = |renewed: &str| {
            let object = json!({"metadata": {"creationTimestamp": renewed}, "spec": {"renewTime": renewed}});
            Schema::of(&lease).check(&object).errors.into_causes().into_iter().filter_map(|cause| cause.field).collect()
        };
        let (created, renewed) = ("metadata.creationTimestamp", "spec.renewTime");
        for (time, refused) in [
            ("2026-01-02T03:04:05.000006Z", &[][..]),
            ("2026-01-02T03:04:05.000006+02:00", &[]),
            ("2026-01-02T03:04:05Z", &[renewed]),
            ("2026-01-02T03:04:05.006Z", &[renewed]),
            ("2026-01-02t03:04:05.000006z", &[created, renewed]),
            ("2026-01-02 03:04:05.000006Z", &[created, renewed]),
        ] {
            let found: Vec<String> = at(time);
            assert_eq!(found, refused, "{time}");
        }
        let object = json!({"spec": {"replicas": 3.0, "strategy": {"rollingUpdate": {"maxSurge": 3_000_000_000u64}}}});
        insta::assert_snapshot!(find(&testing::deployment(), object.clone()), @r#"
        spec.replicas: Invalid value: "number": spec.replicas in body must be of type integer: 3.0 (write 3)
        spec.strategy.rollingUpdate.maxSurge: Invalid value: "integer": spec.strategy.rollingUpdate.maxSurge in body must be between -2147483648 and 2147483647
        "#);
        // Server-side apply reads `3.0`, but no number beyond its type.
        let errors = Schema::of(&testing::deployment()).check_part(&object).errors.into_causes();
        let fields: Vec<String> = errors.into_iter().filter_map(|cause| cause.field).collect();
        assert_eq!(fields, ["spec.strategy.rollingUpdate.maxSurge"]);
    }

    #[test]
    fn custom_kinds_have_limits() {
        let kind = testing::custom();
        let good = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "w"}, "spec": {"size": 1.0,
            "port": 80, "free": {"x": [1]}, "nil": null, "tags": ["a"], "whole": {"a": "b"},
            "template": {"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {}}, "spec": {"any": 1}}}});
        assert_eq!(find(&kind, good), "");
        let bad = json!({"metadata": {"nam": 1}, "spec": {"size": 6, "mode": "medium", "port": true, "x": 1, "rules": [{"weight": "1"}],
            "template": {"metadata": {"labels": {"a": 1}}}}});
        insta::assert_snapshot!(find(&kind, bad), @r#"
        unknown metadata.nam (metadata.name?)
        unknown spec.x
        spec.mode: Unsupported value: "medium": supported values: "fast", "slow"
        spec.port: Invalid value: "boolean": spec.port in body must be of type integer or string: "boolean"
        spec.rules[0].weight: Invalid value: "string": spec.rules[0].weight in body must be of type integer: "string" (write 1 without quotes)
        spec.rules[0].id: Required value
        spec.size: Invalid value: 6: spec.size in body should be less than or equal to 5
        spec.template.metadata.labels.a: Invalid value: "integer": spec.template.metadata.labels.a in body must be of type string: "integer" (put quotes around it: "1")
        "#);
        assert_eq!(find(&kind, json!({})), "spec: Required value");
        assert!(find(&kind, json!([])).contains("an object is expected"));
    }

    #[test]
    fn unknown_fields_are_pruned() {
        let mut object = json!({"x": 1, "metadata": {"name": "w", "y": 1}, "spec": {"size": 1, "z": {}, "free": {"keep": 1},
            "rules": [{"id": "a", "w": 1}], "whole": {"keep": "b"}, "template": {"keep": 1, "metadata": {"drop": 1}}}});
        Schema::of(&testing::custom()).prune(&mut object);
        assert_eq!(
            object,
            json!({"metadata": {"name": "w"}, "spec": {"size": 1, "free": {"keep": 1},
            "rules": [{"id": "a"}], "whole": {"keep": "b"}, "template": {"keep": 1, "metadata": {}}}})
        );
    }

    #[test]
    fn findings_are_bounded() {
        let many: serde_json::Map<String, Value> = (0..10_000).map(|n| (format!("x{n}"), json!(1))).collect();
        assert_eq!(Schema::of(&testing::pod()).check(&Value::Object(many)).unknown.len(), FINDINGS_MAX);
    }
}
