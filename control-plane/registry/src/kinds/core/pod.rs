//! Pods.

mod binding;
mod defaults;
mod ephemeral_containers;
mod ephemeral_volume_claims;
mod eviction;
mod qos;
mod resize;
mod status;
mod table;
mod update_rules;
mod warnings;

use copepod_api::{Kind, Status, StatusResult, Subresource, node::restriction::MIRROR_POD_ANNOTATION, resource::PODS};
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

pub(crate) use crate::kinds::core::pod_validation::{node_selector, source, validate_any_template, validate_template};
pub(crate) use defaults::{source_defaults, template_defaults};
pub(crate) use warnings::{warn_about_spec_template, warn_about_template, warn_about_workload};

use crate::{
    KindEntry,
    entry::{STATUS, Strategy, field_text, kind},
    json::{self, at, find_number, find_text, list_at, text_at},
    write_txn::WriteTxn,
};

const BINDING: Subresource = Subresource::command("binding", ("", "v1", "Binding"));
const EVICTION: Subresource = Subresource::command("eviction", ("policy", "v1", "Eviction"));
const ATTACH: Subresource = Subresource::stream("attach", ("", "v1", "PodAttachOptions"));
const EXEC: Subresource = Subresource::stream("exec", ("", "v1", "PodExecOptions"));
const PORT_FORWARD: Subresource = Subresource::stream("portforward", ("", "v1", "PodPortForwardOptions"));
const PROXY: Subresource = Subresource::proxy(("", "v1", "PodProxyOptions"));
const EPHEMERAL_CONTAINERS: Subresource = Subresource::fields("ephemeralcontainers", &["get", "patch", "update"]);
const RESIZE: Subresource = Subresource::fields("resize", &["get", "patch", "update"]);
const LOG: Subresource = Subresource::fields("log", &["get"]);

pub(crate) fn pods() -> Kind {
    kind::<Pod>(&[ATTACH, BINDING, EPHEMERAL_CONTAINERS, EVICTION, EXEC, LOG, PORT_FORWARD, PROXY, RESIZE, STATUS])
}

pub fn entry() -> KindEntry {
    KindEntry::new(
        pods(),
        Strategy {
            default: defaults::pod_defaults,
            authorize: |_, _, new, old| stays_mirror(new, old),
            admit,
            validate: crate::kinds::core::pod_validation::validate,
            warn: warnings::warn_about_pod,
            validate_new: crate::kinds::core::pod_validation::validate_new,
            after_create: ephemeral_volume_claims::make,
            validate_update: update_rules::validate_update,
            complete_status: status::complete,
            validate_foreign_status: status::validate,
            terminating: eviction::mark_disrupted,
            partial: Some(&["nodeName", "schedulingGates", "terminationGracePeriodSeconds"]),
            grace: Some(grace),
            field_subresources: &[ephemeral_containers::OPENING, resize::OPENING],
            subresource_handlers: &[("binding", binding::bind), ("eviction", eviction::evict)],
            fields: &[
                ("spec.nodeName", |pod| field_text(pod, "spec.nodeName")),
                ("spec.restartPolicy", |pod| field_text(pod, "spec.restartPolicy")),
                ("spec.schedulerName", |pod| field_text(pod, "spec.schedulerName")),
                ("spec.serviceAccountName", |pod| field_text(pod, "spec.serviceAccountName")),
                ("spec.hostNetwork", |pod| Some(at(pod, "spec.hostNetwork").as_bool().unwrap_or(false).to_string())),
                ("status.phase", |pod| field_text(pod, "status.phase")),
                ("status.podIP", |pod| field_text(pod, "status.podIP")),
                ("status.podIPs", |pod| field_text(list_at(pod, "status.podIPs").first()?, "ip")),
                ("status.nominatedNodeName", |pod| field_text(pod, "status.nominatedNodeName")),
            ],
            columns: table::COLUMNS,
            cells: table::cells,
            cells_decode: false,
            generation: true,
            returns_deleted: true,
            ..Strategy::DEFAULT
        },
    )
}

/// The mirror annotation decides what a node may read, so it cannot be added, removed or changed.
fn stays_mirror(new: &Value, old: Option<&Value>) -> StatusResult<()> {
    let mark = |pod: &Value| pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION].clone();
    match old.is_none_or(|old| mark(old) == mark(new)) {
        true => Ok(()),
        false => {
            let why = format!("metadata.annotations[{MIRROR_POD_ANNOTATION}] may not be added, changed or removed");
            Err(Status::forbidden(&PODS, text_at(new, "metadata.name"), why))
        }
    }
}

/// Sets the initial status.
fn admit(txn: &mut WriteTxn<'_>, object: &mut Value) -> StatusResult<()> {
    let gated = !list_at(object, "spec.schedulingGates").is_empty();
    let mut status = json!({"phase": "Pending", "qosClass": qos::class(object)});
    if gated {
        status["conditions"] = json!([{
            "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
            "lastProbeTime": null,
            "lastTransitionTime": copepod_api::time::rfc3339(txn.now),
        }]);
        json::drop_nulls(&mut status);
    }
    json::set(object, "status", status);
    Ok(())
}

/// The grace period of a deletion. A pod that is not running on a node needs none.
fn grace(pod: &Value, wanted: Option<i64>) -> i64 {
    let ended = matches!(find_text(pod, "status.phase"), Some("Succeeded" | "Failed"));
    if find_text(pod, "spec.nodeName").is_none() || ended {
        return 0;
    }
    let grace = wanted.or_else(|| find_number(pod, "spec.terminationGracePeriodSeconds")).unwrap_or(0);
    // A negative grace period means the shortest possible. 0 would mean not to wait for the node.
    if grace < 0 { 1 } else { grace }
}

/// Sets a condition of the status. Its transition time changes only with its value.
pub(crate) fn set_condition(object: &mut Value, condition: Value, now: &str) {
    let kind = condition.get("type").cloned().unwrap_or_default();
    let Some(status) = json::object(object, "status") else { return };
    json::default(status, "conditions", json!([]));
    let Some(conditions) = status.get_mut("conditions").and_then(Value::as_array_mut) else { return };
    let before = conditions.iter().position(|known| known.get("type") == Some(&kind));
    let since = before
        .map(|index| &conditions[index])
        .filter(|known| known.get("status") == condition.get("status"))
        .and_then(|known| find_text(known, "lastTransitionTime"))
        .unwrap_or(now)
        .to_owned();
    let mut condition = condition;
    json::set(&mut condition, "lastTransitionTime", since);
    match before {
        Some(index) => conditions[index] = condition,
        None => conditions.push(condition),
    }
}
