//! The definition of a kind: its `Kind`, and its `Strategy`, which has the behaviour that only this kind has.

pub(crate) mod custom_version;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    DeleteOptions, Key, Kind, Object, Request, RequestTarget, Resource, Status, StatusResult, Subresource, Timestamp,
    WriteResponse,
    jsonpath::JsonPath,
    k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta,
    kind::{CowStr, built_in_kinds},
    resource,
    schema::Schema,
    selector::LabelSelector,
    stored_value, time,
    validation::field::FieldErrors,
};
use custom_version::CustomResourceVersion;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    allowance::Allowance,
    conversion_webhook::ConversionWebhook,
    field_subresource::FieldSubresource,
    json::{self, find, find_text},
    validation::warnings::Warnings,
    write_txn::WriteTxn,
};

pub const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];

/// The definition of a kind.
pub struct KindEntry {
    pub kind: Kind,
    /// The verbs for the collection and its objects, as discovery lists them.
    pub verbs: &'static [&'static str],
    pub(crate) strategy: Strategy,
    /// Set if a CustomResourceDefinition defines the kind.
    definition: Option<CustomResourceVersion>,
    /// Set if objects are stored in another version than this one.
    stored: Option<StorageVersion>,
    /// The first bytes of objects that are stored in this version.
    head: Vec<u8>,
    schema: OnceLock<Arc<Schema>>,
}

/// The fields of an object that hold its number of replicas.
pub struct ScalePaths {
    pub spec: JsonPath,
    pub status: JsonPath,
    /// The field with the selector as text. If `None`, `spec.selector` is the selector.
    pub selector: Option<JsonPath>,
}

/// The version in which a kind is stored, as seen from another one. Several versions, and sometimes several groups,
/// show the same objects.
pub(crate) struct StorageVersion {
    pub resource: Resource,
    pub api_version: String,
    /// Converts this version to the stored one. The pipeline sets `apiVersion`.
    pub store: fn(&mut Value),
    /// Converts the stored version to this one.
    pub show: fn(&mut Value),
}

/// A column of a table, as `meta.k8s.io/v1 Table` describes it.
#[derive(Clone, Debug, PartialEq)]
pub struct TableColumn {
    pub name: CowStr,
    /// `string` or `integer`.
    pub kind: CowStr,
    /// `name` for the column of names.
    pub format: CowStr,
    pub description: CowStr,
    /// 0: always shown; higher: shown with `-o wide`.
    pub priority: i32,
}

