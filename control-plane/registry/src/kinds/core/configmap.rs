//! ConfigMaps.

use std::collections::BTreeMap;

use copepod_api::{
    ClusterLevel, ClusterNetwork, Object, Status, json_text,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, Strategy, TableColumn, column, kind},
};

/// The size of all data of one ConfigMap or Secret, as in Kubernetes.
pub const DATA_BYTES_MAX: usize = 1024 * 1024;

const COLUMNS: &[TableColumn] = &[NAME, column("Data", "string", "The number of entries."), AGE];

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<ConfigMap>(&[]),
        Strategy {
            validate_typed: |object, errors| {
                validate(&ConfigMap::deserialize(object).map_err(|error| error.to_string())?, errors);
                Ok(())
            },
            validate_update: |new, old, errors| immutable_data(new, old, &["data", "binaryData"], errors),
            admit_delete: |_, live| match permanent_content(live) {
                Some(content) => {
                    let why = format!("it stores {content} and cannot be deleted");
                    Err(Status::forbidden(&live.key.resource, live.key.name(), why))
                }
                None => Ok(()),
            },
            columns: COLUMNS,
            cells: |object, now| vec![entry::name(object), json!(object.with_text(entries)), entry::age(object, now)],
            cells_decode: false,
            ..Strategy::DEFAULT
        },
    )
}

/// What a ConfigMap stores, if the cluster cannot do without it.
fn permanent_content(object: &Object) -> Option<&'static str> {
    match (object.key.namespace(), object.key.name()) {
        (ClusterNetwork::NAMESPACE, ClusterNetwork::CONFIG_MAP) => Some("the network settings of the cluster"),
        (ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP) => Some("the cluster level"),
        _ => None,
    }
}

/// Counts the keys without decoding their values. Fields are sorted, so the search ends before the metadata.
fn entries(text: &[u8]) -> usize {
    json_text::fields(text)
        .take_while(|(name, _)| *name <= b"data".as_slice())
        .filter(|(name, _)| matches!(*name, b"binaryData" | b"data"))
        .map(|(_, map)| json_text::fields(map).count())
        .sum()
}

fn validate(map: &ConfigMap, errors: &mut FieldErrors) {
    let empty = BTreeMap::new();
    let texts = map.data.as_ref().unwrap_or(&empty);
    let blobs = map.binary_data.iter().flatten();
    let mut bytes = 0;
    for (key, text) in texts {
        check_key(key, &FieldPath::root("data"), errors);
        bytes += text.len();
    }
    for (key, blob) in blobs {
        check_key(key, &FieldPath::root("binaryData"), errors);
        if texts.contains_key(key) {
            errors.invalid(FieldPath::root("binaryData").key(key), key, "duplicate of key present in data");
        }
        bytes += blob.0.len();
    }
    if bytes > DATA_BYTES_MAX {
        errors.too_long("", DATA_BYTES_MAX);
    }
}

pub fn check_key(key: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Err(why) = names::config_key(key) {
        errors.invalid(path.key(key), key, &why);
    }
}

/// `immutable: true` cannot be reverted and makes the data immutable.
pub fn immutable_data(new: &Value, old: &Value, fields: &[&str], errors: &mut FieldErrors) {
    let sealed = |object: &Value| object.get("immutable").and_then(Value::as_bool) == Some(true);
    if !sealed(old) {
        return;
    }
    if !sealed(new) {
        errors.forbidden("immutable", "field is immutable when `immutable` is set");
    }
    for field in fields {
        if new.get(field) != old.get(field) {
            errors.forbidden(field, "field is immutable when `immutable` is set");
        }
    }
}
