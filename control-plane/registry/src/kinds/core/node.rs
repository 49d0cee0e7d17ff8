//! Nodes.

use copepod_api::{
    Object, Request, Status, StatusResult, Subresource, Timestamp, from_value_strictly,
    node::machine_checks::PODS_CANNOT_START,
    reboots,
    resource::NODES,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::allocate;
use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind, wide_column},
    json::{self, at, find, find_text, list_at, map_at, text_at},
    validation::resource_names::is_native,
    write_txn::WriteTxn,
};

const PROXY: Subresource = Subresource::proxy(("", "v1", "NodeProxyOptions"));

const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Status", "string", "Whether the node is ready and schedulable."),
    column("Roles", "string", "The roles of the node."),
    AGE,
    column("Version", "string", "The Kubernetes version of the node's agent."),
    wide_column("Internal-IP", "The internal IP address."),
    wide_column("External-IP", "The external IP address."),
    wide_column("OS-Image", "The operating system."),
    wide_column("Kernel-Version", "The kernel version."),
    wide_column("Container-Runtime", "The container runtime and its version."),
    wide_column("Reboot", "Whether installed updates need a reboot."),
];

const ROLE: &str = "node-role.kubernetes.io/";

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<Node>(&[PROXY, STATUS]),
        Strategy {
            prepare: follow_extended_capacity,
            admit,
            validate_typed: |object, errors| {
                validate(&from_value_strictly::<Node>(object)?, errors);
                Ok(())
            },
            validate_update: |new, old, errors| {
                let path = FieldPath::root("spec");
                for field in ["podCIDR", "podCIDRs", "providerID"] {
                    let before = find(old, "spec").and_then(|spec| spec.get(field));
                    let now = find(new, "spec").and_then(|spec| spec.get(field));
                    // The cluster may get IPv6 later.
                    let lists = before.and_then(Value::as_array).zip(now.and_then(Value::as_array));
                    let has_gained = lists.is_some_and(|(before, now)| now.len() == 2 && now[..1] == before[..]);
                    if before.is_some() && before != now && !has_gained {
                        errors.forbidden(path.at(field), "node updates may not change it once it is set");
                    }
                }
            },
            fields: &[("spec.unschedulable", |object| {
                Some(at(object, "spec.unschedulable").as_bool().unwrap_or(false).to_string())
            })],
            columns: COLUMNS,
            cells,
            keeps_status: true,
            ..Strategy::DEFAULT
        },
    )
}

/// Makes an extended resource allocatable when a client changes only its capacity, as a kubelet would. Agents report both
/// amounts, which differ for unhealthy devices.
fn follow_extended_capacity(txn: &WriteTxn<'_>, request: &Request, node: &mut Value) {
    if request.user.is_part_of_cluster() {
        return;
    }
    let Some(old) = txn.get(&NODES, "", &request.target.name).map(|old| old.value()) else { return };
    let amount = |node: &Value, list: &str, name: &str| node["status"][list].get(name).cloned();
    let has_changed = |list: &str, name: &str| amount(node, list, name) != amount(old, list, name);
    let changes: Vec<(String, Option<Value>)> = (map_at(node, "status.capacity").chain(map_at(old, "status.capacity")))
        .filter(|(name, _)| !is_native(name) && has_changed("capacity", name) && !has_changed("allocatable", name))
        .map(|(name, _)| (name.to_owned(), amount(node, "capacity", name)))
        .collect();
    for (name, capacity) in changes {
        let allocatable = json::object(node, "status").and_then(|status| json::object(status, "allocatable"));
        match (allocatable, capacity) {
            (Some(allocatable), Some(capacity)) => json::set(allocatable, &name, capacity),
            (Some(allocatable), None) => json::remove(allocatable, &name),
            (None, _) => {}
        }
    }
}

