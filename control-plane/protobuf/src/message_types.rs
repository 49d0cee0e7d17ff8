//! The messages and their field numbers.
//!
//! In `fields.tsv`, each message has a line with its name, and then a line for each field with its number, its JSON
//! name and its type. The name is `-` for a nested message whose fields JSON has inline in the containing object. In
//! types, `*` means optional, `[]` a list and `{}` a map. A message is named after the first label of its group and its
//! kind, with the version in between unless it is `v1`. The data comes from the struct tags in k8s.io/api,
//! apimachinery, apiextensions-apiserver and kube-aggregator 0.36.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

const FIELDS: &str = include_str!("fields.tsv");

#[derive(Debug)]
pub struct MessageType {
    pub fields: BTreeMap<u64, MessageField>,
}

#[derive(Debug)]
pub struct MessageField {
    /// `None`: in JSON, the fields of this message are inlined into the containing object.
    pub name: Option<&'static str>,
    pub kind: FieldCardinality,
}

/// Whether a field is single, optional, a list or a map, and the type of its values.
#[derive(Clone, Debug, PartialEq)]
pub enum FieldCardinality {
    One(FieldValueType),
    /// Absent differs from empty.
    Optional(FieldValueType),
    List(FieldValueType),
    Map(FieldValueType),
}

#[derive(Clone, Debug, PartialEq)]
pub enum FieldValueType {
    Text,
    Bool,
    Integer,
    Double,
    Bytes,
    Quantity,
    IntOrString,
    Time,
    MicroTime,
    /// Embedded JSON: `FieldsV1`, `RawExtension`, and `JSON` in schemas of custom kinds.
    Embedded,
    /// A message that wraps a list of strings, because protobuf has no maps of lists.
    Texts,
    /// A schema or a boolean, a schema or a list of schemas, a schema or a list of strings, as in JSON schema.
    SchemaOrBool,
    SchemaOrList,
    SchemaOrTexts,
    MessageType(&'static str),
}

pub const SCHEMA: &str = "apiextensions.JSONSchemaProps";

impl FieldValueType {
    fn of(text: &'static str) -> FieldValueType {
        match text {
            "string" => FieldValueType::Text,
            "bool" => FieldValueType::Bool,
            "int" => FieldValueType::Integer,
            "double" => FieldValueType::Double,
            "bytes" => FieldValueType::Bytes,
            "quantity" => FieldValueType::Quantity,
            "intorstring" => FieldValueType::IntOrString,
            "time" => FieldValueType::Time,
            "microtime" => FieldValueType::MicroTime,
            "fields" | "raw" => FieldValueType::Embedded,
            "items:string" => FieldValueType::Texts,
            "schemaorbool" => FieldValueType::SchemaOrBool,
            "schemaorarray" => FieldValueType::SchemaOrList,
            "schemaorstrings" => FieldValueType::SchemaOrTexts,
            message => FieldValueType::MessageType(message),
        }
    }
}

impl FieldCardinality {
    fn of(text: &'static str) -> FieldCardinality {
        let prefixed = |prefix| text.strip_prefix(prefix).map(FieldValueType::of);
        if let Some(item) = prefixed("[]") {
            FieldCardinality::List(item)
        } else if let Some(item) = prefixed("{}") {
            FieldCardinality::Map(item)
        } else if let Some(item) = prefixed("*") {
            FieldCardinality::Optional(item)
        } else {
            FieldCardinality::One(FieldValueType::of(text))
        }
    }

    #[cfg(test)]
    pub fn item(&self) -> &FieldValueType {
        let (FieldCardinality::One(item)
        | FieldCardinality::Optional(item)
        | FieldCardinality::List(item)
        | FieldCardinality::Map(item)) = self;
        item
    }
}

pub type MessageTypes = BTreeMap<&'static str, MessageType>;

pub fn messages() -> &'static MessageTypes {
    static MESSAGES: OnceLock<MessageTypes> = OnceLock::new();
    MESSAGES.get_or_init(|| {
        let mut messages = MessageTypes::new();
        let mut current = "";
        for line in FIELDS.lines() {
            let mut columns = line.split('\t');
            match (columns.next(), columns.next(), columns.next(), columns.next()) {
                (Some(""), Some(number), Some(name), Some(kind)) => {
                    let field =
                        MessageField { name: Some(name).filter(|name| *name != "-"), kind: FieldCardinality::of(kind) };
                    if let (Some(message), Ok(number)) = (messages.get_mut(current), number.parse()) {
                        message.fields.insert(number, field);
                    }
                }
                (Some(name), ..) => {
                    current = name;
                    messages.insert(name, MessageType { fields: BTreeMap::new() });
                }
                _ => {}
            }
        }
        messages
    })
}

/// A kind that has a protobuf message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtobufKind {
    pub api_version: Arc<str>,
    pub kind: Arc<str>,
    pub(super) message: &'static str,
}

/// `None` for kinds without a message, which are the custom ones.
pub fn protobuf_kind(api_version: &str, kind: &str) -> Option<ProtobufKind> {
    let message = message_name(api_version, kind)?;
    Some(ProtobufKind { api_version: api_version.into(), kind: kind.into(), message })
}

pub fn has_message(api_version: &str, kind: &str) -> bool {
    message_name(api_version, kind).is_some()
}

fn message_name(api_version: &str, kind: &str) -> Option<&'static str> {
    let name = match (kind, api_version) {
        ("DeleteOptions" | "Status", _) | (_, "meta.k8s.io/v1") => ["meta.", kind].concat(),
        ("APIGroup" | "APIGroupList" | "APIResourceList" | "APIVersions", "v1" | "") => ["meta.", kind].concat(),
        ("Eviction", "policy/v1beta1") => "policy.Eviction".to_owned(),
        (_, "v1") => ["core.", kind].concat(),
        (_, other) => {
            let (group, version) = other.split_once('/')?;
            // Custom groups never have messages, even if their first label matches.
            let is_ours = !group.contains('.') || group.ends_with(".k8s.io");
            let label = group.split('.').next().filter(|_| is_ours)?;
            if version == "v1" { [label, ".", kind].concat() } else { [label, "/", version, ".", kind].concat() }
        }
    };
    messages().get_key_value(name.as_str()).map(|(message, _)| *message)
}