/// The behaviour of a kind. An entry states only the fields that differ from `Strategy::DEFAULT`.
///
/// The pipeline calls these functions in the order that `pipeline.rs` draws. They must be deterministic: they may
/// depend on their arguments only, and a write that waits for webhooks runs them again.
#[derive(Clone, Copy)]
pub(crate) struct Strategy {
    /// Fills in what the client left out. Runs on every write of the object, several times, and must be idempotent.
    pub default: fn(&mut Value),
    /// Records in the object what the request says about its sender and time. Runs at creation, and when the status is
    /// updated, after changes that the request may not make have been reverted.
    pub prepare: fn(&WriteTxn<'_>, &Request, &mut Value),
    /// Rejects content that this user may not write, though they may write the object. Gets the new object, and the old
    /// one for updates.
    pub authorize: fn(&WriteTxn<'_>, &Request, &Value, Option<&Value>) -> Result<(), Status>,
    /// Admission and allocation at creation. May change the object, and write other objects in the same transaction.
    pub admit: fn(&mut WriteTxn<'_>, &mut Value) -> Result<(), Status>,
    /// The same for updates, except those of the status. Gets the new object and the stored one.
    pub admit_update: fn(&mut WriteTxn<'_>, &mut Value, &Object) -> Result<(), Status>,
    /// Adds everything that is wrong with an object. Runs at creation and when the desired state changed; for updates
    /// also on the old object, whose errors are then ignored in the new one.
    pub validate: fn(&Value, &mut FieldErrors),
    /// The same, for kinds that decode the object into its type first. Returns an error if that fails.
    pub validate_typed: fn(&Value, &mut FieldErrors) -> Result<(), String>,
    /// Adds errors that only new objects are rejected for.
    pub validate_new: fn(&Value, &mut FieldErrors),
    /// Adds errors about changes that are not allowed: new object, old object. Runs only if the desired state changed.
    pub validate_update: fn(&Value, &Value, &mut FieldErrors),
    /// Adds warnings about an object that is accepted: new object, and the old one for updates.
    pub warn: fn(&Value, Option<&Value>, &mut Warnings),
    /// Set if this version is deprecated: the replacement, as part of the warning that each request for it gets.
    pub deprecated: Option<&'static str>,
    /// Adds errors about the status and its changes: new object, old object.
    pub validate_status: fn(&Value, &Value, &mut FieldErrors),
    /// Further rules for the desired state, which do not hold for the cluster's own controllers. Those pass on what other
    /// objects say, and an odd value that is stored there must not keep a service from its endpoints.
    pub validate_foreign: fn(&Value, &mut FieldErrors),
    /// Further rules for the status, which do not hold for the cluster's own controllers and nodes, whatever their
    /// version: a status that is refused would leave a stale one. Gets the new object and the old one, whose errors are ignored.
    pub validate_foreign_status: fn(&Value, &Value, &mut FieldErrors),
    /// Completes a status that is written: new object, old object, time.
    pub complete_status: fn(&mut Value, &Value, Timestamp),
    /// Creates further objects together with the new one, in the same transaction. It gets the value that was stored,
    /// because a stored object that is decoded keeps the result, which is ten times as large.
    pub after_create: fn(&mut WriteTxn<'_>, &Value) -> Result<(), Status>,
    /// Rejects a deletion.
    pub admit_delete: fn(&WriteTxn<'_>, &Object) -> Result<(), Status>,
    /// The finalizer that an object gets when its deletion begins. A client could remove one that it had earlier.
    pub deletion_finalizer: Option<&'static str>,
    /// Changes an object whose deletion begins. Gets the options of the deletion and the time.
    pub terminating: fn(&mut Value, &DeleteOptions, Timestamp),
    /// The fields of the spec that are needed by requests which change no others: status updates, bindings, deletions.
    /// These requests get the object without the rest of its spec, so all functions of the `Strategy` that they reach
    /// may read only these fields. `None`: they get the whole object.
    pub partial: Option<&'static [&'static str]>,
    /// Whether something besides `metadata.finalizers` holds a terminating object.
    pub is_held: fn(&Value) -> bool,
    /// The grace period in seconds, from the object and the period that the deletion asks for. `None`: no grace period.
    pub grace: Option<fn(&Value, Option<i64>) -> i64>,
    /// Subresources with handlers of their own: `binding`, `eviction`.
    pub subresource_handlers: &'static [(&'static str, SubresourceHandler)],
    /// Subresources that change one field of the status, with the name of that field.
    pub parts: &'static [(&'static str, &'static str)],
    /// Subresources that change certain fields of the spec.
    pub field_subresources: &'static [FieldSubresource],
    /// The fields that field selectors may name besides `metadata.name` and `metadata.namespace`, and how to read them.
    pub fields: &'static [(&'static str, FieldGetter)],
    pub columns: &'static [TableColumn],
    pub cells: fn(&Object, Timestamp) -> Vec<Value>,
    /// Whether `cells` may cache a decoded form in the object, as `Object::value` and `Object::typed` do.
    pub cells_decode: bool,
    /// Whether a new object has a `metadata.generation`.
    pub generation: bool,
    /// Whether a change from the second object to the first raises it. By default, that of the desired state does
    /// where there is a generation.
    pub raises_generation: Option<fn(&Value, &Value) -> bool>,
    /// Whether a deletion returns the object instead of a Status.
    pub returns_deleted: bool,
    /// Whether the status that a client sends with a new object is kept. A node registers with its status.
    pub keeps_status: bool,
    /// Of `labels`, `annotations` and `finalizers`, those that a request for the status cannot change.
    pub protects_from_status: &'static [&'static str],
    /// Whether an update must state the `resourceVersion` that it is based on.
    pub revision_required: bool,
    /// Whether an update of an object that is not there creates it.
    pub creates_on_update: bool,
    /// Checks names of this kind.
    pub name_rule: fn(&str) -> Result<(), String>,
    /// Whether it has `spec.replicas`, `spec.selector` and `status.replicas`, and so the subresource `scale`.
    pub scale: bool,
}

