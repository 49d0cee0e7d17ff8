//! Apply sets: the objects that were applied together. An annotation on each says so, and nothing else is kept.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{Key, Object, Status, StatusResult};
use copepod_history::APPLY_SET;
use copepod_releases::holds_data;
use copepod_store::View;
use serde_json::{Value, json};

/// Makes a manifest a member of a set. Without one, its object stays in the set that it is in.
pub fn mark(manifest: &mut Value, set: Option<&str>, live: Option<&Arc<Object>>) {
    let set = set.or_else(|| live.and_then(|live| set_of(live)));
    let Some(Value::Object(metadata)) = manifest.get_mut("metadata") else { return };
    if set.is_some() && metadata.get("annotations").is_none_or(Value::is_null) {
        metadata.insert("annotations".to_owned(), json!({}));
    }
    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else { return };
    match set {
        Some(set) => annotations.insert(APPLY_SET.to_owned(), set.into()),
        None => annotations.remove(APPLY_SET),
    };
}

/// Controllers and people copy annotations to other objects. These were not applied, and are no members.
pub fn set_of(object: &Object) -> Option<&str> {
    let set = object.meta.annotations.get(APPLY_SET).filter(|_| object.meta.controller().is_none())?;
    let (value, field) = (serde_json::from_slice::<Value>(&object.bytes()).ok()?, format!("f:{APPLY_SET}"));
    let has_applied = |entry: &Value| {
        entry["operation"] == "Apply" && !entry["fieldsV1"]["f:metadata"]["f:annotations"][&field].is_null()
    };
    value["metadata"]["managedFields"].as_array()?.iter().any(has_applied).then_some(set)
}

/// The members of a set that are not named. What the user may not read is none of theirs.
pub fn left_over<'a>(
    view: &'a View,
    set: &str,
    named: &BTreeSet<Key>,
    may_be_all: bool,
    may_read: &dyn Fn(&Key) -> bool,
) -> StatusResult<Vec<&'a Arc<Object>>> {
    let objects = view.resources().flat_map(|resource| view.objects(resource, None));
    let marked = objects.filter(|object| object.meta.annotations.get(APPLY_SET) == Some(set) && may_read(&object.key));
    let (staying, mut left): (Vec<_>, Vec<_>) = marked.partition(|object| named.contains(&object.key));
    left.retain(|object| !object.meta.is_terminating() && set_of(object).is_some());
    // Different applications often share their Namespace.
    let is_pruned = |object: &&Arc<Object>| !holds_data(&object.key.resource);
    if !may_be_all && left.iter().any(is_pruned) && !staying.iter().any(is_pruned) {
        let why =
            format!("all objects of the set {set} would be pruned; they may be of other manifests with the same path");
        return Err(Status::new(409, "NoMemberLeft", why));
    }
    Ok(left)
}
