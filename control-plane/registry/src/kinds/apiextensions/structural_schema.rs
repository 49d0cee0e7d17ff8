//! Structural schemas: the rules that a schema must satisfy so that objects can be pruned, defaulted and merged with
//! it. The rules are those of KEP-1152 and of the documentation of CustomResourceDefinitions.

use std::collections::BTreeSet;

use copepod_api::{schema::pattern_error, validation::field::FieldErrors};
use serde_json::Value;

use crate::{
    json::{at, has, list_at, map_at, text_at},
    validation::field_checks::{LocatedValue, each_with_path, one_of_at},
};

/// How deep a schema may nest.
const DEPTH_MAX: usize = 64;

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];

/// The text formats that are validated, written without dashes.
const FORMATS: &[&str] = &[
    "bsonobjectid",
    "byte",
    "cidr",
    "creditcard",
    "date",
    "datetime",
    "duration",
    "email",
    "hexcolor",
    "hostname",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "k8slongname",
    "k8sshortname",
    "mac",
    "password",
    "rgbcolor",
    "ssn",
    "uri",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
];

/// Collects formats that the server does not know: their values are not validated.
pub fn unknown_formats<'a>(schema: &'a Value, found: &mut BTreeSet<&'a str>) {
    let format = text_at(schema, "format");
    let is_known = match text_at(schema, "type") {
        "" | "string" => FORMATS.contains(&&*format.replace('-', "")),
        "integer" => ["int32", "int64"].contains(&format),
        "number" => ["double", "float"].contains(&format),
        _ => false,
    };
    if !format.is_empty() && !is_known {
        found.insert(format);
    }
    for field in ["items", "additionalProperties", "not"].iter().filter(|field| at(schema, field).is_object()) {
        unknown_formats(at(schema, field), found);
    }
    for (_, inner) in map_at(schema, "properties") {
        unknown_formats(inner, found);
    }
    for inner in ["allOf", "anyOf", "oneOf"].iter().flat_map(|field| list_at(schema, field)) {
        unknown_formats(inner, found);
    }
}

/// Validates the schema of whole objects.
pub fn validate(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    // A missing type is reported below, if one is required.
    if !["", "object"].contains(&text_at(schema.value, "type")) {
        errors.invalid(schema.path_of("type"), text_at(schema.value, "type"), "must be object at the root");
    }
    if schema.value["additionalProperties"].is_object() {
        errors.forbidden(schema.path_of("additionalProperties"), "must not be used at the root");
    }
    if schema.value["nullable"] == true {
        errors.forbidden(schema.path_of("nullable"), "nullable cannot be true at the root");
    }
    part(schema, 0, errors);
}

/// With the subresource `status`, the status is validated apart from the rest, so the root may not relate the two.
pub fn validate_root_beside_status(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    const RELATING: &[&str] = &[
        "additionalItems",
        "additionalProperties",
        "allOf",
        "anyOf",
        "default",
        "definitions",
        "dependencies",
        "enum",
        "id",
        "maxProperties",
        "minProperties",
        "not",
        "nullable",
        "oneOf",
        "patternProperties",
        "x-kubernetes-embedded-resource",
        "x-kubernetes-int-or-string",
        "x-kubernetes-list-map-keys",
        "x-kubernetes-list-type",
        "x-kubernetes-map-type",
    ];

    let is_used = |field: &&&str| {
        has(schema.value, field) && schema.value[field] != false && (**field != "id" || schema.is_set("id"))
    };
    if let Some(field) = RELATING.iter().find(is_used) {
        errors.invalid(
            schema.path,
            field,
            "may not be used at the root of the schema if the status subresource is enabled",
        );
    }
}

fn part(schema: &LocatedValue<'_>, depth: usize, errors: &mut FieldErrors) {
    if depth > DEPTH_MAX {
        errors.invalid(schema.path, "", &format!("may not nest deeper than {DEPTH_MAX}"));
        return;
    }
    let value = schema.value;
    let flag = |name: &str| at(value, name) == true;
    let is_free = flag("x-kubernetes-int-or-string") || flag("x-kubernetes-preserve-unknown-fields");
    let type_ = text_at(value, "type");
    if type_.is_empty() && !is_free {
        errors.required(schema.path_of("type"), "must not be empty for specified object fields");
    }
    schema.one_of("type", TYPES, errors);
    let has_properties = schema.is_set("properties");
    let has_values = at(value, "additionalProperties").is_object();
    if has_properties && has_values {
        let why = "additionalProperties and properties are mutual exclusive";
        errors.forbidden(schema.path_of("additionalProperties"), why);
    }
    if at(value, "x-kubernetes-preserve-unknown-fields") == false {
        let path = schema.path_of("x-kubernetes-preserve-unknown-fields");
        errors.invalid(path, false, "must be true or undefined");
    } else if flag("x-kubernetes-int-or-string") && flag("x-kubernetes-preserve-unknown-fields") {
        let path = schema.path_of("x-kubernetes-preserve-unknown-fields");
        errors.invalid(path, true, "must be false if x-kubernetes-int-or-string is true");
    }
    if type_ == "array" && !schema.is_set("items") {
        errors.required(schema.path_of("items"), "must be specified");
    }
    for field in [
        "$ref",
        "definitions",
        "dependencies",
        "id",
        "patternProperties",
        "additionalItems",
        "deprecated",
        "discriminator",
    ] {
        if schema.is_set(field) {
            errors.forbidden(schema.path_of(field), "is not supported");
        }
    }
    if flag("x-kubernetes-embedded-resource") && !has_properties && !flag("x-kubernetes-preserve-unknown-fields") {
        let why =
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.required(schema.path_of("properties"), why);
    }
    if schema.is_set("$schema") {
        errors.invalid(schema.path, "", "OpenAPIV3Schema 'schema' is not supported");
    }
    if at(value, "uniqueItems") == true {
        errors.forbidden(
            schema.path_of("uniqueItems"),
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        );
    }
    let pattern = text_at(value, "pattern");
    if let Some(why) = pattern_error(pattern) {
        let why = format!("must be a valid regular expression, but isn't: {why}");
        errors.invalid(schema.path_of("pattern"), pattern, &why);
    }
    for field in ["allOf", "anyOf", "oneOf"] {
        for (own, inner) in each_with_path(value, field) {
            combined(&LocatedValue { value: inner, path: &schema.path_of(&own) }, depth + 1, errors);
        }
    }
    if at(value, "not").is_object() {
        combined(&LocatedValue { value: at(value, "not"), path: &schema.path_of("not") }, depth + 1, errors);
    }
    lists(schema, errors);
    for (name, property) in map_at(value, "properties") {
        let path = format!("{}[{name}]", schema.path_of("properties"));
        part(&LocatedValue { value: property, path: &path }, depth + 1, errors);
    }
    for field in ["items", "additionalProperties"] {
        if at(value, field).is_object() {
            let path = schema.path_of(field);
            part(&LocatedValue { value: at(value, field), path: &path }, depth + 1, errors);
        }
    }
}

