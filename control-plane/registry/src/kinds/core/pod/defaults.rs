//! Defaults of pods and pod templates.

use copepod_api::{pod::pull_policy::default_pull_policy, resource_quota};
use serde_json::{Value, json};

use crate::{
    json::{self, at, default, default_if_absent, each, find_number, find_text, object, set, text_at},
    validation::resource_names,
};

const MODE: i64 = 0o644;
const TOKEN_SECONDS: i64 = 3600;

pub fn pod_defaults(pod: &mut Value) {
    let Some(spec) = object(pod, "spec") else { return };
    pod_spec(spec);
    default(spec, "enableServiceLinks", true);
    let has_host_network = spec.get("hostNetwork").and_then(Value::as_bool) == Some(true);
    for list in ["initContainers", "containers"] {
        for container in each(spec, list) {
            requests_from_limits(container);
            for port in each(container, "ports").filter(|_| has_host_network) {
                if let Some(number) = find_number(port, "containerPort") {
                    default(port, "hostPort", number);
                }
            }
        }
    }
    // Templates get no such default: stored ones lack it, and their sets would no longer count as theirs.
    for source in each(spec, "volumes").filter_map(|volume| volume.get_mut("image")) {
        default(source, "pullPolicy", default_pull_policy(text_at(source, "reference")));
    }
    requests_of_pod(spec);
}

/// If a pod-level limit has no request, the request is the sum of the containers' requests, or else the limit
/// (KEP-2837).
fn requests_of_pod(spec: &mut Value) {
    let Some(limits) = at(spec, "resources.limits").as_object().cloned() else { return };
    if limits.is_empty() {
        return;
    }
    let asked = resource_quota::container_amounts(spec, "requests");
    let Some(requests) = object(spec, "resources").and_then(|resources| object(resources, "requests")) else { return };
    for (name, amount) in asked.iter().filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory")) {
        default(requests, name, amount.to_string());
    }
    for (name, limit) in limits {
        if matches!(&*name, "cpu" | "memory") || name.starts_with(resource_names::HUGE_PAGES) {
            default(requests, &name, limit);
        }
    }
}

/// `spec.template` of a workload.
pub fn template_defaults(spec: &mut Value) {
    if let Some(spec) = object(spec, "template").and_then(|template| object(template, "spec")) {
        pod_spec(spec);
    }
}

fn pod_spec(spec: &mut Value) {
    default(spec, "restartPolicy", "Always");
    default(spec, "dnsPolicy", "ClusterFirst");
    default(spec, "terminationGracePeriodSeconds", 30);
    if find_number(spec, "terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
        // The shortest possible grace period.
        set(spec, "terminationGracePeriodSeconds", 1);
    }
    default(spec, "securityContext", json!({}));
    default(spec, "schedulerName", "default-scheduler");
    // `serviceAccount` is the old name of `serviceAccountName`. Both are always shown.
    if let Some(account) =
        find_text(spec, "serviceAccountName").or_else(|| find_text(spec, "serviceAccount")).map(str::to_owned)
    {
        set(spec, "serviceAccountName", &*account);
        set(spec, "serviceAccount", account);
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        each(spec, list).for_each(container);
    }
    for one in each(spec, "volumes") {
        volume(one);
    }
}

fn container(container: &mut Value) {
    default(container, "terminationMessagePath", "/dev/termination-log");
    default(container, "terminationMessagePolicy", "File");
    default(container, "resources", json!({}));
    default(container, "imagePullPolicy", default_pull_policy(text_at(container, "image")));
    for port in each(container, "ports") {
        default(port, "protocol", "TCP");
    }
    for field in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(field).filter(|probe| probe.is_object()) {
            for (field, value) in
                [("timeoutSeconds", 1), ("periodSeconds", 10), ("successThreshold", 1), ("failureThreshold", 3)]
            {
                if find_number(probe, field).unwrap_or(0) == 0 {
                    set(probe, field, value);
                }
            }
            http_get(probe);
            if let Some(grpc) = probe.get_mut("grpc").filter(|grpc| grpc.is_object()) {
                default(grpc, "service", "");
            }
        }
    }
    if let Some(lifecycle) = container.get_mut("lifecycle") {
        for field in ["postStart", "preStop"] {
            if let Some(handler) = lifecycle.get_mut(field) {
                http_get(handler);
            }
        }
    }
    for variable in each(container, "env") {
        if let Some(source) = variable.get_mut("valueFrom") {
            reference(source);
        }
    }
}

