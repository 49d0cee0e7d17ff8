//! Removes edits that cannot exist together with a field of the manifest.
//!
//! `kubectl set env` replaces a variable's `valueFrom` with `value`. Server-side apply sees two independent fields, keeps
//! both, and the result is invalid. Schemas do not say which fields exclude each other, so they are listed here.

use copepod_api::{
    Timestamp,
    apply::{self, FieldManager},
};
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use crate::{
    KindEntry,
    json::{self, list_at, map_at, text_at},
};

const HANDLERS: [&str; 5] = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"];

/// Removes the alternatives to the manifest's fields from a merged object, and returns their paths.
pub fn remove_alternatives(
    entry: &KindEntry,
    stated: &Value,
    merged: &mut Value,
    manager: &FieldManager,
    now: Timestamp,
) -> Vec<String> {
    let mut removed = Vec::new();
    if entry.is_custom() || stated["spec"].is_null() && stated["stringData"].is_null() {
        return removed;
    }

    let before = merged.clone();
    visit("", "", stated, merged, &mut removed);
    remove_edited_secret_values(stated, merged, &mut removed);
    if !removed.is_empty() {
        apply::track(entry.schema(), Some(&before), merged, manager, now);
    }
    removed
}

/// A Secret's `stringData` replaces its `data` after the merge, so an edit of `data` never appears as a conflict.
fn remove_edited_secret_values(stated: &Value, merged: &mut Value, removed: &mut Vec<String>) {
    for (key, value) in map_at(stated, "stringData") {
        let mut entries = list_at(merged, "metadata.managedFields").iter();
        let is_edited = entries.any(|entry| !entry["fieldsV1"]["f:data"][format!("f:{key}")].is_null());
        if is_edited
            && stated["data"][key].is_null()
            && let Some(text) = value.as_str()
            && let Some(data) = merged.get_mut("data")
            && data[key] != json!(ByteString(text.into()))
        {
            json::remove(data, key);
            removed.push(format!(".data.{key}"));
        }
    }
}

/// Visits the value of the field `parent`, or an item of that field's list.
fn visit(path: &str, parent: &str, stated: &Value, merged: &mut Value, removed: &mut Vec<String>) {
    if stated == merged {
        return;
    }

    match (stated, merged) {
        (Value::Object(_), Value::Object(fields)) => fields.retain(|field, value| {
            if !stated[field].is_null() {
                visit(&format!("{path}.{field}"), field, &stated[field], value, removed);
            } else if excludes(parent, stated, field) {
                removed.push(format!("{path}.{field}"));
                return false;
            }
            true
        }),
        (Value::Array(stated_items), Value::Array(items)) => items.retain_mut(|item| {
            let name = text_at(item, "name");
            let Some(stated_item) = stated_items.iter().find(|it| text_at(it, "name") == name) else { return true };

            let path = format!("{path}[name={name:?}]");
            if parent == "ports" && is_renumbered_port(stated_items, item) {
                removed.push(path);
                return false;
            }
            visit(&path, parent, stated_item, item, removed);
            true
        }),
        _ => (),
    }
}

/// Returns whether the manifest's value of `parent` rules out a field that it does not have.
fn excludes(parent: &str, stated: &Value, field: &str) -> bool {
    if parent == "strategy" {
        return field == "rollingUpdate" && stated["type"] == "Recreate";
    }

    let mut stated_fields = stated.as_object().into_iter().flatten();
    is_alternative(parent, field)
        && stated_fields.any(|(other, value)| !value.is_null() && is_alternative(parent, other))
}

fn is_alternative(parent: &str, field: &str) -> bool {
    match parent {
        "env" | "valueFrom" | "volumes" => field != "name",
        "livenessProbe" | "readinessProbe" | "startupProbe" | "postStart" | "preStop" => HANDLERS.contains(&field),
        _ => false,
    }
}

/// Ports are merged by number, but their names must be unique. Only containers may have several ports without a name.
fn is_renumbered_port(stated_ports: &[Value], port: &Value) -> bool {
    if port["port"].is_null() && text_at(port, "name").is_empty() {
        return false;
    }

    !stated_ports.iter().any(|stated| ["port", "containerPort"].iter().all(|number| stated[number] == port[number]))
}
