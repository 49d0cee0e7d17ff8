//! Removes the edits that override a variable of a Compose service.
//!
//! A service gets its secret variables through `envFrom`. `kubectl set env` adds an entry to `env`, which wins over
//! them. Server-side apply sees an unrelated field and keeps it, but to the user it is an edit of the file's variable.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, apply,
    compose::{PROJECT_LABEL, pod_template},
    json::{self, at, find_text, list_at, map_at, text_at},
    resource::SECRETS,
};
use serde_json::Value;

use super::managed_fields;
use crate::{KindEntry, pod_specs::pod_spec_path, write_txn::WriteTxn};

/// Removes such entries from a merged workload, and returns their paths.
pub fn remove(
    txn: &WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    live: &Value,
    stated: &Value,
    merged: &mut Value,
) -> Vec<String> {
    let mut removed = Vec::new();
    let is_service = at(stated, "metadata.labels").get(PROJECT_LABEL).is_some() && pod_template(stated).is_object();
    if !is_service {
        return removed;
    }

    let before = merged.clone();
    let Some(path) = pod_spec_path(&entry.kind.resource()) else { return removed };
    let Some(spec) = json::find_mut(merged, path) else { return removed };

    for container in json::each(spec, "containers") {
        let service = text_at(container, "name").to_owned();
        let Some(written) = find_named(at(stated, path), "containers", &service) else { continue };
        let Some(Value::Array(variables)) = container.get_mut("env") else { continue };

        let mut supplied = supplied_names(txn, &request.target.namespace, written);
        if let Some(running) = find_named(at(live, path), "containers", &service) {
            supplied.extend(supplied_names(txn, &request.target.namespace, running));
        }

        variables.retain(|variable| {
            let name = text_at(variable, "name");
            let is_override = supplied.contains(name) && find_named(written, "env", name).is_none();
            if is_override {
                removed.push(format!(".{path}.containers[name={service:?}].env[name={name:?}]"));
            }
            !is_override
        });
        if variables.is_empty() {
            json::remove(container, "env");
        }
    }

    if !removed.is_empty() {
        apply::track(entry.schema(), Some(&before), merged, &managed_fields::manager(entry, request), txn.now);
    }
    removed
}

/// Returns the names that a container gets from the Secrets of Compose projects, including those that this transaction
/// has just unset. Secrets are applied before their workloads.
fn supplied_names(txn: &WriteTxn<'_>, namespace: &str, container: &Value) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for name in list_at(container, "envFrom").iter().filter_map(|source| find_text(source, "secretRef.name")) {
        let key = Key::new(SECRETS, namespace, name);
        for secret in txn.view.object(&key).into_iter().chain(txn.replaced(&key)) {
            if secret.meta.labels.get(PROJECT_LABEL).is_some() {
                names.extend(map_at(&secret.to_value(), "data").map(|(name, _)| name.to_owned()));
            }
        }
    }
    names
}

fn find_named<'a>(parent: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    list_at(parent, list).iter().find(|item| text_at(item, "name") == name)
}
