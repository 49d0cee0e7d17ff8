//! Validates the rules of webhooks and policies, which say what writes they apply to.

use copepod_api::validation::{
    field::{FieldErrors, FieldPath},
    names,
};
use serde_json::{Value, json};

use crate::{
    json::{self, at, has, list_at, text_at},
    validation::{
        field_checks::{LocatedValue, each_with_path, one_of_at, report_invalid},
        label_selector,
    },
};

/// Sets the default of an enumeration. An empty text is not defaulted: validation rejects it.
pub fn default(of: &mut Value, field: &str, choice: &str) {
    if !has(of, field) {
        json::set(of, field, choice);
    }
}

/// The text must not be empty.
pub fn written(of: &LocatedValue<'_>, field: &str, errors: &mut FieldErrors) {
    if text_at(of.value, field).trim().is_empty() {
        errors.required(of.path_of(field), "");
    }
}

/// The field, if set, must be one of `supported`.
pub fn choice(of: &LocatedValue<'_>, field: &str, supported: &[&str], errors: &mut FieldErrors) {
    one_of_at(of.value, field, of.path_of(field), supported, errors);
}

/// How many conditions one webhook or policy may have.
const CONDITIONS_MAX: usize = 64;

pub fn default_rule(rule: &mut Value) {
    default(rule, "scope", "*");
}

pub fn default_selectors(of: &mut Value) {
    for field in ["namespaceSelector", "objectSelector"] {
        json::default(of, field, json!({}));
    }
    default(of, "matchPolicy", "Equivalent");
}

pub fn rule(rule: &LocatedValue<'_>, errors: &mut FieldErrors) {
    for field in ["apiGroups", "apiVersions", "resources", "operations"] {
        rule.required(field, errors);
        let items = list_at(rule.value, field);
        let is_all = |item: &Value| item == "*" || item == "*/*";
        if items.len() > 1 && items.iter().any(is_all) && field != "resources" {
            let what = if field == "operations" { "operations" } else { field };
            errors.invalid(rule.path_of(field), items, &format!("if '*' is present, must not specify other {what}"));
        }
    }
    for (own, _) in ["apiVersions", "resources"]
        .into_iter()
        .flat_map(|field| each_with_path(rule.value, field))
        .filter(|it| it.1 == "")
    {
        errors.required(rule.path_of(&own), "");
    }
    let resources = list_at(rule.value, "resources");
    let is_plain =
        |resource: &Value| resource.as_str().is_some_and(|name| name != "*" && !name.is_empty() && !name.contains('/'));
    if resources.len() > 1 && resources.iter().any(|resource| resource == "*/*") {
        errors.invalid(rule.path_of("resources"), resources, "if '*/*' is present, must not specify other resources");
    } else if resources.iter().any(|resource| resource == "*") && resources.iter().any(is_plain) {
        errors.invalid(
            rule.path_of("resources"),
            resources,
            "if '*' is present, must not specify other resources without subresources",
        );
    }
    let mut seen = Vec::new();
    for (own, name) in each_with_path(rule.value, "resourceNames") {
        let text = name.as_str().unwrap_or_default();
        report_invalid(names::path_segment(text), text, rule.path_of(&own), errors);
        if seen.contains(&text) {
            errors.duplicate(rule.path_of(&own), text);
        }
        seen.push(text);
    }
    for (own, operation) in each_with_path(rule.value, "operations") {
        const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
        let operation = operation.as_str().unwrap_or_default();
        if !OPERATIONS.contains(&operation) {
            errors.not_supported(rule.path_of(&own), operation, OPERATIONS);
        }
    }
    choice(rule, "scope", &["*", "Cluster", "Namespaced"], errors);
}

pub fn selectors(of: &LocatedValue<'_>, errors: &mut FieldErrors) {
    for field in ["namespaceSelector", "objectSelector"] {
        label_selector::validate(at(of.value, field), &FieldPath::root(&of.path_of(field)), errors);
    }
    choice(of, "matchPolicy", &["Equivalent", "Exact"], errors);
}

/// Validates `matchConditions`: unique names, and expressions.
pub fn conditions(of: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let conditions = list_at(of.value, "matchConditions");
    if conditions.len() > CONDITIONS_MAX {
        errors.add(
            "FieldValueTooMany",
            of.path_of("matchConditions"),
            format!("Too many: {}: must have at most {CONDITIONS_MAX} items", conditions.len()),
        );
    }
    let mut seen = Vec::new();
    for (own, value) in each_with_path(of.value, "matchConditions") {
        let path = of.path_of(&own);
        let condition = LocatedValue { value, path: &path };
        condition.required("name", errors);
        written(&condition, "expression", errors);
        condition.named("name", names::qualified_name, errors);
        let name = text_at(value, "name");
        if !name.is_empty() && seen.contains(&name) {
            errors.duplicate(condition.path_of("name"), name);
        }
        seen.push(name);
    }
}
