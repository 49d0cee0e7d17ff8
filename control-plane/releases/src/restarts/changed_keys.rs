//! Determines which keys of a ConfigMap or Secret a request of a release changes.

use std::collections::BTreeSet;

use copepod_api::{Patch, Request, RequestAction, request::TxnPurpose};
use copepod_store::View;
use serde_json::Value;

use crate::{
    config_data::{entries, has_same_entries},
    snapshot,
};

pub struct ChangedKeys {
    /// The keys that are added, removed or given another value.
    pub keys: BTreeSet<String>,
    /// The keys that the object has after the request.
    pub remaining: BTreeSet<String>,
    /// The complete object is deleted.
    pub is_deletion: bool,
}

impl ChangedKeys {
    /// Returns `None` if the request changes no key. `released` is an earlier manifest whose values pods may still have.
    pub fn of(view: &View, request: &Request, released: Option<&Value>) -> Option<ChangedKeys> {
        let manifest = match &request.action {
            RequestAction::Patch { patch: Patch::Apply(manifest) } => manifest,
            RequestAction::Delete { .. } => &Value::Null,
            _ => return None,
        };
        let is_deletion = manifest.is_null();

        let live = view.object(&request.target.key()).map(|object| object.to_value()).unwrap_or_default();
        if released.is_none() && has_same_entries(&request.target.resource, &live, manifest) {
            return None;
        }

        let before = entries(&request.target.resource, &live);
        let stated = entries(&request.target.resource, manifest);

        let changed = stated.iter().filter(|(key, value)| before.get(*key) != Some(value));
        let mut keys: BTreeSet<String> = changed.map(|(key, _)| (*key).to_owned()).collect();

        // A rollback replaces the data, and an apply leaves the keys that others have added.
        let is_rollback = matches!(request.options.purpose, Some(TxnPurpose::Rollback(_)));
        let is_replaced = is_deletion || is_rollback && !stated.is_empty();
        let mut remaining: BTreeSet<String> = stated.keys().map(|key| (*key).to_owned()).collect();
        for key in before.keys().filter(|key| !stated.contains_key(*key)) {
            if is_replaced
                || ["f:data", "f:binaryData"].iter().any(|it| snapshot::is_removed_if_omitted(&live, it, key))
            {
                keys.insert((*key).to_owned());
            } else {
                remaining.insert((*key).to_owned());
            }
        }

        if let Some(released) = released {
            let released = entries(&request.target.resource, released);
            let differing = released.keys().chain(stated.keys()).filter(|key| released.get(*key) != stated.get(*key));
            keys.extend(differing.map(|key| (*key).to_owned()));
        }
        (!keys.is_empty()).then_some(ChangedKeys { keys, remaining, is_deletion })
    }
}
