//! Which fields of the built-in types are stored without an empty value. `go_form` has what clients see.
//!
//! Kubernetes stores typed structures, in which an empty list or map is the same as none, and so are `false`, 0 and an
//! empty text in most fields. Where they mean something (`replicas: 0`, `storageClassName: ""`), the field is kept.
//! The hashes of templates depend on these lists, so they must not change.

use serde_json::Value;

use super::{Node, ObjectNode};

/// Optional lists that are stored when they are empty.
const SHOWN: &[(&str, &str)] = &[
    ("discovery.v1.EndpointSlice", "endpoints"),
    ("discovery.v1.EndpointSlice", "ports"),
    ("core.v1.ProjectedVolumeSource", "sources"),
    ("rbac.v1.ClusterRole", "rules"),
    ("rbac.v1.Role", "rules"),
];

/// Fields of the types that people write most, in which `false`, 0 and an empty text mean the same as none.
const PLAIN: &[(&str, &[&str])] = &[
    ("meta.v1.ObjectMeta", &["generateName", "generation", "namespace", "resourceVersion", "selfLink", "uid"]),
    ("apps.v1.DaemonSetSpec", &["minReadySeconds"]),
    ("apps.v1.DeploymentSpec", &["minReadySeconds", "paused"]),
    ("apps.v1.ReplicaSetSpec", &["minReadySeconds"]),
    ("apps.v1.StatefulSetSpec", &["minReadySeconds"]),
    ("core.v1.Container", &["stdin", "stdinOnce", "tty", "workingDir"]),
    ("core.v1.ContainerPort", &["hostIP", "hostPort", "name"]),
    ("core.v1.EnvFromSource", &["prefix"]),
    ("core.v1.EnvVar", &["value"]),
    ("core.v1.EphemeralContainer", &["stdin", "stdinOnce", "targetContainerName", "tty", "workingDir"]),
    ("core.v1.HTTPGetAction", &["host"]),
    ("core.v1.LocalObjectReference", &["name"]),
    ("core.v1.NFSVolumeSource", &["readOnly"]),
    ("core.v1.PersistentVolumeClaimSpec", &["volumeName"]),
    ("core.v1.PersistentVolumeClaimVolumeSource", &["readOnly"]),
    (
        "core.v1.PodSpec",
        &[
            "hostIPC",
            "hostNetwork",
            "hostPID",
            "hostname",
            "nodeName",
            "priorityClassName",
            "serviceAccount",
            "serviceAccountName",
            "subdomain",
        ],
    ),
    ("core.v1.Probe", &["initialDelaySeconds"]),
    ("core.v1.ResourceFieldSelector", &["containerName"]),
    ("core.v1.SELinuxOptions", &["level", "role", "type", "user"]),
    ("core.v1.ServicePort", &["name", "nodePort"]),
    ("core.v1.ServiceSpec", &["externalName", "healthCheckNodePort", "loadBalancerIP", "publishNotReadyAddresses"]),
    ("core.v1.TCPSocketAction", &["host"]),
    ("core.v1.VolumeMount", &["readOnly", "subPath", "subPathExpr"]),
    ("networking.v1.IngressRule", &["host"]),
    ("networking.v1.IngressTLS", &["secretName"]),
    ("scheduling.v1.PriorityClass", &["description", "globalDefault"]),
];

/// Marks the fields of a definition with this name. `nodes` has the types of its fields.
pub fn mark(name: &str, definition: &Value, object: &mut ObjectNode, nodes: &[Node]) {
    let of_type = |known: &str| name.strip_suffix(known).is_some_and(|package| package.ends_with('.'));
    let plain = PLAIN.iter().find(|(known, _)| of_type(known)).map_or(&[][..], |(_, fields)| *fields);
    let required = definition["required"].as_array().map_or(&[][..], Vec::as_slice);
    for (field, slot) in &mut object.fields {
        let is_collection = match &nodes[slot.node as usize] {
            Node::List(_) => true,
            Node::Object(object) => object.fields.is_empty() && object.values.is_some(),
            _ => false,
        };
        let is_shown = || SHOWN.iter().any(|(known, list)| **list == **field && of_type(known));
        slot.is_required = required.iter().any(|name| name == &**field);
        slot.is_omitted_if_empty = match is_collection {
            true => !slot.is_required && !is_shown(),
            false => plain.contains(&&**field),
        };
    }
}

/// Whether it is an empty list, map or text, `false` or 0.
pub fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_on) => !is_on,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