/// A schema inside `allOf`, `anyOf`, `oneOf` or `not` may restrict values, but not declare fields.
fn combined(schema: &LocatedValue<'_>, depth: usize, errors: &mut FieldErrors) {
    if depth > DEPTH_MAX {
        errors.invalid(schema.path, "", &format!("may not nest deeper than {DEPTH_MAX}"));
        return;
    }
    let value = schema.value;
    // `x-kubernetes-int-or-string` is the exception: its combination declares the types.
    let is_choice = ["integer", "string"].contains(&text_at(value, "type"));
    if schema.is_set("type") && !is_choice {
        errors.forbidden(schema.path_of("type"), "must be empty to be structural");
    }
    for field in ["additionalProperties", "default", "nullable"] {
        if !at(value, field).is_null() && at(value, field) != false {
            errors.forbidden(schema.path_of(field), "must be undefined to be structural");
        }
    }
    let pattern = text_at(value, "pattern");
    if let Some(why) = pattern_error(pattern) {
        let why = format!("must be a valid regular expression, but isn't: {why}");
        errors.invalid(schema.path_of("pattern"), pattern, &why);
    }
    for field in ["allOf", "anyOf", "oneOf"] {
        for (own, inner) in each_with_path(value, field) {
            combined(&LocatedValue { value: inner, path: &schema.path_of(&own) }, depth + 1, errors);
        }
    }
    for (name, inner) in map_at(value, "properties") {
        let path = format!("{}[{name}]", schema.path_of("properties"));
        combined(&LocatedValue { value: inner, path: &path }, depth + 1, errors);
    }
    for field in ["items", "not"] {
        if at(value, field).is_object() {
            combined(&LocatedValue { value: at(value, field), path: &schema.path_of(field) }, depth + 1, errors);
        }
    }
}

fn lists(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    for (field, of, supported) in [
        ("x-kubernetes-list-type", "array", &["atomic", "map", "set"][..]),
        ("x-kubernetes-map-type", "object", &["atomic", "granular"][..]),
    ] {
        one_of_at(schema.value, field, schema.path_of(field), supported, errors);
        let type_ = text_at(schema.value, "type");
        if has(schema.value, field) && !["", of].contains(&type_) {
            errors.invalid(schema.path_of("type"), type_, &format!("must be {of} if {field} is specified"));
        }
    }
    let is_map = text_at(schema.value, "x-kubernetes-list-type") == "map";
    if is_map && !schema.is_set("x-kubernetes-list-map-keys") {
        errors.required(
            schema.path_of("x-kubernetes-list-map-keys"),
            "must not be empty if x-kubernetes-list-type is map",
        );
    }
    if !is_map && schema.is_set("x-kubernetes-list-map-keys") {
        errors.required(
            schema.path_of("x-kubernetes-list-type"),
            "must be map if x-kubernetes-list-map-keys is non-empty",
        );
    }
    if is_map && schema.value["items"].is_object() {
        map_keys(schema, errors);
    }
}

/// Every element of a keyed list must have its keys, or the list could not be merged.
fn map_keys(schema: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let (items, keys) = (&schema.value["items"], list_at(schema.value, "x-kubernetes-list-map-keys"));
    let required: BTreeSet<&str> = list_at(items, "required").iter().filter_map(Value::as_str).collect();
    for key in keys.iter().filter_map(Value::as_str) {
        let (field, path) = (&items["properties"][key], schema.path_of(&format!("items.properties[{key}]")));
        if field.is_null() {
            errors.invalid(
                schema.path_of("x-kubernetes-list-map-keys"),
                key,
                "entries must all be names of item properties",
            );
        } else if ["array", "object"].contains(&text_at(field, "type")) {
            errors.invalid(
                format_args!("{path}.type"),
                &field["type"],
                "must be a scalar type if parent array's x-kubernetes-list-type is map",
            );
        } else if !required.contains(key) && !has(field, "default") {
            errors.required(
                format_args!("{path}.default"),
                "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property",
            );
        }
    }
}