/// Reads a field as the text that field selectors compare with.
pub(crate) type FieldGetter = fn(&Value) -> Option<String>;

pub(crate) type SubresourceHandler = fn(&mut WriteTxn<'_>, &KindEntry, &Request) -> Result<WriteResponse, Status>;

impl Strategy {
    pub const DEFAULT: Strategy = Strategy {
        default: |_| (),
        authorize: |_, _, _, _| Ok(()),
        admit: |_, _| Ok(()),
        admit_update: |_, _, _| Ok(()),
        validate: |_, _| {},
        validate_typed: |_, _| Ok(()),
        validate_new: |_, _| (),
        validate_update: |_, _, _| (),
        warn: |_, _, _| (),
        deprecated: None,
        validate_status: |_, _, _| (),
        validate_foreign: |_, _| (),
        validate_foreign_status: |_, _, _| (),
        complete_status: |_, _, _| (),
        prepare: |_, _, _| (),
        parts: &[],
        field_subresources: &[],
        after_create: |_, _| Ok(()),
        admit_delete: |_, _| Ok(()),
        deletion_finalizer: None,
        terminating: |_, _, _| (),
        partial: None,
        is_held: |_| false,
        grace: None,
        subresource_handlers: &[],
        fields: &[],
        columns: &[NAME, AGE],
        cells: |object, now| vec![name(object), age(object, now)],
        cells_decode: true,
        generation: false,
        raises_generation: None,
        returns_deleted: false,
        keeps_status: false,
        protects_from_status: &[],
        revision_required: false,
        creates_on_update: false,
        name_rule: copepod_api::validation::names::dns_subdomain,
        scale: false,
    };
}

pub const NAME: TableColumn = TableColumn {
    name: Cow::Borrowed("Name"),
    kind: Cow::Borrowed("string"),
    format: Cow::Borrowed("name"),
    description: Cow::Borrowed("The name of the object. It is unique within a namespace and cannot be changed."),
    priority: 0,
};
pub const AGE: TableColumn = column("Age", "string", "The time since the object was created.");

/// Kinds without columns of their own show the time of creation instead of the age.
pub const CREATED_AT: TableColumn = TableColumn {
    name: Cow::Borrowed("Created At"),
    kind: Cow::Borrowed("date"),
    format: Cow::Borrowed(""),
    description: Cow::Borrowed("The time at which the object was created."),
    priority: 0,
};

pub const fn column(name: &'static str, kind: &'static str, description: &'static str) -> TableColumn {
    TableColumn {
        name: Cow::Borrowed(name),
        kind: Cow::Borrowed(kind),
        format: Cow::Borrowed(""),
        description: Cow::Borrowed(description),
        priority: 0,
    }
}

pub const fn wide_column(name: &'static str, description: &'static str) -> TableColumn {
    TableColumn {
        name: Cow::Borrowed(name),
        kind: Cow::Borrowed("string"),
        format: Cow::Borrowed(""),
        description: Cow::Borrowed(description),
        priority: 1,
    }
}

pub fn name(object: &Object) -> Value {
    json!(object.key.name())
}

pub fn created_at(object: &Object) -> Value {
    json!(object.meta.creation_timestamp.map(copepod_api::time::rfc3339))
}

pub fn age(object: &Object, now: Timestamp) -> Value {
    Value::from(time::format_age(object.meta.creation_timestamp, now))
}

/// The `Kind` whose objects are a `T`.
pub(crate) fn kind<T: k8s_openapi::Resource>(subresources: &'static [Subresource]) -> Kind {
    let named = built_in_kinds().iter().find(|kind| kind.name == T::KIND && kind.api_version() == T::API_VERSION);
    let named = named.expect("`api/src/kind/built_in.rs` has a row for each kind of the registry");
    Kind { subresources: subresources.to_vec(), ..named.clone() }
}

pub(crate) const STATUS: Subresource = Subresource::fields("status", &["get", "patch", "update"]);

pub(crate) const SCALE: Subresource = Subresource {
    kind: Some(("autoscaling", "v1", "Scale")),
    ..Subresource::fields("scale", &["get", "patch", "update"])
};

impl KindEntry {
    pub(crate) fn new(kind: Kind, strategy: Strategy) -> KindEntry {
        let head = format!("{{\"apiVersion\":\"{}\",", kind.api_version()).into_bytes();
        KindEntry { kind, verbs: VERBS, strategy, definition: None, stored: None, head, schema: OnceLock::new() }
    }

    pub(crate) fn defined_by(mut self, definition: CustomResourceVersion) -> KindEntry {
        self.definition = Some(definition);
        self
    }

    /// Whether a CustomResourceDefinition defines the kind. Its schema has rules beyond types.
    pub fn is_custom(&self) -> bool {
        self.definition.is_some()
    }

    /// Whether its CustomResourceDefinition is terminating.
    pub(crate) fn is_terminating(&self) -> bool {
        self.definition.as_ref().is_some_and(|definition| definition.is_terminating)
    }

    /// The warning for requests that use this version, if it is deprecated.
    pub fn deprecation(&self) -> Option<&str> {
        let of_definition = self.definition.as_ref().and_then(|definition| definition.deprecated.as_deref());
        self.strategy.deprecated.or(of_definition)
    }

    /// Adds the errors of the CEL rules in its CustomResourceDefinition, if any.
    pub(crate) fn evaluate_rules(
        &self,
        change: (&Value, Option<&Value>),
        allowance: &Allowance,
        errors: &mut FieldErrors,
    ) {
        if let Some(definition) = &self.definition {
            definition.evaluate_rules(change, allowance, errors);
        }
    }

    /// What its CustomResourceDefinition states about this version, if it has one.
    pub(crate) fn definition(&self) -> Option<&CustomResourceVersion> {
        self.definition.as_ref()
    }

    /// Fills in what the client left out.
    pub(crate) fn apply_defaults(&self, object: &mut Value) {
        if self.is_custom() {
            self.schema().fill_defaults(object);
        }
        (self.strategy.default)(object);
    }

    /// Where the object has its replicas, if it can be scaled.
    pub(crate) fn scale_paths(&self) -> Option<&ScalePaths> {
        static BUILT_IN: std::sync::LazyLock<Option<ScalePaths>> = std::sync::LazyLock::new(|| {
            let path = |text: &str| JsonPath::parse(text).ok();
            Some(ScalePaths { spec: path(".spec.replicas")?, status: path(".status.replicas")?, selector: None })
        });
        match &self.definition {
            Some(definition) => definition.scale.as_ref(),
            None => BUILT_IN.as_ref().filter(|_| self.strategy.scale),
        }
    }

    /// Makes this entry another version of objects that are stored as `stored` says.
    pub(crate) fn stored_as(mut self, stored: StorageVersion) -> KindEntry {
        self.stored = Some(stored);
        self
    }

    /// The resource under which the objects are stored.
    pub fn resource(&self) -> Resource {
        self.stored.as_ref().map_or_else(|| self.kind.resource(), |stored| stored.resource.clone())
    }

    pub(crate) fn key(&self, target: &RequestTarget) -> Key {
        Key::new(self.resource(), target.namespace.clone(), target.name.clone())
    }

    /// A stored object in the version of this entry. That is the object itself, unless it was stored in another
    /// version, or before its definition got a default.
    pub fn show(&self, object: &Arc<Object>) -> Arc<Object> {
        let fills = self.definition.as_ref().is_some_and(|definition| definition.fills);
        // Unpacked once, because it is read here and again by the caller.
        let object = object.unpacked();
        if !fills && object.with_text(|text| text.starts_with(&self.head)) {
            return object;
        }
        let mut value = object.to_value();
        let own = self.kind.api_version();
        if find_text(&value, "apiVersion") == Some(&own) {
            // `apiVersion` need not be the first field: fields are sorted, and another one may come before it.
            if !fills {
                return object.clone();
            }
            let stored = value.clone();
            self.schema().fill_defaults(&mut value);
            let is_whole = value == stored;
            return if is_whole {
                object.clone()
            } else {
                object.with_value(&value).map_or_else(|_| object.clone(), Arc::new)
            };
        }
        if fills {
            self.schema().fill_defaults(&mut value);
        }
        if let Some(stored) = &self.stored {
            (stored.show)(&mut value);
        }
        json::set(&mut value, "apiVersion", own);
        object.with_value(&value).map_or_else(|_| object.clone(), Arc::new)
    }

    /// The webhook that converts between the versions of this kind, if any.
    pub fn converter(&self) -> Option<&ConversionWebhook> {
        self.definition.as_ref().and_then(|definition| definition.converter.as_deref())
    }

    /// The webhook that must convert this stored object before this entry can show it, if any.
    pub fn converter_for(&self, object: &Object) -> Option<&ConversionWebhook> {
        let converter = self.converter()?;
        let text = object.bytes();
        let is_own = || version_of(&text).is_some_and(|version| version == self.kind.api_version());
        (!text.starts_with(&self.head) && !is_own()).then_some(converter)
    }

    /// A stored object in the version of this entry, from the response of a conversion webhook.
    pub fn from_converted(&self, object: &Object, mut converted: Value) -> StatusResult<Arc<Object>> {
        self.schema().prune(&mut converted);
        let shown = object.with_value(&converted).map_err(Status::internal)?;
        Ok(self.show(&Arc::new(shown)))
    }

    pub(crate) fn is_stored_version(&self) -> bool {
        self.stored.is_none()
    }

    /// The `apiVersion` in which objects are stored.
    pub fn stored_version(&self) -> Cow<'_, str> {
        match &self.stored {
            Some(stored) => Cow::Borrowed(&stored.api_version),
            None => Cow::Owned(self.kind.api_version()),
        }
    }

    /// Calls `read` once with the JSON of what `show` returns, usually without making another `Object`. As with
    /// `Object::with_text`, `read` must not use any `Object`.
    pub fn with_shown_text(&self, object: &Arc<Object>, mut read: impl FnMut(&[u8])) {
        let fills = self.definition.as_ref().is_some_and(|definition| definition.fills);
        let was_read = !fills
            && object.with_text(|text| {
                let is_own_version = text.starts_with(&self.head);
                if is_own_version {
                    read(text);
                }
                is_own_version
            });

        if !was_read {
            self.show(object).with_text(read);
        }
    }

    /// The same as `show`, as a value for a caller that only reads it.
    fn shown(&self, object: &Object) -> Value {
        let text = object.bytes();
        let mut value = stored_value(&text);
        if let Some(stored) = self.stored.as_ref().filter(|_| !text.starts_with(&self.head)) {
            (stored.show)(&mut value);
        }
        value
    }

    /// An object of this entry as another entry of the same kind shows it.
    pub(crate) fn converted(&self, object: &Value, to: &KindEntry) -> Value {
        let mut value = self.store(object).into_owned();
        if let Some(stored) = &to.stored {
            (stored.show)(&mut value);
        }
        json::set(&mut value, "apiVersion", to.kind.api_version());
        value
    }

    /// The object in its stored version.
    pub(crate) fn store<'v>(&self, shown: &'v Value) -> Cow<'v, Value> {
        let Some(stored) = &self.stored else { return Cow::Borrowed(shown) };
        let mut value = shown.clone();
        (stored.store)(&mut value);
        json::set(&mut value, "apiVersion", stored.api_version.as_str());
        Cow::Owned(value)
    }

    pub(crate) fn with_verbs(mut self, verbs: &'static [&'static str]) -> KindEntry {
        self.verbs = verbs;
        self
    }

    /// The columns of this kind in a table, as upstream prints them.
    pub fn table_columns(&self) -> &[TableColumn] {
        self.definition.as_ref().map_or(self.strategy.columns, |definition| &definition.columns)
    }

    /// One cell for each column.
    pub fn table_row(&self, object: &Object, now: Timestamp) -> Vec<Value> {
        if self.definition.is_none() && !self.strategy.cells_decode {
            return (self.strategy.cells)(object, now);
        }

        // A copy, so that a table does not leave every object of its list decoded in memory.
        let object = object.uncached();
        match &self.definition {
            Some(definition) => definition.cells(&object, now),
            None => (self.strategy.cells)(&object, now),
        }
    }

    /// The value of a field for field selectors; `None` if selectors may not name it. A field that is not set is empty.
    pub fn field(&self, object: &Object, field: &str) -> Option<String> {
        match field {
            "metadata.name" => Some(object.key.name().to_owned()),
            "metadata.namespace" => Some(object.key.namespace().to_owned()),
            "spec.nodeName" if object.key.resource == resource::PODS => {
                Some(object.node.as_deref().unwrap_or_default().to_owned())
            }
            _ if self.is_custom() => {
                let own = &self.definition.as_ref()?.fields;
                let (_, path) = own.iter().find(|(name, _)| name == field)?;
                Some(match path.find(&self.shown(object)) {
                    None | Some(Value::Null) => String::new(),
                    Some(Value::String(text)) => text.clone(),
                    Some(other) => other.to_string(),
                })
            }
            _ => {
                let (_, read) = self.strategy.fields.iter().find(|(name, _)| *name == field)?;
                Some(read(&self.shown(object)).unwrap_or_default())
            }
        }
    }

    /// The fields that field selectors may name.
    pub fn fields(&self) -> impl Iterator<Item = &str> {
        let own = self.definition.iter().flat_map(|definition| &definition.fields).map(|(name, _)| name.as_str());
        let built_in = self.strategy.fields.iter().map(|(name, _)| *name);
        ["metadata.name", "metadata.namespace"].into_iter().chain(built_in).chain(own)
    }

    /// The object as an `autoscaling/v1 Scale`, if it can be scaled.
    pub fn scale(&self, object: &Object) -> Option<Value> {
        let paths = self.scale_paths()?;
        Some(to_scale(paths, object.uncached().value(), &object.revision.to_string()))
    }

    /// The verbs of a subresource.
    pub fn subresource_verbs(&self, name: &str) -> &'static [&'static str] {
        self.kind.subresource(name).map_or(&[], |subresource| subresource.verbs)
    }

    /// The field of the status that a subresource changes.
    pub(crate) fn status_field(&self, subresource: &str) -> Option<&'static str> {
        self.strategy.parts.iter().find(|(name, _)| *name == subresource).map(|(_, field)| *field)
    }

    /// The fields of the spec that a subresource changes.
    pub(crate) fn field_subresource(&self, subresource: &str) -> Option<&'static FieldSubresource> {
        self.strategy.field_subresources.iter().find(|field_subresource| field_subresource.name == subresource)
    }

    pub(crate) fn has_status(&self) -> bool {
        self.kind.subresource("status").is_some()
    }

    /// The schema of this kind, built on first use.
    pub fn schema(&self) -> &Arc<Schema> {
        self.schema.get_or_init(|| Schema::of(&self.kind))
    }
}

