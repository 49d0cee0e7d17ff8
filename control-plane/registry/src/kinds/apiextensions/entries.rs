//! The catalog entries of a CustomResourceDefinition: one for each version that it serves.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    Kind, Object, Scope, Subresource, SubresourceMode, Timestamp,
    kind::SchemaSource,
    pushed_images::{CONTENT, PUSHED_IMAGES},
    validation::field::FieldErrors,
};
use serde_json::{Value, json};

use super::{
    conversion::ConversionWebhook,
    embedded_resources,
    validations::{self, ValidationTree},
};
use crate::{
    KindEntry,
    deferred_work::Allowance,
    entry::{self, AGE, NAME, SCALE, STATUS, ScalePaths, StorageVersion, Strategy, TableColumn},
    human_duration,
    json::{at, list_at, text_at},
    jsonpath::JsonPath,
    validation::field_checks::LocatedValue,
};

/// The blobs of a pushed image, which the API server passes on to nodes. A definition has no way to ask for that.
const IMAGE_CONTENT: Subresource = Subresource {
    name: CONTENT,
    kind: None,
    verbs: &["create", "get", "patch", "update"],
    mode: SubresourceMode::Proxy,
};

/// What a definition states about one of its versions beside the `Kind`.
pub struct CustomResourceVersion {
    pub columns: Vec<TableColumn>,
    cells: Vec<(String, JsonPath)>,
    pub fields: Vec<(String, JsonPath)>,
    pub scale: Option<ScalePaths>,
    /// Whether its schema has defaults. Objects that were stored before it had them get them when they are read.
    pub fills: bool,
    /// The schema with the CEL rules.
    document: Arc<Value>,
    validations: OnceLock<ValidationTree>,
    /// Where objects have whole objects inside them.
    embedded: Option<Value>,
    /// The webhook that converts between versions. If `None`, versions differ only in their names.
    pub converter: Option<Arc<ConversionWebhook>>,
    /// The warning for requests that use this version, if it is deprecated.
    pub deprecated: Option<String>,
    /// Whether the definition is terminating. No new objects can be created then.
    pub is_terminating: bool,
}

impl CustomResourceVersion {
    /// Validates an object, and the change from the old one to it, with the CEL rules of the schema.
    pub(crate) fn evaluate_rules(
        &self,
        change: (&Value, Option<&Value>),
        allowance: &Allowance,
        errors: &mut FieldErrors,
    ) {
        validations::evaluate_rules(self.rules(), change, allowance, errors);
    }

    fn rules(&self) -> &ValidationTree {
        self.validations.get_or_init(|| ValidationTree::of(&self.document))
    }

    pub(crate) fn has_rules(&self) -> bool {
        self.rules().has_rules
    }

    /// Validates the fields that have a meaning beyond their schema: embedded objects, and numbers of replicas.
    pub(crate) fn validate_parts(&self, object: &Value, errors: &mut FieldErrors) {
        if let Some(paths) = &self.embedded {
            embedded_resources::validate(paths, &LocatedValue::whole(object), errors);
        }
        for path in self.scale.iter().flat_map(|scale| [&scale.spec, &scale.status]) {
            if let Some(count) =
                path.find(object).and_then(Value::as_i64).filter(|count| !(0..=i64::from(i32::MAX)).contains(count))
            {
                errors.invalid(
                    format_args!(".{}", path.names().unwrap_or_default().join(".")),
                    count,
                    "should be a non-negative integer of 32 bits",
                );
            }
        }
    }

    pub fn cells(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        let value = object.value();
        let own = self.cells.iter().map(|(type_, path)| cell(type_, path.find(value), now));
        let mut cells = vec![entry::name(object)];
        cells.extend(own);
        if self.cells.is_empty() {
            cells.push(entry::age(object, now));
        }
        cells
    }
}

fn cell(type_: &str, found: Option<&Value>, now: Timestamp) -> Value {
    match (type_, found) {
        (_, None | Some(Value::Null)) => Value::Null,
        ("date", Some(found)) => json!(human_duration::format_age(found.as_str().and_then(|at| at.parse().ok()), now)),
        ("string", Some(Value::String(text))) => json!(text),
        ("string", Some(other)) => json!(other.to_string()),
        (_, Some(found)) => found.clone(),
    }
}

/// The entries of a definition whose names are accepted, the preferred version first.
pub fn entries_of(definition: &Object) -> Vec<Arc<KindEntry>> {
    let value: Value = serde_json::from_slice(&definition.bytes()).unwrap_or_default();
    let is_true = |type_: &str| {
        let conditions = list_at(&value, "status.conditions");
        conditions.iter().any(|condition| text_at(condition, "type") == type_ && text_at(condition, "status") == "True")
    };
    if !is_true("Established") {
        return Vec::new();
    }
    let versions = list_at(&value, "spec.versions");
    let storage = versions.iter().find(|version| at(version, "storage") == true);
    let storage = storage.map_or("", |version| text_at(version, "name"));
    let mut served: Vec<&Value> = versions.iter().filter(|version| at(version, "served") == true).collect();
    served.sort_by_key(|version| std::cmp::Reverse(version_priority(text_at(version, "name"))));
    let converter = ConversionWebhook::of(definition, &value);
    let one = |version| entry(&value, version, storage, converter.clone(), definition.meta.is_terminating());
    served.into_iter().map(|version| Arc::new(one(version))).collect()
}

