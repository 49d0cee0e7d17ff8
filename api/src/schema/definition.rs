//! The definitions that a kind consists of, as JSON schemas with Kubernetes' extensions.
//!
//! `facts/types.txt` describes those of the built-in kinds, with the same `x-kubernetes-…` keys that a
//! CustomResourceDefinition would use. So the published OpenAPI (`openapi`) and the compiled schema (`schema`) come
//! from the same text. Only the published form has descriptions, which `descriptions` adds.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{builtin_types, descriptions};
use crate::{Kind, kind::SchemaSource};

pub(crate) const REF: &str = "#/$defs/";
pub(crate) const QUANTITY: &str = "io.k8s.apimachinery.pkg.api.resource.Quantity";
pub(crate) const TIME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Time";
/// The only built-in type without fields that holds nothing.
pub(crate) const STATUS_SUBRESOURCE: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceSubresourceStatus";
pub(crate) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
pub(crate) use builtin_types::KEY_DEFAULTS;

/// The definition of a kind, and all definitions that it refers to.
#[derive(Debug)]
pub struct Definitions {
    pub root: String,
    pub all: BTreeMap<String, Value>,
    /// Whether the kind is built in.
    pub is_built_in: bool,
}

impl Definitions {
    /// The definitions of a kind. Built-in types have no descriptions here.
    pub fn of(kind: &Kind) -> Definitions {
        Definitions::assemble(kind, Definitions::of_types)
    }

    /// The definitions of a kind, with the descriptions of built-in types and their fields.
    pub fn described(kind: &Kind) -> Definitions {
        Definitions::assemble(kind, Definitions::described_types)
    }

    fn assemble(kind: &Kind, builtin: fn(&[&str]) -> BTreeMap<String, Value>) -> Definitions {
        let root = name(&kind.group, &kind.version, &kind.name);
        match &kind.schema {
            SchemaSource::BuiltIn => Definitions { all: builtin(&[&root]), root, is_built_in: true },
            SchemaSource::Document(document) => {
                let mut all = builtin(&[OBJECT_META]);
                all.insert(root.clone(), with_object_fields((**document).clone()));
                Definitions { root, all, is_built_in: false }
            }
        }
    }

    /// The definitions with these names, and all definitions that they refer to.
    pub fn of_types(names: &[&str]) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        let mut open: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        while let Some(name) = open.pop() {
            if all.contains_key(&name) {
                continue;
            }
            if let Some(definition) = builtin_types::definition(&name) {
                add_targets(&definition, &mut open);
                all.insert(name, definition);
            }
        }
        all
    }

    /// The same as `of_types`, with descriptions. Each name must be in the list of `descriptions`.
    pub(crate) fn described_types(names: &[&str]) -> BTreeMap<String, Value> {
        let mut all = Definitions::of_types(names);
        descriptions::add_to(&mut all);
        all
    }
}

/// Collects the names of the definitions that a schema refers to.
fn add_targets(schema: &Value, targets: &mut Vec<String>) {
    match schema {
        Value::Object(map) => {
            let target = map.get("$ref").and_then(Value::as_str).and_then(|target| target.strip_prefix(REF));
            targets.extend(target.map(str::to_owned));
            map.values().for_each(|value| add_targets(value, targets));
        }
        Value::Array(list) => list.iter().for_each(|value| add_targets(value, targets)),
        _ => (),
    }
}

/// `io.k8s.api.apps.v1.Deployment`, the name under which Kubernetes publishes a definition.
pub fn name(group: &str, version: &str, kind: &str) -> String {
    let package = match group {
        "" => "io.k8s.api.core".to_owned(),
        "apiextensions.k8s.io" => "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions".to_owned(),
        "apiregistration.k8s.io" => "io.k8s.kube-aggregator.pkg.apis.apiregistration".to_owned(),
        "internal.apiserver.k8s.io" => "io.k8s.api.apiserverinternal".to_owned(),
        // Groups of the Kubernetes project itself. Those of add-ons (metrics.k8s.io) have other names there, which no
        // client reads.
        group if group.ends_with(".k8s.io") || !group.contains('.') => {
            format!("io.k8s.api.{}", group.split('.').next().unwrap_or_default())
        }
        group => group.rsplit('.').collect::<Vec<_>>().join("."),
    };
    format!("{package}.{version}.{kind}")
}

/// Custom kinds describe the fields that every object has only in part, or not at all.
fn with_object_fields(mut definition: Value) -> Value {
    if !definition.is_object() {
        definition = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    }
    add_object_fields(&mut definition);
    definition
}

pub(crate) fn add_object_fields(definition: &mut Value) {
    let Some(definition) = definition.as_object_mut() else { return };
    let properties = definition.entry("properties").or_insert_with(|| Value::Object(Map::new()));
    let Some(properties) = properties.as_object_mut() else { return };
    let about = [
        ("apiVersion", "APIVersion defines the API group and version of this object's schema."),
        ("kind", "Kind is the type of this object, in CamelCase. It cannot be changed."),
    ];
    for (field, description) in about {
        properties.insert(field.to_owned(), json!({"type": "string", "description": description}));
    }
    let description = "Standard object's metadata, such as the name, labels and owner references.";
    properties
        .insert("metadata".to_owned(), json!({"$ref": format!("{REF}{OBJECT_META}"), "description": description}));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::testing;

    #[test]
    fn definitions_have_kubernetes_names() {
        assert_eq!(name("", "v1", "Pod"), "io.k8s.api.core.v1.Pod");
        assert_eq!(name("rbac.authorization.k8s.io", "v1", "Role"), "io.k8s.api.rbac.v1.Role");
        assert_eq!(name("flowcontrol.apiserver.k8s.io", "v1", "FlowSchema"), "io.k8s.api.flowcontrol.v1.FlowSchema");
        assert_eq!(name("stable.example.com", "v1", "CronTab"), "com.example.stable.v1.CronTab");
    }

    #[test]
    fn facts_are_in_the_definitions() {
        let definitions = Definitions::of(&testing::deployment());
        assert_eq!(definitions.root, "io.k8s.api.apps.v1.Deployment");
        let containers = &definitions.all["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-list-map-keys"], json!(["name"]));
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(
            definitions.all["io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector"]["x-kubernetes-map-type"],
            "atomic"
        );
    }

    #[test]
    fn descriptions_begin_as_the_conformance_tests_of_kubectl_explain_expect() {
        let definition = with_object_fields(Value::Null);
        for (field, start) in [("apiVersion", "APIVersion defines"), ("metadata", "Standard object's metadata")] {
            assert!(definition["properties"][field]["description"].as_str().unwrap().starts_with(start), "{field}");
        }
    }
}
