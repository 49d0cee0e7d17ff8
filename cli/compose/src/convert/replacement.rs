//! Which Deployments an apply gives new pods.
//!
//! The cluster adds defaults to a template, and others may add fields. So a difference counts only if it is certain.

use std::collections::BTreeSet;

use copepod_api::Quantity;
use serde_json::{Value, json};

use super::list;
use crate::ComposeObject;

/// The cluster rewrites these for a pushed image.
const PINNED_FIELDS: [&str; 2] = ["image", "imagePullPolicy"];

/// The names of the Deployments whose templates change in something other than an image.
pub(super) fn replaced_deployments(objects: &[ComposeObject], live: &[Value]) -> BTreeSet<String> {
    let made = objects.iter().map(|made| &made.object).filter(|made| made["kind"] == "Deployment");
    let is_replaced = |made: &&Value| {
        let is_it = |it: &&Value| it["kind"] == "Deployment" && it["metadata"]["name"] == made["metadata"]["name"];
        live.iter().find(is_it).is_some_and(|live| {
            !is_within(&made["spec"]["template"], &live["spec"]["template"])
                || containers(made).iter().any(|container| loses_a_field(container, live))
        })
    };
    made.filter(is_replaced).filter_map(|made| made["metadata"]["name"].as_str()).map(str::to_owned).collect()
}

pub(super) fn containers(workload: &Value) -> &[Value] {
    list(&super::pod_template(workload)["spec"]["containers"])
}

/// Whether the cluster has all that `made` says. It omits empty values, and has its own way to write a quantity.
fn is_within(made: &Value, live: &Value) -> bool {
    match made {
        Value::Null => true,
        Value::Object(fields) => {
            fields.iter().all(|(key, value)| PINNED_FIELDS.contains(&key.as_str()) || is_within(value, &live[key]))
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            items.iter().all(|item| list(live).iter().any(|other| is_within(item, other)))
        }
        Value::Array(_) => made == live,
        Value::Bool(flag) => *flag == live.as_bool().unwrap_or_default(),
        // Zero may stand for a default.
        Value::Number(_) => made == live || *made == 0,
        Value::String(text) => {
            let other = live.as_str().unwrap_or_default();
            let quantities = Quantity::parse(text).ok().zip(Quantity::parse(other).ok());
            text == other || quantities.is_some_and(|(own, other)| own <= other && other <= own)
        }
    }
}

/// Whether the last apply gave the container a field, or an item of a list, that it no longer has.
fn loses_a_field(container: &Value, deployment: &Value) -> bool {
    let is_ours = |it: &&Value| it["manager"] == "copepod" && it["operation"] == "Apply";
    let Some(ours) = list(&deployment["metadata"]["managedFields"]).iter().find(is_ours) else { return false };
    let Some(running) = containers(deployment).iter().find(|it| it["name"] == container["name"]) else { return false };
    let key = format!("k:{}", json!({"name": container["name"]}));
    let applied = &ours["fieldsV1"]["f:spec"]["f:template"]["f:spec"]["f:containers"][&key];
    applied.as_object().into_iter().flatten().any(|(key, below)| {
        let Some(field) = key.strip_prefix("f:") else { return false };
        let n_items = below.as_object().into_iter().flatten().filter(|(key, _)| key.starts_with("k:")).count();
        let is_set = !running[field].is_null() && running[field] != json!({});
        is_set && (container[field].is_null() || n_items > list(&container[field]).len())
    })
}
