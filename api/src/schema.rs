//! The schema of a kind: which fields and values objects may have, and how their parts are merged.
//!
//! A schema is compiled once from the description of the kind: a table of the built-in types, or the structural schema
//! of a CustomResourceDefinition. Both come as JSON schemas with Kubernetes' extensions (`definition`) and are compiled
//! into an arena of nodes (`compile`), so built-in and custom kinds use the same code from there on. Validation
//! (`validate`), normalization (`normalize`), patches and server-side apply walk objects and nodes side by side.

mod builtin_types;
mod compile;
mod constraints;
pub mod definition;
mod descriptions;
mod format;
#[cfg(test)]
mod fuzz_tests;
mod go_form;
mod normalize;
mod omitted;
pub mod openapi;
pub(crate) mod repair;
mod unique_items;
mod validate;

use std::{collections::BTreeMap, sync::Arc};

use serde_json::Value;

use crate::Kind;

use constraints::ValueConstraints;
pub use constraints::pattern_error;
pub use omitted::is_empty;
pub use strsim::levenshtein as edit_distance;
pub(crate) use validate::whole;
pub use validate::{SchemaFindings, closest_name};

/// The compiled schema of one kind. Compiling takes milliseconds, so callers keep it.
#[derive(Debug)]
pub struct Schema {
    nodes: Vec<Node>,
    root: Slot,
    /// For values that the schema does not describe.
    any: Slot,
    /// Whether the kind is built in. Kubernetes decodes such objects into typed structures, which read fewer forms of
    /// numbers and times than the schemas of custom kinds allow.
    is_built_in: bool,
}

type NodeId = u32;

/// A type of value.
#[derive(Debug, PartialEq)]
enum Node {
    Any,
    Object(Box<ObjectNode>),
    List(Box<Slot>),
    Text(Text),
    /// The smallest and the largest value.
    Integer(i64, i64),
    Number,
    Boolean,
    IntOrString,
    Quantity,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Text {
    Plain,
    /// Base64.
    Bytes,
    /// A timestamp with a precision of seconds.
    Time,
    /// A timestamp of any precision.
    DateTime,
}

#[derive(Debug, Default, PartialEq)]
struct ObjectNode {
    fields: BTreeMap<Box<str>, Slot>,
    /// The values of a map: of all keys that are not fields.
    values: Option<Slot>,
    /// Whether unknown fields are preserved.
    is_open: bool,
    /// Checked for custom kinds only: the registry checks the required fields of built-in kinds.
    required: Vec<Box<str>>,
    always_written: Vec<go_form::AlwaysWritten>,
}

/// A field of an object, or an entry of a list or map: its type and its rules. A schema has thousands of slots and few
/// have rules, so rare properties are boxed.
#[derive(Clone, Debug, Default, PartialEq)]
struct Slot {
    node: NodeId,
    is_nullable: bool,
    /// Whether an empty value means the same as none.
    is_omitted_if_empty: bool,
    /// Whether the Go form leaves an empty value out. Of these fields, only those above are stored without it.
    is_omitted_by_go: bool,
    /// Whether a built-in type requires the field. Go reads it as zero if it is absent.
    is_required: bool,
    /// A map or structure that has one owner as a whole.
    is_atomic: bool,
    merging: Option<Box<Merging>>,
    default: Option<Arc<Value>>,
    rules: Option<Box<ValueConstraints>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Merging {
    list: ListType,
    patch: PatchStrategy,
}

impl Merging {
    /// The default for fields that specify nothing.
    const PLAIN: Merging = Merging {
        list: ListType::Atomic,
        patch: PatchStrategy { is_merged: false, is_replaced: false, retains_keys: false, key: None },
    };
}

/// How a list is merged when two managers write it.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum ListType {
    /// Not merged: the list has one owner.
    #[default]
    Atomic,
    /// Entries are identified by their value.
    Set,
    /// Entries are identified by these keys. A missing key counts as its default.
    Map(Vec<(Box<str>, Option<Value>)>),
}

/// How a strategic merge patch treats a field.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PatchStrategy {
    /// Lists are merged, by `key` if there is one, otherwise by value.
    pub is_merged: bool,
    /// Maps are replaced.
    pub is_replaced: bool,
    /// Maps keep only the keys that the patch names.
    pub retains_keys: bool,
    pub key: Option<Box<str>>,
}

impl Schema {
    /// Compiles the schema of a kind. Callers keep it.
    pub fn of(kind: &Kind) -> Arc<Schema> {
        Arc::new(compile::compile(&definition::Definitions::of(kind)))
    }

