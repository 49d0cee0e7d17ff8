//! Builds the manifest that restores an object's current state after another manifest has been applied to it.
//!
//! The complete object is not suitable: Copepod would own all of its fields, and the next apply would reset those that
//! others have set. So a snapshot has the applied fields, those that the next manifest overwrites, and the parts that a
//! rollback replaces as a whole.

use copepod_api::{
    CollectMap, Object,
    compose::ALL_PORTS_ANNOTATION,
    json::{self, at, find_mut, list_at, set_field, text_at},
    resource::{CONFIG_MAPS, SECRETS, SERVICES},
};
use serde_json::{Map, Value, json};

use crate::{drift, images, ownership::is_own_apply};

/// An apply takes over the fields of this manager, and removes those that its manifest does not have.
const CLIENT_SIDE_MANAGER: &str = "kubectl-client-side-apply";
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the fields that `copepod apply` owns, in the format `FieldsV1`.
pub fn applied_fields(object: &Value) -> Option<&Value> {
    list_at(object, "metadata.managedFields").iter().find(|entry| is_own_apply(entry))?.get("fieldsV1")
}

/// Returns whether an apply removes a key of a map if its manifest omits it. `path` is in the format `FieldsV1`.
pub fn is_removed_if_omitted(object: &Value, path: &str, key: &str) -> bool {
    let field = format!("f:{key}");
    let entries = list_at(object, "metadata.managedFields").iter();
    let mut owners = entries.filter(|entry| at(at(entry, "fieldsV1"), path).get(&field).is_some()).peekable();
    owners.peek().is_some() && owners.all(|it| is_own_apply(it) || text_at(it, "manager") == CLIENT_SIDE_MANAGER)
}

/// Takes a snapshot of an object. `next` is the manifest that is about to be applied to it, or null.
pub fn take(object: &Object, next: &Value) -> Value {
    let live = object.to_value();
    let resource = &object.key.resource;

    // A deleted object loses its edited fields too, and may be invalid without them.
    let complete_spec = json!({"spec": at(&live, "spec")});
    let next = if next.is_null() { &complete_spec } else { next };

    let mut fields = applied_fields(&live).cloned().unwrap_or_default();
    for entry in list_at(&live, "metadata.managedFields") {
        if text_at(entry, "manager") == CLIENT_SIDE_MANAGER {
            add_overwritten(&mut fields, at(entry, "fieldsV1"), &live);
        } else if text_at(entry, "subresource") != "status" {
            add_overwritten(&mut fields, at(entry, "fieldsV1"), next);
        }
    }
    set_field(&mut fields, ["f:apiVersion"], json!({}));
    set_field(&mut fields, ["f:kind"], json!({}));
    set_field(&mut fields, ["f:metadata", "f:name"], json!({}));

    let mut manifest = select(&live, &fields);
    if let Some(annotations) = find_mut(&mut manifest, "metadata.annotations") {
        json::remove(annotations, LAST_APPLIED);
    }

    if images::has_template(resource)
        && let Some(template) = images::template_mut(&mut manifest)
    {
        *template = drift::own_template(&live);
    } else if [CONFIG_MAPS, SECRETS].contains(resource) {
        json::copy_field(&mut manifest, "data", &live);
        json::copy_field(&mut manifest, "binaryData", &live);
    } else if *resource == SERVICES && object.meta.annotations.contains_key(ALL_PORTS_ANNOTATION) {
        // A Compose service requests no address, and is given one.
        set_field(&mut manifest, ["spec", "clusterIP"], json!("None"));
    }
    manifest
}

/// Adds those of `owned` to `fields` that the manifest sets. Both are in the format `FieldsV1`.
pub(crate) fn add_overwritten(fields: &mut Value, owned: &Value, manifest: &Value) {
    for (name, below) in owned.as_object().into_iter().flatten() {
        let Some(part) = part_named(manifest, name) else { continue };
        let mut added = fields.get(name).cloned().unwrap_or_else(|| json!({}));
        add_overwritten(&mut added, below, part);
        // An empty set stands for the whole value.
        if *below == json!({}) || added != json!({}) {
            set_field(fields, [name.as_str()], added);
        }
    }
}

/// The part of a manifest for a name of `FieldsV1`. A manifest may leave out a key that has a default, such as the
/// protocol of a port.
fn part_named<'a>(manifest: &'a Value, name: &str) -> Option<&'a Value> {
    let (kind, identity) = name.split_once(':')?;
    if kind == "f" {
        return manifest.get(identity);
    }
    let identity: Value = serde_json::from_str(identity).ok()?;
    manifest.as_array()?.iter().find(|item| match (kind, identity.as_object()) {
        ("k", Some(keys)) => keys.iter().all(|(key, value)| item.get(key).is_none_or(|own| own == value)),
        _ => **item == identity,
    })
}

/// The part of a value that a set of fields in the format `FieldsV1` names.
pub(crate) fn select(value: &Value, fields: &Value) -> Value {
    let Some(fields) = fields.as_object().filter(|fields| !fields.is_empty()) else { return value.clone() };
    match value {
        Value::Object(members) => {
            let selected =
                |(name, member)| Some((String::clone(name), select(member, fields.get(&format!("f:{name}"))?)));
            Value::Object(members.iter().filter_map(selected).collect_map())
        }
        Value::Array(items) => items.iter().filter_map(|item| select_item(item, fields)).collect(),
        scalar => scalar.clone(),
    }
}

fn select_item(item: &Value, fields: &Map<String, Value>) -> Option<Value> {
    fields.iter().find_map(|(name, below)| {
        let (kind, identity) = name.split_once(':')?;
        match (kind, serde_json::from_str(identity).ok()?) {
            ("v", value) if value == *item => Some(value),
            ("k", Value::Object(keys)) if keys.iter().all(|(key, value)| item[key] == *value) => {
                let mut selected = select(item, below);
                selected.as_object_mut()?.extend(keys);
                Some(selected)
            }
            _ => None,
        }
    })
}
