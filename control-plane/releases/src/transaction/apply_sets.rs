//! Apply sets: the objects that were applied together. An annotation on each says so, and nothing else is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Status, StatusResult,
    json::text_at,
    projects::{ApplySetName, ObjectOwner},
    releases::{APPLY_SET, ReleaseOrder},
};
use copepod_store::View;
use serde_json::Value;

use crate::{holds_data, ownership::other_user_among};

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

/// Removes from `pruned` what other projects have too. Returns a warning for each of these, and for each object of the
/// project that is not pruned because it was only ever applied separately.
pub fn spare(
    view: &View,
    set: &str,
    order: Option<&ReleaseOrder>,
    pruned: &mut Vec<&Arc<Object>>,
    is_left_out: &dyn Fn(&Key) -> bool,
) -> Vec<String> {
    let project = order.map_or_else(|| ApplySetName::parse(set).project(), |order| order.project.clone());
    let mut histories = BTreeMap::new();
    let mut warnings = Vec::new();

    pruned.retain(|object| {
        let namespace = object.key.namespace();
        let histories =
            histories.entry(namespace.to_owned()).or_insert_with(|| crate::histories(view, Some(namespace)));
        let Some(other) = other_user_among(view, histories, &project, &object.key) else {
            return true;
        };
        warnings.push(not_pruned(object, &format!("the project {other} also has it")));
        false
    });

    let Some(order) = order else { return warnings };
    for object in view.resources().flat_map(|resource| view.objects(resource, Some(&order.namespace))) {
        if object.meta.controller().is_none()
            && matches!(ObjectOwner::of(object), Some(ObjectOwner::Files { project: own, .. }) if own == project)
            && is_left_out(&object.key)
        {
            warnings.push(not_pruned(object, "it was applied separately"));
        }
    }
    warnings
}

fn not_pruned(object: &Object, reason: &str) -> String {
    let label = format!("{}/{}", text_at(object.value(), "kind").to_lowercase(), object.key.name());
    format!(
        "{label} is not pruned, because {reason}; `copepod delete {label} -n {}` deletes it",
        object.key.namespace()
    )
}