    /// The cursor of whole objects, from which to walk down.
    pub fn root(&self) -> SchemaCursor<'_> {
        SchemaCursor { schema: self, slot: &self.root }
    }

    fn node(&self, slot: &Slot) -> &Node {
        &self.nodes[slot.node as usize]
    }
}

/// A position in a schema, reached by walking down from [`Schema::root`]. Every path has one: below what the schema
/// describes, everything is allowed and lists are atomic.
#[derive(Clone, Copy, Debug)]
pub struct SchemaCursor<'a> {
    schema: &'a Schema,
    slot: &'a Slot,
}

impl<'a> SchemaCursor<'a> {
    /// The cursor of a field, or of a map's value.
    pub fn field(self, name: &str) -> SchemaCursor<'a> {
        let slot = match self.schema.node(self.slot) {
            Node::Object(object) => object.fields.get(name).or(object.values.as_ref()),
            _ => None,
        };
        SchemaCursor { schema: self.schema, slot: slot.unwrap_or(&self.schema.any) }
    }

    /// The cursor of a list's entries.
    pub fn items(self) -> SchemaCursor<'a> {
        let slot = if let Node::List(items) = self.schema.node(self.slot) { items } else { &self.schema.any };
        SchemaCursor { schema: self.schema, slot }
    }

    pub fn list(self) -> &'a ListType {
        self.slot.merging.as_ref().map_or(&Merging::PLAIN.list, |merging| &merging.list)
    }

    /// Whether the map or structure here has one owner as a whole.
    pub fn is_atomic(self) -> bool {
        self.slot.is_atomic
    }

    pub fn patch(self) -> &'a PatchStrategy {
        self.slot.merging.as_ref().map_or(&Merging::PLAIN.patch, |merging| &merging.patch)
    }

    /// Whether there is a structure here with a field of this name, as opposed to a map with such a key.
    pub fn has_field(self, name: &str) -> bool {
        matches!(self.schema.node(self.slot), Node::Object(object) if object.fields.contains_key(name))
    }

    /// Whether a field of this name is allowed here.
    pub fn allows(self, name: &str) -> bool {
        match self.schema.node(self.slot) {
            Node::Any => true,
            Node::Object(object) => object.is_open || object.values.is_some() || object.fields.contains_key(name),
            _ => false,
        }
    }
}

#[cfg(test)]
pub(crate) mod testing {
    //! Kinds for the tests of this crate.

    use super::*;
    use crate::kind::{SchemaSource, Scope};

    pub fn kind(group: &'static str, name: &'static str, plural: &'static str, schema: SchemaSource) -> Kind {
        Kind {
            group: group.into(),
            version: "v1".into(),
            name: name.into(),
            plural: plural.into(),
            singular: name.to_lowercase().into(),
            short: (&[]).into(),
            categories: (&[]).into(),
            scope: Scope::Namespaced,
            subresources: (&[]).into(),
            schema,
        }
    }

    pub fn built_in(group: &'static str, name: &'static str, plural: &'static str) -> Kind {
        kind(group, name, plural, SchemaSource::BuiltIn)
    }

    pub fn deployment() -> Kind {
        built_in("apps", "Deployment", "deployments")
    }

    pub fn pod() -> Kind {
        built_in("", "Pod", "pods")
    }

    /// A custom kind with one field of every sort.
    pub fn custom() -> Kind {
        let schema = serde_json::json!({"type": "object", "required": ["spec"], "properties": {
            "spec": {"type": "object", "required": ["size"], "properties": {
                "size": {"type": "integer", "minimum": 1, "maximum": 5},
                "mode": {"type": "string", "enum": ["fast", "slow"], "default": "fast"},
                "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                "port": {"x-kubernetes-int-or-string": true},
                "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
                "rules": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id", "zone"],
                    "items": {"type": "object", "required": ["id"], "properties": {
                        "id": {"type": "string"}, "zone": {"type": "string", "default": "a"},
                        "weight": {"type": "integer"}}}},
                "whole": {"type": "object", "x-kubernetes-map-type": "atomic", "additionalProperties": {"type": "string"}},
                "nil": {"type": "string", "nullable": true},
                "template": {"type": "object", "x-kubernetes-embedded-resource": true,
                    "x-kubernetes-preserve-unknown-fields": true}}},
            "status": {"type": "object", "properties": {"phase": {"type": "string"}}}}});
        kind("example.com", "Widget", "widgets", SchemaSource::Document(Arc::new(schema)))
    }
}
