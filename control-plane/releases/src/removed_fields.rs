//! Finds the fields that an edit has removed, and that a release puts back.
//!
//! The registry lists the other overwritten edits by their field managers. A removed field has no manager, so only the
//! manifests of the live release can tell it from a field that is new in the file.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{Key, json::list, releases::ReleaseCause};
use copepod_store::View;
use serde_json::{Map, Value};

use crate::{ReleaseDraft, is_restorable, snapshot};

/// The fields that identify an item of a list. The first one that an item has counts.
const ITEM_KEYS: [&str; 6] = ["mountPath", "containerPort", "port", "ip", "topologyKey", "name"];

/// The parts of a manifest that an apply does not store.
const IGNORED_PATHS: [&str; 3] = [".status", ".stringData", ".metadata.namespace"];

impl ReleaseDraft {
    /// Returns a warning for each of the `changed` objects that gets removed fields back.
    pub fn removal_warnings(&self, view: &View, changed: &BTreeSet<Key>) -> BTreeMap<Key, String> {
        let mut warnings = BTreeMap::new();
        let Some(mut live) = self.history.live().filter(|_| !changed.is_empty()) else { return warnings };

        // The manifests of an automatic rollback include the edits.
        if live.spec.cause == ReleaseCause::AutomaticRollback {
            live = self.history.all().iter().find(|it| Some(it.spec.number) == live.spec.restores).unwrap_or(live);
        }

        let targets = self.targets();
        for (member, released) in self.history.members(view, live) {
            let key = member.key(&self.namespace);
            let Some((next, object)) = targets.get(&key).zip(view.object(&key)) else { continue };
            if !changed.contains(&key) || !is_restorable(&key.resource) {
                continue;
            }

            let paths = removed_paths(released, next, &object.to_value()).join(", ");
            if !paths.is_empty() {
                warnings.insert(key, format!("{}: the manifest overwrites edits that removed {paths}", member.label()));
            }
        }
        warnings
    }
}

fn removed_paths(released: &Value, next: &Value, live: &Value) -> Vec<String> {
    let owned = snapshot::applied_fields(live).unwrap_or(&Value::Null);
    let mut paths = Vec::new();
    FieldVersions { released, next, live, owned }.find_removed("", &mut paths);

    // A Secret stores its `stringData` in `data`.
    for key in released["stringData"].as_object().into_iter().flat_map(Map::keys) {
        if !next["stringData"][key].is_null() && live["data"][key].is_null() {
            paths.push(format!(".data.{key}"));
        }
    }
    paths
}

/// The same field in both manifests, in the object, and in the `FieldsV1` of the last apply. A missing one is null.
struct FieldVersions<'a> {
    released: &'a Value,
    next: &'a Value,
    live: &'a Value,
    owned: &'a Value,
}

impl FieldVersions<'_> {
    fn find_removed(&self, path: &str, paths: &mut Vec<String>) {
        // A field that the apply still owns was not edited. It can be missing, because empty values are not stored.
        let is_owned = self.owned.as_object().is_some_and(Map::is_empty);
        if is_owned || !has_content(self.released) || !has_content(self.next) || IGNORED_PATHS.contains(&path) {
            return;
        }
        if self.live.is_null() && self.owned.is_null() {
            paths.push(path.to_owned());
            return;
        }

        for (name, released) in self.released.as_object().into_iter().flatten() {
            let owned = &self.owned[format!("f:{name}")];
            let field = FieldVersions { released, next: &self.next[name], live: &self.live[name], owned };
            field.find_removed(&format!("{path}.{name}"), paths);
        }

        for released in list(self.released) {
            let Some(key) = ITEM_KEYS.into_iter().find(|key| released.get(key).is_some()) else { continue };
            let [next, live] = [self.next, self.live]
                .map(|items| list(items).iter().find(|item| item[key] == released[key]).unwrap_or(&Value::Null));
            let item = FieldVersions { released, next, live, owned: owned_item(self.owned, released) };
            item.find_removed(&format!("{path}[{key}={}]", released[key]), paths);
        }
    }
}

fn has_content(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => fields.values().any(has_content),
        _ => true,
    }
}

/// Returns the owned fields of a list's item. The item may omit a key that has a default, such as a port's protocol.
fn owned_item<'a>(owned: &'a Value, item: &Value) -> &'a Value {
    for (name, fields) in owned.as_object().into_iter().flatten() {
        if let Some(Ok(Value::Object(keys))) = name.strip_prefix("k:").map(serde_json::from_str::<Value>)
            && keys.iter().all(|(key, value)| item.get(key).is_none_or(|own| own == value))
        {
            return fields;
        }
    }
    &Value::Null
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_field_that_both_manifests_have_and_that_lost_its_manager_is_listed() {
        let env = json!([{"name": "EMPTY", "value": ""}, {"name": "REMOVED", "value": "1"}]);
        let released = json!({"spec": {"env": env, "probe": {"port": 1}, "args": [], "old": 1}, "status": {"a": 1}});
        let next = json!({"spec": {"env": env, "probe": {"port": 2}, "args": [], "new": 1}, "status": {"a": 1}});

        let owned = json!({"f:spec": {"f:env": {r#"k:{"name":"EMPTY"}"#: {"f:name": {}, "f:value": {}}}}});
        let managers = json!([{"manager": "copepod", "operation": "Apply", "fieldsV1": owned}]);
        let live = json!({"metadata": {"managedFields": managers}, "spec": {"env": [{"name": "EMPTY"}]}});

        assert_eq!(removed_paths(&released, &next, &live), [r#".spec.env[name="REMOVED"]"#, ".spec.probe"]);
    }
}