/// Whether a schema, or one inside it, has a default.
fn states_defaults(schema: &Value) -> bool {
    let inner = ["items", "additionalProperties"].into_iter().map(|field| at(schema, field));
    let properties = at(schema, "properties").as_object().into_iter().flat_map(|properties| properties.values());
    schema.is_object() && (!at(schema, "default").is_null() || inner.chain(properties).any(states_defaults))
}

/// The definition's own warning, or one that names the version to use instead.
fn deprecation(definition: &Value, version: &Value) -> Option<String> {
    if at(version, "deprecated") != true {
        return None;
    }
    if let Some(own) = at(version, "deprecationWarning").as_str() {
        return Some(own.to_owned());
    }
    let (group, kind) = (text_at(definition, "spec.group"), text_at(definition, "spec.names.kind"));
    let name = text_at(version, "name");
    let stays = |other: &&Value| at(other, "served") == true && at(other, "deprecated") != true;
    let others = list_at(definition, "spec.versions").iter().filter(stays).map(|other| text_at(other, "name"));
    let better = others
        .filter(|other| version_priority(other) > version_priority(name))
        .max_by_key(|other| version_priority(other));
    let instead = better.map(|other| format!("; use {group}/{other} {kind}")).unwrap_or_default();
    Some(format!("{group}/{name} {kind} is deprecated{instead}"))
}

/// Stable versions come before beta, alpha and all others; higher numbers before lower ones.
fn version_priority(name: &str) -> (u8, u32, u32, std::cmp::Reverse<String>) {
    let parsed = name.strip_prefix('v').and_then(|rest| {
        let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
        let major = rest[..end].parse().ok()?;
        match &rest[end..] {
            "" => Some((3, major, 0)),
            rest => {
                let (rank, minor) =
                    rest.strip_prefix("beta").map(|n| (2, n)).or_else(|| rest.strip_prefix("alpha").map(|n| (1, n)))?;
                Some((rank, major, minor.parse().ok()?))
            }
        }
    });
    let (rank, major, minor) = parsed.unwrap_or_default();
    (rank, major, minor, std::cmp::Reverse(name.to_owned()))
}

fn entry(
    definition: &Value,
    version: &Value,
    storage: &str,
    converter: Option<Arc<ConversionWebhook>>,
    is_terminating: bool,
) -> KindEntry {
    let names = at(definition, "status.acceptedNames");
    let owned = |value: &Value, field: &str| Cow::Owned(text_at(value, field).to_owned());
    let list = |field: &str| {
        list_at(names, field).iter().filter_map(Value::as_str).map(|name| Cow::Owned(name.to_owned())).collect()
    };
    let scale = at(version, "subresources.scale");
    let mut subresources = Vec::new();
    if !scale.is_null() {
        subresources.push(SCALE);
    }
    if at(version, "subresources.status").is_object() {
        subresources.push(STATUS);
    }
    if text_at(definition, "spec.group") == &*PUSHED_IMAGES.group && text_at(names, "plural") == &*PUSHED_IMAGES.plural
    {
        subresources.push(IMAGE_CONTENT);
    }
    let document = Arc::new(at(version, "schema.openAPIV3Schema").clone());
    let kind = Kind {
        group: owned(definition, "spec.group"),
        version: owned(version, "name"),
        name: owned(names, "kind"),
        plural: owned(names, "plural"),
        singular: owned(names, "singular"),
        short: list("shortNames"),
        categories: list("categories"),
        scope: if text_at(definition, "spec.scope") == "Cluster" { Scope::Cluster } else { Scope::Namespaced },
        subresources,
        schema: SchemaSource::Document(document.clone()),
    };
    let stored = StorageVersion {
        resource: kind.resource(),
        api_version: format!("{}/{storage}", kind.group),
        // Without a conversion webhook, versions differ only in their names.
        store: |_| (),
        show: |_| (),
    };
    let mut columns = vec![NAME];
    let mut cells = Vec::new();
    for column in list_at(version, "additionalPrinterColumns") {
        let Ok(path) = JsonPath::parse(text_at(column, "jsonPath")) else { continue };
        columns.push(TableColumn {
            name: owned(column, "name"),
            kind: owned(column, "type"),
            format: owned(column, "format"),
            description: owned(column, "description"),
            priority: at(column, "priority").as_i64().and_then(|number| number.try_into().ok()).unwrap_or(0),
        });
        cells.push((text_at(column, "type").to_owned(), path));
    }
    if cells.is_empty() {
        columns.push(TableColumn { kind: "date".into(), ..AGE });
    }
    let fields = list_at(version, "selectableFields").iter().filter_map(|field| {
        let text = text_at(field, "jsonPath");
        Some((text.trim_start_matches('.').to_owned(), JsonPath::parse(text).ok()?))
    });
    let path = |field: &str| JsonPath::parse(text_at(scale, field)).ok();
    let scale = path("specReplicasPath").zip(path("statusReplicasPath")).map(|(spec, status)| ScalePaths {
        spec,
        status,
        selector: path("labelSelectorPath"),
    });
    let fields = fields.collect();
    let fills = states_defaults(at(version, "schema.openAPIV3Schema"));
    let entry = KindEntry::new(kind, Strategy { generation: true, returns_deleted: false, ..Strategy::DEFAULT })
        .defined_by(CustomResourceVersion {
            columns,
            cells,
            fields,
            scale,
            fills,
            embedded: embedded_resources::paths_in(&document),
            document,
            validations: OnceLock::new(),
            converter,
            deprecated: deprecation(definition, version),
            is_terminating,
        });
    if text_at(version, "name") == storage { entry } else { entry.stored_as(stored) }
}