fn http_get(handler: &mut Value) {
    if let Some(get) = handler.get_mut("httpGet").filter(|get| get.is_object()) {
        default(get, "path", "/");
        default(get, "scheme", "HTTP");
    }
}

fn volume(volume: &mut Value) {
    let sources = volume.as_object().map_or(0, |map| map.keys().filter(|key| *key != "name").count());
    if sources == 0 {
        set(volume, "emptyDir", json!({}));
    }
    for field in ["secret", "configMap", "projected", "downwardAPI"] {
        if let Some(source) = volume.get_mut(field).filter(|source| source.is_object()) {
            default(source, "defaultMode", MODE);
        }
    }
    source_defaults(volume);
    if let Some(spec) = json::find_mut(volume, "ephemeral.volumeClaimTemplate.spec") {
        default_if_absent(spec, "volumeMode", "Filesystem");
    }
    if let Some(source) = volume.get_mut("downwardAPI") {
        field_references(source);
    }
    if let Some(projected) = volume.get_mut("projected") {
        for source in each(projected, "sources") {
            if let Some(token) = source.get_mut("serviceAccountToken") {
                default(token, "expirationSeconds", TOKEN_SECONDS);
            }
            if let Some(downward) = source.get_mut("downwardAPI") {
                field_references(downward);
            }
        }
    }
}

/// Defaults of volume sources, for pods and PersistentVolumes.
const SOURCES: &[(&str, &[(&str, &str)])] = &[
    ("iscsi", &[("iscsiInterface", "default")]),
    ("rbd", &[("keyring", "/etc/ceph/keyring"), ("pool", "rbd"), ("user", "admin")]),
    ("scaleIO", &[("fsType", "xfs"), ("storageMode", "ThinProvisioned")]),
];

pub fn source_defaults(volume: &mut Value) {
    for (source, fields) in SOURCES {
        if let Some(source) = volume.get_mut(source).filter(|source| source.is_object()) {
            fields.iter().for_each(|(field, value)| default(source, field, *value));
        }
    }
    if let Some(disk) = volume.get_mut("azureDisk").and_then(Value::as_object_mut) {
        // An empty text is not defaulted: validation rejects it.
        for (field, value) in [("cachingMode", "ReadWrite"), ("fsType", "ext4"), ("kind", "Shared")] {
            disk.entry(field).or_insert(value.into());
        }
        disk.entry("readOnly").or_insert(false.into());
    }
    if let Some(path) = volume.get_mut("hostPath") {
        default_type(path);
    }
}

/// `type: ""` means that nothing is checked. It is always shown.
fn default_type(path: &mut Value) {
    if path.is_object() && path.get("type").is_none() {
        set(path, "type", "");
    }
}

fn field_references(source: &mut Value) {
    each(source, "items").for_each(reference);
}

/// A reference to a field of the pod, or to the resources of a container.
fn reference(source: &mut Value) {
    if let Some(field) = source.get_mut("fieldRef") {
        default(field, "apiVersion", "v1");
    }
    if let Some(resource) = source.get_mut("resourceFieldRef") {
        // Zero means one unit. Kubernetes always shows it.
        default(resource, "divisor", "0");
    }
}

/// A request that is absent defaults to the limit.
fn requests_from_limits(container: &mut Value) {
    let Some(limits) = at(container, "resources.limits").as_object().cloned() else { return };
    let Some(requests) = object(container, "resources").and_then(|resources| object(resources, "requests")) else {
        return;
    };
    for (name, limit) in limits {
        default(requests, &name, limit);
    }
}