/// Allocates a range of pod addresses when a node registers.
fn admit(txn: &mut WriteTxn<'_>, object: &mut Value) -> StatusResult<()> {
    let name = text_at(object, "metadata.name").to_owned();
    let refused = |why: String| Status::forbidden(&NODES, &name, why);
    match find_text(object, "spec.podCIDR").map(str::to_owned) {
        Some(cidr) => {
            if !allocate::is_free_node_range(txn, &cidr) {
                return Err(refused(format!("the pod CIDR {cidr} belongs to another node")));
            }
        }
        None => {
            // A node without a range is accepted, as in Kubernetes. Its agent reports that it waits for one.
            let Some(range) = allocate::node_range(txn) else { return Ok(()) };
            if let Some(spec) = json::object(object, "spec") {
                let ipv6 = txn.view.added_ranges().ipv6_pods.zip(copepod_api::cidr::parse_ipv4(&range));
                let ipv6 = ipv6.map(|(pods, range)| pods.range(range).to_string());
                json::set(spec, "podCIDRs", [range.clone()].into_iter().chain(ipv6).collect::<Vec<_>>());
                json::set(spec, "podCIDR", range);
            }
        }
    }
    Ok(())
}

fn validate(node: &Node, errors: &mut FieldErrors) {
    let path = FieldPath::root("spec");
    let path = path.at("taints");
    let mut seen = std::collections::BTreeSet::new();
    for (index, taint) in node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).enumerate() {
        let path = path.index(index);
        if let Err(why) = names::label_key(&taint.key) {
            errors.invalid(path.at("key"), &taint.key, &why);
        }
        if let Err(why) = names::label_value(taint.value.as_deref().unwrap_or_default()) {
            errors.invalid(path.at("value"), &taint.value, &why);
        }
        match &*taint.effect {
            "" => errors.required(path.at("effect"), ""),
            "NoSchedule" | "PreferNoSchedule" | "NoExecute" => {}
            other => errors.not_supported(path.at("effect"), other, &["NoSchedule", "PreferNoSchedule", "NoExecute"]),
        }
        if !seen.insert((&taint.key, &taint.effect)) {
            errors.duplicate(path, taint);
        }
    }
}

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let node = object.value();
    let address = |kind: &str| {
        list_at(node, "status.addresses")
            .iter()
            .find(|address| find_text(address, "type") == Some(kind))
            .and_then(|address| find_text(address, "address"))
            .unwrap_or("<none>")
    };
    let info = |field: &str, absent: &'static str| {
        json!(find_text(node, &format!("status.nodeInfo.{field}")).unwrap_or(absent))
    };
    vec![
        entry::name(object),
        json!(state(node)),
        json!(roles(object)),
        entry::age(object, now),
        info("kubeletVersion", ""),
        json!(address("InternalIP")),
        json!(address("ExternalIP")),
        info("osImage", "<unknown>"),
        info("kernelVersion", "<unknown>"),
        info("containerRuntimeVersion", "<unknown>"),
        json!(if reboots::is_required(node) { "required" } else { "<none>" }),
    ]
}

fn state(node: &Value) -> String {
    let ready =
        list_at(node, "status.conditions").iter().find(|condition| find_text(condition, "type") == Some("Ready"));
    let mut state = match ready.and_then(|condition| find_text(condition, "status")) {
        Some("True") => "Ready",
        Some(_) => "NotReady",
        None => "Unknown",
    }
    .to_owned();
    // Such a node is Ready and gets no new pods, which kubectl's own column would not show.
    for condition in list_at(node, "status.conditions").iter().filter(|condition| condition["status"] == "True") {
        let kind = find_text(condition, "type").unwrap_or_default();
        if ["AddressConflict", "AssignmentsNotApplied", "NetworkUnavailable", PODS_CANNOT_START].contains(&kind)
            || matches!(find_text(condition, "reason"), Some("AssignmentsNotStored" | "DiskFailing"))
        {
            state = format!("{state},{kind}");
        }
    }
    if at(node, "spec.unschedulable").as_bool() == Some(true) {
        state.push_str(",SchedulingDisabled");
    }
    state
}

fn roles(object: &Object) -> String {
    let roles: std::collections::BTreeSet<&str> = object
        .meta
        .labels
        .iter()
        .filter_map(|(key, value)| match key.strip_prefix(ROLE) {
            Some(role) if !role.is_empty() => Some(role),
            _ if key == "kubernetes.io/role" && !value.is_empty() => Some(value),
            _ => None,
        })
        .collect();
    match roles.is_empty() {
        true => "<none>".to_owned(),
        false => roles.into_iter().collect::<Vec<_>>().join(","),
    }
}
