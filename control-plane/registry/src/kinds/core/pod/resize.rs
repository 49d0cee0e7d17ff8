//! `pods/resize`: changes the CPU and memory of a running pod and its containers, and their resize policies.

use copepod_api::validation::field::{FieldErrors, FieldPath};
use serde_json::Value;

use super::{ephemeral_containers::is_mirror, qos};
use crate::{
    field_subresource::FieldSubresource,
    json::{self, at, find_text, list_at, remove},
};

pub(super) const OPENING: FieldSubresource = FieldSubresource {
    name: "resize",
    fields: &[
        &["spec", "containers", "*", "resources"],
        &["spec", "containers", "*", "resizePolicy"],
        &["spec", "initContainers", "*", "resources"],
        &["spec", "initContainers", "*", "resizePolicy"],
        &["spec", "resources"],
    ],
    validate_update,
};

/// The resources that can be changed while a container runs.
const RESIZABLE: &[&str] = &["cpu", "memory"];

const LISTS: &[(&str, &str)] = &[("containers", "spec.containers"), ("initContainers", "spec.initContainers")];

fn validate_update(new: &Value, old: &Value, errors: &mut FieldErrors) {
    if is_mirror(old) {
        return errors.forbidden("", "static pods cannot be resized");
    }
    let path = FieldPath::root("spec");
    let (before, after) = (qos::class(old), qos::class(new));
    if before != after {
        errors.invalid(path, before, "Pod QOS Class may not change as a result of resizing");
    }
    let found = errors.len();
    for (list, full_path) in LISTS {
        let (before, after) = (list_at(old, full_path), list_at(new, full_path));
        let path = path.at(list);
        if before.len() != after.len() {
            errors.forbidden(path, &format!("{list} may not be added or removed on resize"));
        }
        for (index, _) in before.iter().zip(after).enumerate().filter(|(_, (a, b))| a.get("name") != b.get("name")) {
            let why = format!("{list} may not be renamed or reordered on resize");
            errors.forbidden(path.index(index).at("name"), &why);
        }
    }
    if errors.len() > found {
        return;
    }
    let (before, after) = (at(old, "spec.resources"), at(new, "spec.resources"));
    if before != after {
        // The rules for a container's resources hold for the pod's too.
        let [before, after] =
            [before, after].map(|it| serde_json::json!({"resources": it.as_object().cloned().unwrap_or_default()}));
        container(&after, &before, false, &path, errors);
    }
    for (list, full_path) in LISTS {
        let path = path.at(list);
        for (index, (before, after)) in list_at(old, full_path).iter().zip(list_at(new, full_path)).enumerate() {
            if before != after {
                container(after, before, *list == "initContainers", &path.index(index), errors);
            }
        }
    }
}

fn container(new: &Value, old: &Value, is_init: bool, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let resources = path.at("resources");
    for (field, what) in [("requests", "resource requests"), ("limits", "resource limits")] {
        let names = |container: &Value| -> Vec<String> {
            let amounts = at(container, &format!("resources.{field}")).as_object();
            amounts.into_iter().flat_map(|amounts| amounts.keys().cloned()).collect()
        };
        let after = names(new);
        if names(old).iter().any(|name| !after.contains(name)) {
            errors.forbidden(resources.at(field), &format!("{what} cannot be removed"));
        }
    }
    if without_resizable(new) != without_resizable(old) {
        match is_init {
            true => errors.forbidden(path, "only cpu and memory resources for init or sidecar containers are mutable"),
            false => errors.forbidden("spec", "only cpu and memory resources are mutable"),
        }
    }
    let restarts = |policy: &Value| find_text(policy, "restartPolicy") == Some("RestartContainer");
    let is_sidecar = find_text(new, "restartPolicy") == Some("Always");
    if is_init && !is_sidecar && list_at(new, "resizePolicy").iter().any(restarts) {
        let why = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
        errors.forbidden(path, why);
    }
}

/// A container without the fields that a resize may change.
fn without_resizable(container: &Value) -> Value {
    let mut rest = container.clone();
    for field in ["requests", "limits"] {
        let Some(amounts) = json::find_mut(&mut rest, &format!("resources.{field}")) else { continue };
        RESIZABLE.iter().for_each(|name| remove(amounts, name));
        if amounts.as_object().is_some_and(serde_json::Map::is_empty)
            && let Some(resources) = rest.get_mut("resources")
        {
            remove(resources, field);
        }
    }
    rest
}
