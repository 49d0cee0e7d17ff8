//! The mutable fields of a pod: images, `activeDeadlineSeconds`, the grace period if it was negative, scheduling gates
//! (removal) and tolerations (addition). Decisions that were based on the other fields have been carried out already.

use copepod_api::validation::field::{FieldErrors, FieldPath};
use serde_json::Value;

use crate::json::{self, copy_field, each, find_number, list_at, map_at, set, text_at};

const SENTENCE: &str = "pod updates may not change fields other than `spec.containers[*].image`, \
    `spec.initContainers[*].image`, `spec.activeDeadlineSeconds`, `spec.tolerations` (only additions to existing \
    tolerations), `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub fn validate_update(new: &Value, old: &Value, errors: &mut FieldErrors) {
    let path = FieldPath::root("spec");
    let (Some(new_spec), Some(old_spec)) = (new.get("spec"), old.get("spec")) else { return };
    if new_spec == old_spec {
        return;
    }
    for list in ["containers", "initContainers"] {
        if list_at(new_spec, list).len() != list_at(old_spec, list).len() {
            errors.forbidden(path.at(list), "pod updates may not add or remove containers");
            return;
        }
    }
    deadline(new_spec, old_spec, &path, errors);

    // The update is valid if the old spec with the allowed changes equals the new spec.
    let mut allowed = old_spec.clone();
    for list in ["containers", "initContainers"] {
        for (container, new) in each(&mut allowed, list).zip(list_at(new_spec, list)) {
            copy_field(container, "image", new);
        }
    }
    copy_field(&mut allowed, "activeDeadlineSeconds", new_spec);
    let (before, after) = (list_at(old_spec, "tolerations"), list_at(new_spec, "tolerations"));
    if !before.iter().all(|toleration| after.iter().any(|other| same_but_seconds(toleration, other))) {
        errors
            .forbidden(path.at("tolerations"), "existing toleration can not be modified except its tolerationSeconds");
    }
    copy_field(&mut allowed, "tolerations", new_spec);
    if find_number(old_spec, "terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0)
        && find_number(new_spec, "terminationGracePeriodSeconds") == Some(1)
    {
        set(&mut allowed, "terminationGracePeriodSeconds", 1);
    }
    let gates = list_at(old_spec, "schedulingGates");
    for (index, gate) in
        list_at(new_spec, "schedulingGates").iter().enumerate().filter(|(_, gate)| !gates.contains(gate))
    {
        let why = format!("only deletion is allowed, but found new scheduling gate '{}'", text_at(gate, "name"));
        errors.forbidden(path.at("schedulingGates").index(index).at("name"), &why);
    }
    copy_field(&mut allowed, "schedulingGates", new_spec);
    if !gates.is_empty() {
        narrows_nodes(new_spec, old_spec, errors);
        copy_field(&mut allowed, "nodeSelector", new_spec);
        if others_affinity(new_spec).eq(others_affinity(old_spec)) {
            copy_field(&mut allowed, "affinity", new_spec);
        }
    }
    if allowed != *new_spec {
        let changed: Vec<&str> = new_spec
            .as_object()
            .into_iter()
            .chain(allowed.as_object())
            .flat_map(|map| map.keys().map(String::as_str))
            .filter(|field| new_spec.get(field) != allowed.get(field))
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .collect();
        errors.forbidden(path, &format!("{SENTENCE}\nchanged: {}", changed.join(", ")));
    }
}

/// How long a toleration lasts may change, but not what it tolerates.
fn same_but_seconds(one: &Value, other: &Value) -> bool {
    let bare = |toleration: &Value| {
        let mut toleration = toleration.clone();
        json::remove(&mut toleration, "tolerationSeconds");
        toleration
    };
    bare(one) == bare(other)
}

fn deadline(new: &Value, old: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let (after, before) = (find_number(new, "activeDeadlineSeconds"), find_number(old, "activeDeadlineSeconds"));
    match (before, after) {
        (Some(before), Some(after)) if after > before => {
            let why = "must be less than or equal to previous value";
            errors.invalid(path.at("activeDeadlineSeconds"), after, why);
        }
        (Some(_), None) => {
            errors.invalid(
                path.at("activeDeadlineSeconds"),
                Value::Null,
                "must not update from a positive integer to nil value",
            );
        }
        _ => {}
    }
}

/// The affinity of a pod to other pods.
fn others_affinity(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    map_at(spec, "affinity").filter(|(field, _)| *field != "nodeAffinity")
}

/// Whoever holds a pod by a scheduling gate may narrow down the nodes that it runs on, but not widen them (KEP-3838).
fn narrows_nodes(new: &Value, old: &Value, errors: &mut FieldErrors) {
    const TERMS: &str = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    if map_at(old, "nodeSelector").any(|(key, value)| new["nodeSelector"][key] != *value) {
        errors.invalid(
            "spec.nodeSelector",
            &new["nodeSelector"],
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
        );
    }
    let (after, before) = (list_at(new, TERMS), list_at(old, TERMS));
    if !before.is_empty() && after.len() != before.len() {
        return errors.invalid(
            format_args!("spec.{TERMS}"),
            after,
            "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
        );
    }
    for (index, (after, before)) in after.iter().zip(before).enumerate() {
        if !["matchExpressions", "matchFields"]
            .iter()
            .all(|field| list_at(after, field).starts_with(list_at(before, field)))
        {
            errors.invalid(
                format_args!("spec.{TERMS}[{index}]"),
                after,
                "only additions are allowed (no mutations or deletions)",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::object;

    #[test]
    fn what_may_change() {
        let old =
            json!({"containers": [{"name": "c", "image": "a"}], "tolerations": [{"key": "x", "operator": "Exists"}]});
        let cases = [
            (json!({"containers": [{"name": "c", "image": "b"}]}), true),
            (json!({"activeDeadlineSeconds": 5}), true),
            (json!({"tolerations": [{"key": "y"}, {"key": "x", "operator": "Exists", "tolerationSeconds": 3}]}), true),
            (json!({"tolerations": [{"key": "y"}]}), false),
            (json!({"nodeName": "n1"}), false),
            (json!({"containers": [{"name": "d", "image": "a"}]}), false),
            (json!({"containers": []}), false),
        ];
        for (change, expected) in cases {
            let mut new = json!({"spec": old});
            for (field, value) in change.as_object().unwrap() {
                set(object(&mut new, "spec").unwrap(), field, value.clone());
            }
            let mut errors = FieldErrors::default();
            validate_update(&new, &json!({"spec": old}), &mut errors);
            assert_eq!(errors.is_empty(), expected, "{change}: {:?}", errors.causes());
        }
    }
}
