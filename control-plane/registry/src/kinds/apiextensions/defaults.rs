//! Validates the defaults in the schema of a CustomResourceDefinition. A wrong one would make every object invalid that
//! relies on it.

use std::sync::Arc;

use copepod_api::{
    CollectMap, Kind,
    kind::{SchemaSource, Scope},
    schema::Schema,
    validation::field::FieldErrors,
};
use serde_json::{Map, Value, json};

use crate::{
    allowance::{Allowance, Lane},
    json::{has, map_at, set_field},
    validation::{
        cel_rules::{ValidationTree, evaluate_rules},
        embedded_resources,
        field_checks::LocatedValue,
    },
};

pub fn validate(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    // A default of the root is a whole object, like that of an embedded resource.
    let mut root = has(schema.value, "default").then(|| schema.value.clone());
    root.iter_mut().for_each(|root| set_field(root, [embedded_resources::MARK], json!(true)));
    let (mut found, n_errors) = (Vec::new(), errors.len());
    collect(root.as_ref().unwrap_or(schema.value), schema.path, &mut found);
    if found.is_empty() {
        return;
    }
    for (path, schema) in &found {
        if let Some(paths) = embedded_resources::paths_in(schema) {
            let default = LocatedValue { value: &schema["default"], path: &format!("{path}.default") };
            embedded_resources::validate(&paths, &default, errors);
        }
    }
    // All defaults become the fields of one object, so that one schema is compiled for them.
    let named = |value: fn(&Value) -> &Value| -> Map<String, Value> {
        found.iter().enumerate().map(|(index, (_, schema))| (index.to_string(), value(schema).clone())).collect_map()
    };
    let compiled = Schema::of(&kind_with(json!({"type": "object", "properties": named(|schema| schema)})));
    let mut defaults = Value::Object(named(|schema| &schema["default"]));
    compiled.fill_defaults(&mut defaults);
    let findings = compiled.check(&defaults);
    let place = |field: &str| {
        let (index, below) = field.split_at(field.find(['.', '[']).unwrap_or(field.len()));
        let own = index.parse().ok().and_then(|index: usize| found.get(index));
        (format!("{}.default", own.map_or(schema.path, |(path, _)| path)), below.to_owned())
    };
    for (path, below) in findings.unknown.iter().map(|field| place(field)) {
        errors.invalid(path, below, "must not have unknown fields");
    }
    for cause in findings.errors.into_causes() {
        let field = cause.field.unwrap_or_default();
        let (path, below) = place(&field);
        let message = cause.message.unwrap_or_default().replace(&format!("{field} in body"), "the default");
        errors.add(&cause.reason.unwrap_or_default(), path + &below, message);
    }
    if root.is_some() && errors.len() == n_errors {
        check_root_rules(schema, errors);
    }
}

/// The default must pass the CEL rules as a new object, and as one that is written again.
fn check_root_rules(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let (tree, default, mut found) =
        (ValidationTree::of(schema.value), &schema.value["default"], FieldErrors::default());
    for old in [None, Some(default)] {
        evaluate_rules(&tree, (default, old), &Allowance::of(Lane::Alone), &mut found);
    }
    for cause in found.into_causes() {
        let below = cause.field.filter(|field| field != "<nil>").map(|field| format!(".{field}")).unwrap_or_default();
        let path = format!("{}.default{below}", schema.path);
        errors.add(&cause.reason.unwrap_or_default(), path, cause.message.unwrap_or_default());
    }
}

/// Finds the schemas that have a default, each with its path.
fn collect<'a>(schema: &'a Value, path: &str, found: &mut Vec<(String, &'a Value)>) {
    if has(schema, "default") {
        found.push((path.to_owned(), schema));
    }
    for (name, inner) in map_at(schema, "properties") {
        collect(inner, &format!("{path}.properties[{name}]"), found);
    }
    for field in ["items", "additionalProperties"].into_iter().filter(|field| schema[field].is_object()) {
        collect(&schema[field], &format!("{path}.{field}"), found);
    }
}

fn kind_with(schema: Value) -> Kind {
    Kind {
        group: "".into(),
        version: "v1".into(),
        name: "Defaults".into(),
        plural: "defaults".into(),
        singular: "default".into(),
        short: Vec::new(),
        categories: Vec::new(),
        scope: Scope::Cluster,
        subresources: Vec::new(),
        schema: SchemaSource::Document(Arc::new(schema)),
    }
}
