//! CustomResourceDefinitions.

use std::collections::BTreeSet;

use copepod_api::{
    Object, StatusResult,
    jsonpath::JsonPath,
    validation::{field::FieldErrors, names as rules_of_names},
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use super::{accepted_names, defaults, structural_schema};
use crate::{
    KindEntry,
    entry::{self, CREATED_AT, NAME, STATUS, Strategy, kind},
    json::{self, at, find_text, has, list_at, text_at},
    validation::{
        cel_rules,
        field_checks::{self, LocatedValue, each_with_path, immutable, report_invalid},
        webhook_client_config,
    },
    write_txn::WriteTxn,
};

const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const DEPRECATION_BYTES_MAX: usize = 256;
const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];

pub fn entry() -> KindEntry {
    let kind = kind::<CustomResourceDefinition>(&[STATUS]);
    KindEntry::new(
        kind,
        Strategy {
            protects_from_status: &["finalizers"],
            default,
            // Computed on every write of the status, so that a client that writes conditions of its own removes none of
            // these.
            prepare: |txn, _, definition| accepted_names::accept_names(txn, definition),
            admit: |txn, definition| admit(txn, definition, None),
            admit_update: |txn, definition, old| admit(txn, definition, Some(old)),
            deletion_finalizer: Some(accepted_names::CLEANUP),
            terminating: |definition, _, now| accepted_names::mark_terminating(definition, now),
            validate,
            validate_new: |definition, errors| {
                let wanted =
                    format!("{}.{}", text_at(definition, "spec.names.plural"), text_at(definition, "spec.group"));
                for path in ["metadata.generateName", "metadata.name"] {
                    if let Some(name) = find_text(definition, path).filter(|name| *name != wanted) {
                        errors.invalid(path, name, "must be spec.names.plural+\".\"+spec.group");
                    }
                }
            },
            validate_update: |new, old, errors| {
                immutable(new, old, &["spec.group", "spec.scope", "spec.names.plural", "spec.names.kind"], errors);
            },
            validate_status: |new, _, errors| {
                let known: Vec<&str> =
                    list_at(new, "spec.versions").iter().map(|version| text_at(version, "name")).collect();
                for (path, stored) in each_with_path(new, "status.storedVersions") {
                    if !known.contains(&stored.as_str().unwrap_or_default()) {
                        errors.invalid(path, stored, "must appear in spec.versions");
                    }
                }
            },
            warn: |definition, _, warnings| {
                let mut formats = BTreeSet::new();
                for version in list_at(definition, "spec.versions") {
                    structural_schema::unknown_formats(at(version, "schema.openAPIV3Schema"), &mut formats);
                }
                formats.iter().for_each(|format| warnings.add(format_args!("unrecognized format {format:?}")));
            },
            columns: &[NAME, CREATED_AT],
            cells: |object, _| vec![entry::name(object), entry::created_at(object)],
            generation: true,
            ..Strategy::DEFAULT
        },
    )
}

fn default(definition: &mut Value) {
    let Some(spec) = json::object(definition, "spec") else { return };
    let kind = text_at(spec, "names.kind").to_owned();
    if let Some(names) = json::object(spec, "names")
        && !kind.is_empty()
    {
        json::default(names, "singular", kind.to_lowercase());
        json::default(names, "listKind", format!("{kind}List"));
    }

    json::default(spec, "conversion", json!({"strategy": "None"}));
    if let Some(webhook) = json::find_mut(spec, "conversion.webhook") {
        webhook_client_config::default(webhook);
    }
    if at(spec, "preserveUnknownFields") == false {
        json::remove(spec, "preserveUnknownFields");
    }
}

/// Names are accepted in the transaction that asks for them, so no other definition can take them meanwhile.
fn admit(txn: &mut WriteTxn<'_>, definition: &mut Value, _: Option<&Object>) -> StatusResult<()> {
    accepted_names::accept_names(txn, definition);
    Ok(())
}

