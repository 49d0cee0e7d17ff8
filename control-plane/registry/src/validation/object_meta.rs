//! Validates `metadata`, by the same rules for every kind.

use std::collections::BTreeSet;

use copepod_api::{
    Kind,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use serde_json::{Map, Value};

use crate::{
    json::{at, find_number, find_text, list_at, text_at},
    validation::{field_checks::report_invalid, warnings::Warnings},
};

/// The size of all annotations of an object together. Larger data belongs in a ConfigMap.
pub const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

/// Finalizers that select a way of deletion and need no prefix.
const OWN_FINALIZERS: &[&str] = &["foregroundDeletion", "orphan", "kubernetes"];

pub fn validate(
    kind: &Kind,
    is_custom: bool,
    name_rule: fn(&str) -> Result<(), String>,
    object: &Value,
    errors: &mut FieldErrors,
) {
    let (metadata, path) = (at(object, "metadata"), FieldPath::root("metadata"));
    if find_text(metadata, "name").is_none() {
        errors.required(path.at("name"), "name or generateName is required");
    }
    let is_free = is_custom || FREE_GROUPS.contains(&&*kind.group);
    fields(metadata, name_rule, is_free, &path, errors);
}

/// Validates the metadata of an object inside a custom resource, which may be of any kind and needs no name.
pub fn validate_embedded(metadata: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Some(namespace) = find_text(metadata, "namespace") {
        report_invalid(names::dns_label(namespace), namespace, path.at("namespace"), errors);
    }
    fields(metadata, names::path_segment, true, path, errors);
}

/// `is_free`: whether finalizers may lack a domain.
fn fields(
    metadata: &Value,
    name_rule: fn(&str) -> Result<(), String>,
    is_free: bool,
    path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    if let Some(name) = find_text(metadata, "name") {
        report_invalid(name_rule(name), name, path.at("name"), errors);
    }
    if let Some(base) = find_text(metadata, "generateName") {
        report_invalid(name_rule(&as_prefix(base)), base, path.at("generateName"), errors);
    }
    if let Some(generation) = find_number(metadata, "generation").filter(|generation| *generation < 0) {
        errors.invalid(path.at("generation"), generation, "must be greater than or equal to 0");
    }
    if let Some(map) = metadata["labels"].as_object() {
        labels(map, &path.at("labels"), errors);
    }
    if let Some(map) = metadata["annotations"].as_object() {
        annotations(map, &path.at("annotations"), errors);
    }
    finalizers(list_at(metadata, "finalizers"), is_free, path.at("finalizers"), errors);
    owners(list_at(metadata, "ownerReferences"), path.at("ownerReferences"), errors);
}

/// A name that is valid if `prefix` is. A generated suffix follows, so a trailing dash is valid.
pub fn as_prefix(prefix: &str) -> String {
    prefix.strip_suffix('-').map_or_else(|| prefix.to_owned(), |start| format!("{start}a"))
}

/// Validates the labels of an object or a template.
pub fn labels(map: &Map<String, Value>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (key, value) in map {
        if let Err(why) = names::label_key(key) {
            errors.invalid(path, key, &why);
        }
        match value.as_str() {
            Some(value) => {
                if let Err(why) = names::label_value(value) {
                    errors.invalid(path, value, &why);
                }
            }
            None => errors.type_invalid(path.key(key), value, "must be a string"),
        }
    }
}

pub fn annotations(map: &Map<String, Value>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut bytes = 0;
    for (key, value) in map {
        if let Err(why) = names::qualified_name(&key.to_lowercase()) {
            errors.invalid(path, key, &why);
        }
        match value.as_str() {
            Some(value) => bytes += key.len() + value.len(),
            None => errors.type_invalid(path.key(key), value, "must be a string"),
        }
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        errors.too_long(path, ANNOTATIONS_BYTES_MAX);
    }
}

/// Adds a finalizer unless the object has it.
pub fn add_finalizer(object: &mut Value, finalizer: &str) {
    let mut finalizers = list_at(object, "metadata.finalizers").to_vec();
    if !finalizers.iter().any(|name| name == finalizer) {
        finalizers.push(finalizer.into());
        crate::json::set_field(object, ["metadata", "finalizers"], finalizers.into());
    }
}

/// Groups whose objects may have finalizers with a plain domain, like custom resources.
const FREE_GROUPS: &[&str] = &[
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
];

fn finalizers(all: &[Value], is_free: bool, path: FieldPath<'_>, errors: &mut FieldErrors) {
    if ["orphan", "foregroundDeletion"].iter().all(|way| all.iter().any(|name| name == way)) {
        errors.invalid(path, all, "finalizer orphan and foregroundDeletion cannot be both set");
    }
    for (index, name) in all.iter().enumerate() {
        let name = name.as_str().unwrap_or_default();
        match is_free {
            true => report_invalid(names::qualified_name(name), name, path, errors),
            false => standard_finalizer(name, path, path.index(index), errors),
        }
    }
}

/// Kubernetes reports a malformed name at the list, and one without a domain at its index.
pub fn standard_finalizer(name: &str, list: FieldPath<'_>, own: FieldPath<'_>, errors: &mut FieldErrors) {
    report_invalid(names::qualified_name(name), name, list, errors);
    if !name.contains('/') && !OWN_FINALIZERS.contains(&name) {
        errors.invalid(own, name, "name is neither a standard finalizer name nor is it fully qualified");
    }
}

/// Custom resources may have finalizers with any name, but one without a domain may clash with somebody else's.
pub fn warn(is_custom: bool, object: &Value, old: Option<&Value>, warnings: &mut Warnings) {
    if !is_custom {
        return;
    }
    let before = old.map_or(&[][..], |old| list_at(old, "metadata.finalizers"));
    for name in list_at(object, "metadata.finalizers").iter().filter(|name| !before.contains(name)) {
        let name = name.as_str().unwrap_or_default();
        if !name.contains('/') && !OWN_FINALIZERS.contains(&name) {
            let path = if name.contains('.') { " including a path (/)" } else { "" };
            let why = format!("prefer a domain-qualified finalizer name{path}");
            let risk = "to avoid accidental conflicts with other finalizer writers";
            warnings.at("metadata.finalizers", format_args!("{name:?}: {why} {risk}"));
        }
    }
}

/// Kubernetes reports an error in one owner reference at the whole list.
fn owners(all: &[Value], path: FieldPath<'_>, errors: &mut FieldErrors) {
    let mut controllers = 0;
    for owner in all {
        let version = text_at(owner, "apiVersion");
        if version.is_empty() || version.matches('/').count() > 1 || version.ends_with('/') {
            errors.invalid(path.at("apiVersion"), version, "version must not be empty");
        }
        for field in ["kind", "name", "uid"] {
            if find_text(owner, field).is_none() {
                errors.invalid(path.at(field), "", &format!("{field} must not be empty"));
            }
        }
        controllers += usize::from(owner.get("controller").and_then(Value::as_bool) == Some(true));
    }
    if controllers > 1 {
        errors.invalid(path, controllers, "Only one reference can have Controller set to true");
    }
}

pub fn validate_update(new: &Value, old: &Value, errors: &mut FieldErrors) {
    let path = FieldPath::root("metadata");
    for field in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        let stated = new["metadata"].get(field);
        if stated != old["metadata"].get(field) {
            errors.invalid(path.at(field), stated, "field is immutable");
        }
    }
    if find_text(old, "metadata.deletionTimestamp").is_some() {
        let before: BTreeSet<&str> = list_at(old, "metadata.finalizers").iter().filter_map(Value::as_str).collect();
        let added: Vec<&str> = list_at(new, "metadata.finalizers")
            .iter()
            .filter_map(Value::as_str)
            .filter(|name| !before.contains(name))
            .collect();
        if !added.is_empty() {
            let why = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers {added:?}"
            );
            errors.forbidden(path.at("finalizers"), &why);
        }
    }
}
