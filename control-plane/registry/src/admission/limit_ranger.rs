//! LimitRanger: limits for the resources of containers, pods and claims of a namespace, and defaults for those that
//! state none.

use std::collections::BTreeSet;

use copepod_api::{
    Quantity, Resource, StatusResult,
    resource::{PERSISTENT_VOLUME_CLAIMS, PODS},
    resource_quota::{self, ResourceList},
};
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite, join_faults};
use crate::{
    json::{default, each, find, find_text, list_at, object, set, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, validate, ..NONE };

const RANGES: Resource = Resource::known("", "limitranges");

/// The annotation that lists the amounts which a pod got from a LimitRange.
const NOTE: &str = "kubernetes.io/limit-ranger";

/// The items of a type in all LimitRanges of a namespace.
fn items_of(txn: &WriteTxn<'_>, namespace: &str, type_: &str) -> Vec<Value> {
    let ranges = txn.view.objects(&RANGES, Some(namespace));
    let all = ranges.flat_map(|range| list_at(range.value(), "spec.limits").to_vec());
    all.filter(|item| find_text(item, "type") == Some(type_)).collect()
}

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &mut Value) -> StatusResult<()> {
    if !write.is_new(&PODS) {
        return Ok(());
    }
    let mut notes = Vec::new();
    for item in items_of(txn, write.namespace(), "Container") {
        let Some(spec) = object(pod, "spec") else { return Ok(()) };
        for (list, what) in [("containers", "container"), ("initContainers", "init container")] {
            for container in each(spec, list) {
                for (field, from) in [("requests", "defaultRequest"), ("limits", "default")] {
                    let filled = set_missing_amounts(container, field, &item[from]);
                    if !filled.is_empty() {
                        let name = text_at(container, "name");
                        let field = field.trim_end_matches('s');
                        notes.push(format!("{} {field} for {what} {name}", filled.join(", ")));
                    }
                }
            }
        }
    }
    if !notes.is_empty()
        && let Some(metadata) = object(pod, "metadata")
        && let Some(annotations) = object(metadata, "annotations")
    {
        set(annotations, NOTE, format!("LimitRanger plugin set: {}", notes.join("; ")));
    }
    Ok(())
}

/// Sets the amounts that a container does not state, and returns their names.
fn set_missing_amounts(container: &mut Value, field: &str, amounts: &Value) -> Vec<String> {
    let Some(amounts) = amounts.as_object().filter(|amounts| !amounts.is_empty()) else { return Vec::new() };
    let stated = |container: &Value, name: &str| {
        find(container, "resources").and_then(|own| own.get(field)).is_some_and(|own| own.get(name).is_some())
    };
    let missing: Vec<String> = amounts.keys().filter(|name| !stated(container, name)).cloned().collect();
    if missing.is_empty() {
        return missing;
    }
    if let Some(own) = object(container, "resources").and_then(|resources| object(resources, field)) {
        for name in &missing {
            default(own, name, amounts[name].clone());
        }
    }
    missing
}

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let mut faults = Vec::new();
    let is_resize = write.is_of(&PODS) && &*write.request.target.subresource == "resize";
    if write.is_new(&PODS) || is_resize {
        for item in items_of(txn, write.namespace(), "Container") {
            for list in ["spec.containers", "spec.initContainers"] {
                for container in list_at(object, list) {
                    let of = |which: &str| resource_quota::resource_list_from_json(&container["resources"][which]);
                    check(&item, "Container", &of("requests"), &of("limits"), &mut faults);
                }
            }
        }
        for item in items_of(txn, write.namespace(), "Pod") {
            let of = |which: &str| resource_quota::pod_amounts(object, which);
            check(&item, "Pod", &of("requests"), &of("limits"), &mut faults);
        }
    }
    if write.is_of(&PERSISTENT_VOLUME_CLAIMS) && write.request.target.subresource.is_empty() {
        for item in items_of(txn, write.namespace(), "PersistentVolumeClaim") {
            let requests =
                resource_quota::resource_list_from_json(find(object, "spec.resources.requests").unwrap_or(&json!({})));
            // A claim has no limits, so the bounds apply to its requests.
            for (name, bound) in resource_quota::resource_list_from_json(&item["min"]) {
                faults.extend(below(&name, "PersistentVolumeClaim", bound, requests.get(&name), None));
            }
            for (name, bound) in resource_quota::resource_list_from_json(&item["max"]) {
                faults.extend(above(&name, "PersistentVolumeClaim", bound, requests.get(&name), "request"));
            }
        }
    }
    let mut told_once = BTreeSet::new();
    faults.retain(|fault| told_once.insert(fault.clone()));
    if faults.is_empty() { Ok(()) } else { Err(write.forbidden(object, join_faults(&faults))) }
}

fn check(item: &Value, type_: &str, requests: &ResourceList, limits: &ResourceList, faults: &mut Vec<String>) {
    for (name, bound) in resource_quota::resource_list_from_json(&item["min"]) {
        faults.extend(below(&name, type_, bound, requests.get(&name), limits.get(&name)));
    }
    for (name, bound) in resource_quota::resource_list_from_json(&item["max"]) {
        let limit = limits.get(&name);
        let asked = requests.get(&name).filter(|asked| **asked > bound);
        match (limit, asked) {
            (Some(limit), _) if *limit > bound => {
                faults.push(format!("maximum {name} usage per {type_} is {bound}, but limit is {limit}"));
            }
            (None, _) => faults.push(format!("maximum {name} usage per {type_} is {bound}.  No limit is specified")),
            (_, Some(asked)) => {
                faults.push(format!("maximum {name} usage per {type_} is {bound}, but request is {asked}"));
            }
            _ => {}
        }
    }
    for (name, most) in resource_quota::resource_list_from_json(&item["maxLimitRequestRatio"]) {
        faults.extend(out_of_proportion(&name, type_, most, requests.get(&name), limits.get(&name)));
    }
}

fn below(
    name: &str,
    type_: &str,
    bound: Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let about = format!("minimum {name} usage per {type_} is {bound}");
    match (request, limit) {
        (None, _) => Some(format!("{about}.  No request is specified")),
        (Some(request), _) if *request < bound => Some(format!("{about}, but request is {request}")),
        (_, Some(limit)) if *limit < bound => Some(format!("{about}, but limit is {limit}")),
        _ => None,
    }
}

fn above(name: &str, type_: &str, bound: Quantity, amount: Option<&Quantity>, what: &str) -> Option<String> {
    let about = format!("maximum {name} usage per {type_} is {bound}");
    match amount {
        None => Some(format!("{about}.  No {what} is specified")),
        Some(amount) if *amount > bound => Some(format!("{about}, but {what} is {amount}")),
        _ => None,
    }
}

fn out_of_proportion(
    name: &str,
    type_: &str,
    most: Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let about = format!("{name} max limit to request ratio per {type_} is {most}");
    let Some(request) = request.filter(|amount| !amount.is_zero()) else {
        return Some(format!("{about}, but no request is specified or request is 0"));
    };
    let Some(limit) = limit.filter(|amount| !amount.is_zero()) else {
        return Some(format!("{about}, but no limit is specified or limit is 0"));
    };
    // In thousandths, so that amounts of any size can be compared without fractions.
    let ratio = limit.milli() as f64 / request.milli() as f64;
    (ratio > most.milli() as f64 / 1000.0).then(|| format!("{about}, but provided ratio is {ratio:.6}"))
}