fn validate(definition: &Value, errors: &mut FieldErrors) {
    let spec = LocatedValue { value: at(definition, "spec"), path: "spec" };
    let group = text_at(spec.value, "group");
    spec.required("group", errors);
    spec.named("group", rules_of_names::dns_subdomain, errors);
    if !group.is_empty() && !group.contains('.') {
        errors.invalid("spec.group", group, "should be a domain with at least one dot");
    }
    spec.required("scope", errors);
    spec.one_of("scope", &["Cluster", "Namespaced"], errors);
    for field in ["names.plural", "names.singular", "names.kind", "names.listKind"] {
        spec.required(field, errors);
        // Kinds have capital letters. The other names appear in paths and have none.
        let is_kind = field.to_lowercase().ends_with("kind");
        let name = text_at(spec.value, field);
        let spelled = if is_kind { name.to_lowercase() } else { name.to_owned() };
        if let (Err(why), false) = (rules_of_names::dns1035_label(&spelled), name.is_empty()) {
            errors.invalid(spec.path_of(field), name, &why);
        }
    }
    if spec.is_set("names.kind") && text_at(spec.value, "names.kind") == text_at(spec.value, "names.listKind") {
        let kind = text_at(spec.value, "names.listKind");
        errors.invalid("spec.names.listKind", kind, "kind and listKind may not be the same");
    }
    for field in ["names.shortNames", "names.categories"] {
        for (path, name) in each_with_path(spec.value, field) {
            let name = name.as_str().unwrap_or_default();
            if let Err(why) = rules_of_names::dns1035_label(name) {
                errors.invalid(format!("spec.{path}"), name, &why);
            }
        }
    }
    if at(spec.value, "preserveUnknownFields") == true {
        errors.invalid(
            "spec.preserveUnknownFields",
            true,
            "must be false in order to use defaults and structural schemas",
        );
    }
    conversion(&spec, errors);
    let stored = list_at(spec.value, "versions").iter().filter(|version| at(version, "storage") == true).count();
    if stored != 1 {
        let versions: Vec<&str> =
            list_at(spec.value, "versions").iter().map(|version| text_at(version, "name")).collect();
        errors.invalid("spec.versions", versions, "must have exactly one version marked as storage version");
    }
    let mut seen = Vec::new();
    // Versions often have the same schema, and to check the rules of a large one takes long.
    let mut valid_schemas = Vec::new();
    for (path, version) in each_with_path(definition, "spec.versions") {
        let name = text_at(version, "name");
        if seen.contains(&name) {
            errors.duplicate(format!("{path}.name"), name);
        }
        seen.push(name);
        let (schema, before) = (at(version, "schema"), errors.len());
        one_version(&LocatedValue { value: version, path: &path }, valid_schemas.contains(&schema), errors);
        if errors.len() == before {
            valid_schemas.push(schema);
        }
    }
}

fn conversion(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let webhook = LocatedValue { value: at(spec.value, "conversion.webhook"), path: "spec.conversion.webhook" };
    let strategy = text_at(spec.value, "conversion.strategy");
    field_checks::one_of(strategy, "spec.conversion.strategy", &["None", "Webhook"], errors);
    if strategy != "Webhook" {
        for field in ["clientConfig", "conversionReviewVersions"]
            .iter()
            .filter(|field| webhook.is_set(field) || webhook.value[field].is_object())
        {
            errors.forbidden(webhook.path_of(field), "should not be set when strategy is not set to Webhook");
        }
    } else if webhook.value.is_null() {
        errors.required(webhook.path, "required when strategy is set to Webhook");
    } else {
        webhook_client_config::review_versions(&webhook, "conversionReviewVersions", errors);
        webhook_client_config::validate(&webhook, errors);
    }
}