impl std::fmt::Debug for KindEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.kind.api_version(), self.kind.plural)
    }
}

fn version_of(object: &[u8]) -> Option<Cow<'_, str>> {
    #[derive(Deserialize)]
    struct Head<'a> {
        #[serde(borrow, rename = "apiVersion")]
        api_version: Cow<'a, str>,
    }
    serde_json::from_slice::<Head<'_>>(object).ok().map(|head| head.api_version)
}

/// Reads the text of a field, for `Strategy::fields`.
pub(crate) fn field_text(value: &Value, path: &str) -> Option<String> {
    find_text(value, path).map(str::to_owned)
}

/// The Scale of an object.
pub(crate) fn to_scale(paths: &ScalePaths, object: &Value, revision: &str) -> Value {
    let empty = json!({});
    let metadata = object.get("metadata").unwrap_or(&empty);
    let mut own = json!({"resourceVersion": revision});
    for field in ["name", "namespace", "uid", "creationTimestamp"] {
        json::copy_field(&mut own, field, metadata);
    }
    let count = |path: &JsonPath| path.find(object).and_then(Value::as_i64).unwrap_or(0);
    let mut status = json!({"replicas": count(&paths.status)});
    let stated = paths.selector.as_ref().and_then(|path| path.find(object)).and_then(Value::as_str);
    let selector = find(object, "spec.selector").and_then(|selector| match BTreeMap::deserialize(selector) {
        // That of a ReplicationController is a map of labels.
        Ok(labels) => Some(LabelSelector::from_map(&labels)),
        Err(_) => LabelSelector::from_typed(&meta::LabelSelector::deserialize(selector).ok()?).ok(),
    });
    if let Some(stated) = stated {
        json::set(&mut status, "selector", stated);
    } else if let Some(selector) = selector.filter(|_| paths.selector.is_none()) {
        json::set(&mut status, "selector", selector.to_string());
    }
    json!({
        "apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": own,
        "spec": {"replicas": count(&paths.spec)}, "status": status,
    })
}
