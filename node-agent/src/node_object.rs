//! The Node object with which the agent registers.

use std::{collections::BTreeMap, fs};

use copepod_api::{
    Gate,
    json::set_field,
    node::{
        cloud_provider::{PROVIDED_NODE_IP, UNINITIALIZED_TAINT},
        mesh::OFFLINE_GRACE_ANNOTATION,
        restriction::{label_command, may_node_set_label},
    },
    persistent_volumes::QUOTAS_ANNOTATION,
    pulled_images::SHARES_IMAGES,
    pushed_images::KEEPS_IMAGES,
};
use copepod_binaries::running_build;
use copepod_host::{
    NodeInfo,
    machine::{BOOT_ID, MACHINE_ID, SYSTEM_ID, first_line},
};
use copepod_linux::user_namespace;
use copepod_volume_manager::quota;
use serde_json::{Value, json};

use crate::config::AgentConfig;

/// Tells the scheduler of the previous release that this agent admits pods under pressure. The value must be the
/// `kubeletVersion`.
const ADMITS_UNDER_PRESSURE: &str = "copepod.io/admits-under-pressure";

/// The Node object for the first message of a session, without its conditions (`node_conditions`).
pub fn node_object(config: &AgentConfig, node: &NodeInfo, runtime: &str) -> Value {
    let (arch, version) = (running_build().architecture.as_str(), running_build().kubelet_version());
    let mut labels = BTreeMap::from([
        ("kubernetes.io/hostname".to_owned(), config.name.clone()),
        ("kubernetes.io/os".to_owned(), "linux".to_owned()),
        ("kubernetes.io/arch".to_owned(), arch.to_owned()),
        ("beta.kubernetes.io/os".to_owned(), "linux".to_owned()),
        ("beta.kubernetes.io/arch".to_owned(), arch.to_owned()),
    ]);
    labels.extend(config.settings.labels.clone());
    for (label, value) in config.settings.labels.iter().filter(|(label, _)| !may_node_set_label(label)) {
        let how = label_command(&config.name, label, value);
        tracing::warn!(
            label,
            how,
            "a node may not set this label on itself; it joins without it, and an administrator can set it"
        );
    }
    let has_quotas = quota::is_enforced(&node.storage_dir());
    let external = config.settings.external_address.map(|address| address.to_string());
    let addresses = node.host_ips.iter().map(|ip| ("InternalIP", ip));
    let addresses = addresses.chain(external.iter().map(|ip| ("ExternalIP", ip))).chain([("Hostname", &config.name)]);
    let addresses: Vec<Value> = addresses.map(|(kind, address)| json!({"type": kind, "address": address})).collect();
    let host_ips = node.host_ips.join(",");
    let shares_images =
        (!node.is_simulated && !runtime.starts_with("hollow://")).then(|| config.settings.runtime_socket.is_none());
    let mut node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": config.name, "labels": labels, "annotations": {KEEPS_IMAGES: "true", QUOTAS_ANNOTATION: has_quotas.to_string()}},
        "spec": {"taints": config.settings.register_with_taints},
        "status": {
            "capacity": node.capacity, "allocatable": node.allocatable,
            "addresses": addresses,
            "nodeInfo": {
                "architecture": arch, "operatingSystem": "linux",
                "kernelVersion": first_line("/proc/sys/kernel/osrelease"),
                "bootID": first_line(BOOT_ID),
                "machineID": first_line(MACHINE_ID),
                "systemUUID": first_line(SYSTEM_ID),
                "osImage": os_image(),
                "containerRuntimeVersion": runtime,
                "kubeletVersion": version, "kubeProxyVersion": version,
            },
        },
    });
    set_field(
        &mut node,
        ["metadata", "annotations", OFFLINE_GRACE_ANNOTATION],
        config.settings.offline_grace_period.as_secs().to_string().into(),
    );
    if Gate::ImpliedCapabilities.is_needed() {
        set_field(&mut node, ["metadata", "annotations", ADMITS_UNDER_PRESSURE], json!(version));
    }
    if let Some(shares) = shares_images {
        set_field(&mut node, ["metadata", "annotations", SHARES_IMAGES], shares.to_string().into());
    }
    if config.settings.cloud_provider.is_some() {
        let own = config.settings.register_with_taints.iter().filter(|taint| taint.key != UNINITIALIZED_TAINT);
        let uninitialized = json!({"key": UNINITIALIZED_TAINT, "value": "true", "effect": "NoSchedule"});
        set_field(&mut node, ["spec", "taints"], own.map(|taint| json!(taint)).chain([uninitialized]).collect());
        set_field(&mut node, ["metadata", "annotations", PROVIDED_NODE_IP], host_ips.into());
    }
    if config.settings.runtime_socket.is_none() {
        let has_users = user_namespace::unsupported_reason().is_none();
        let features = json!({"recursiveReadOnlyMounts": true, "userNamespaces": has_users});
        let names = [String::new()].into_iter().chain(config.settings.handler_aliases());
        set_field(
            &mut node,
            ["status", "runtimeHandlers"],
            names.map(|name| json!({"name": name, "features": features})).collect(),
        );
        set_field(&mut node, ["status", "features"], json!({"supplementalGroupsPolicy": true}));
    }
    node
}

fn os_image() -> String {
    let text = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    line.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}