fn one_version(version: &LocatedValue<'_>, has_valid_schema: bool, errors: &mut FieldErrors) {
    version.always_named("name", rules_of_names::dns1035_label, errors);
    if let Some(warning) = version.value["deprecationWarning"].as_str() {
        let checked = if version.value["deprecated"] != true {
            Err("can only be set for deprecated versions".to_owned())
        } else if !(1..=DEPRECATION_BYTES_MAX).contains(&warning.len()) || warning.contains(char::is_control) {
            Err(format!("must be 1 to {DEPRECATION_BYTES_MAX} printable characters"))
        } else {
            Ok(())
        };
        report_invalid(checked, warning, version.path_of("deprecationWarning"), errors);
    }
    if has(version.value, "subresources.status") {
        structural_schema::validate_root_beside_status(
            &LocatedValue {
                value: at(version.value, "schema.openAPIV3Schema"),
                path: &version.path_of("schema.openAPIV3Schema"),
            },
            errors,
        );
    }
    let path = version.path_of("schema.openAPIV3Schema");
    if has_valid_schema {
        // Another version has the same one.
    } else if at(version.value, "schema.openAPIV3Schema").is_object() {
        let schema = LocatedValue { value: at(version.value, "schema.openAPIV3Schema"), path: &path };
        let before = errors.len();
        structural_schema::validate(&schema, errors);
        if errors.len() == before {
            defaults::validate(&schema, errors);
            cel_rules::check(&schema, errors);
        }
    } else {
        errors.required(path, "schemas are required");
    }
    for (own, column) in each_with_path(version.value, "additionalPrinterColumns") {
        let path = version.path_of(&own);
        let column = LocatedValue { value: column, path: &path };
        column.required("name", errors);
        column.required("type", errors);
        let type_ = text_at(column.value, "type");
        if !type_.is_empty() && !COLUMN_TYPES.contains(&type_) {
            let why = format!("must be one of {}", COLUMN_TYPES.join(","));
            errors.invalid(column.path_of("type"), type_, &why);
        }
        let format = text_at(column.value, "format");
        if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
            errors.invalid(column.path_of("format"), format, &format!("must be one of {}", COLUMN_FORMATS.join(",")));
        }
        json_path(&column, "jsonPath", errors);
    }
    for (own, field) in each_with_path(version.value, "selectableFields") {
        let path = version.path_of(&own);
        let field = LocatedValue { value: field, path: &path };
        field.required("jsonPath", errors);
        let text = text_at(field.value, "jsonPath");
        if let (Err(why), false) = (selectable(text, at(version.value, "schema.openAPIV3Schema")), text.is_empty()) {
            errors.invalid(field.path_of("jsonPath"), text, &why);
        }
    }
    if has(version.value, "subresources.scale") {
        let selector = text_at(version.value, "subresources.scale.labelSelectorPath");
        if !selector.is_empty() && ![".spec.", ".status."].iter().any(|root| selector.starts_with(root)) {
            errors.invalid(
                version.path_of("subresources.scale.labelSelectorPath"),
                selector,
                "should be a json path under either .spec or .status",
            );
        }
        for (field, root) in [("specReplicasPath", ".spec."), ("statusReplicasPath", ".status.")] {
            let own = format!("subresources.scale.{field}");
            json_path(version, &own, errors);
            let text = text_at(version.value, &own);
            if !text.is_empty() && !text.starts_with(root) {
                errors.invalid(
                    version.path_of(&own),
                    text,
                    &format!("should be a json path under {}", root.trim_end_matches('.')),
                );
            }
        }
    }
}

/// A selectable field is a single field of a simple type, because selectors compare texts.
fn selectable(path: &str, schema: &Value) -> Result<(), String> {
    let path = JsonPath::parse(path)?;
    let names = path.names().ok_or("must be a simple path of field names")?;
    if names.first() == Some(&"metadata") {
        return Err("must not point to fields in metadata".to_owned());
    }
    let field = names.iter().try_fold(schema, |schema, name| at(schema, "properties").get(*name));
    match field.map(|field| text_at(field, "type")) {
        Some("string" | "integer" | "boolean") => Ok(()),
        Some(_) => Err("must point to a field of type string, boolean or integer".to_owned()),
        None => Err("does not refer to a valid field".to_owned()),
    }
}

fn json_path(of: &LocatedValue<'_>, field: &str, errors: &mut FieldErrors) {
    of.required(field, errors);
    let text = text_at(of.value, field);
    if let Err(why) = JsonPath::parse(text)
        && !text.is_empty()
    {
        errors.invalid(of.path_of(field), text, &why);
    }
}
