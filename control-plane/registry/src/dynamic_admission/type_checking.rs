//! Checks the expressions of a policy against the kinds that it applies to.
//!
//! A policy may apply to many kinds, so its expressions are first checked without knowing any. If its rules name kinds,
//! they are checked again with the fields of these kinds, and the errors are listed in the policy's status. They are
//! hints and do not reject the policy: a kind may get a field later.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::schema::definition::Definitions;
use copepod_cel::{Declarations, Program, Type};
use serde_json::{Value, json};

use super::policies;
use crate::{
    Catalog, KindEntry,
    json::{at, list_at, text_at},
    validation::field_checks::each_with_path,
    write_txn::WriteTxn,
};

/// How many kinds a policy is checked against.
const KINDS_MAX: usize = 10;

/// How many levels of a kind's fields are declared. Some kinds contain themselves.
const DEPTH_MAX: usize = 12;

const REF: &str = "#/$defs/";

/// The status of a ValidatingAdmissionPolicy.
pub fn status(txn: &WriteTxn<'_>, policy: &Value, generation: i64) -> Value {
    let spec = at(policy, "spec");
    let checks: Vec<(String, Declarations)> =
        matched_kinds(txn, spec).iter().map(|entry| (kind_name(entry), declared(spec, entry))).collect();
    let mut warnings = Vec::new();
    let mut check = |path: String, text: &str, wanted: &[Type]| {
        let problems = checks.iter().filter_map(|(kind, declared)| {
            let wrong = Program::of_type(text, declared, wanted).err()?;
            let wrong = wrong.to_string();
            Some(format!("{kind}: {}", wrong.trim_start_matches("compilation failed: ")))
        });
        let problems: Vec<String> = problems.collect();
        if !text.is_empty() && !problems.is_empty() {
            warnings.push(json!({"fieldRef": path, "warning": problems.join("\n")}));
        }
    };
    for (path, rule) in each_with_path(policy, "spec.validations") {
        check(format!("{path}.expression"), text_at(rule, "expression"), &[Type::Bool]);
        check(format!("{path}.messageExpression"), text_at(rule, "messageExpression"), &[Type::String]);
    }
    let mut checked = json!({});
    if !warnings.is_empty() {
        checked["expressionWarnings"] = warnings.into();
    }
    json!({"observedGeneration": generation, "typeChecking": checked})
}

/// The kinds that the rules name explicitly.
fn matched_kinds(txn: &WriteTxn<'_>, spec: &Value) -> Vec<Arc<KindEntry>> {
    let catalog = Catalog::of(&txn.view);
    let mut found: Vec<Arc<KindEntry>> = Vec::new();
    for rule in list_at(spec, "matchConstraints.resourceRules") {
        let names = |field: &str, name: &str| list_at(rule, field).iter().any(|item| item == name);
        let is_named = |entry: &&Arc<KindEntry>| {
            names("apiGroups", &entry.kind.group)
                && names("apiVersions", &entry.kind.version)
                && names("resources", &entry.kind.plural)
        };
        for entry in catalog.entries().iter().filter(is_named) {
            if found.len() < KINDS_MAX && !found.iter().any(|known| Arc::ptr_eq(known, entry)) {
                found.push(entry.clone());
            }
        }
    }
    found
}

fn kind_name(entry: &KindEntry) -> String {
    format!("{}, Kind={}", entry.kind.api_version(), entry.kind.name)
}

/// The declarations for the policy's expressions, with an object of one kind.
fn declared(spec: &Value, entry: &KindEntry) -> Declarations {
    let definitions = Definitions::of(&entry.kind);
    let root = json!({"$ref": format!("{REF}{}", definitions.root)});
    let type_ = type_of(&root, &definitions.all, 0);
    let declared = policies::declared(spec).with("object", type_.clone()).with("oldObject", type_);
    policies::declare_variables(spec, declared).0
}

/// The CEL type of a schema. Text with a format may have another type in CEL, so it stays dynamic.
fn type_of(schema: &Value, all: &BTreeMap<String, Value>, depth: usize) -> Type {
    if depth > DEPTH_MAX {
        return Type::Dyn;
    }
    if let Some(name) = schema["$ref"].as_str().and_then(|target| target.strip_prefix(REF)) {
        return all.get(name).map_or(Type::Dyn, |definition| type_of(definition, all, depth));
    }
    // The schema of a nullable field is a list of alternatives.
    for several in ["allOf", "anyOf", "oneOf"] {
        let mut real = list_at(schema, several).iter().filter(|one| one["type"] != "null");
        if let (Some(one), None) = (real.next(), real.next()) {
            return type_of(one, all, depth);
        }
    }
    if schema["x-kubernetes-int-or-string"] == true || schema["x-kubernetes-preserve-unknown-fields"] == true {
        return Type::Dyn;
    }
    let named = match &schema["type"] {
        Value::Array(several) => several.iter().filter_map(Value::as_str).find(|name| *name != "null"),
        one => one.as_str(),
    };
    match named.unwrap_or_default() {
        "boolean" => Type::Bool,
        "integer" => Type::Int,
        "number" => Type::Double,
        "string" if schema["format"].is_null() => Type::String,
        "array" => Type::list(type_of(&schema["items"], all, depth + 1)),
        "object" if schema["properties"].is_object() => {
            let fields = schema["properties"].as_object().into_iter().flatten();
            let fields = fields.map(|(name, field)| (name.clone(), type_of(field, all, depth + 1)));
            Type::object("object", fields.collect::<Vec<_>>())
        }
        "object" if schema["additionalProperties"].is_object() => {
            Type::map(Type::String, type_of(&schema["additionalProperties"], all, depth + 1))
        }
        _ => Type::Dyn,
    }
}
