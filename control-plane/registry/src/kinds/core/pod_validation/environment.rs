//! Environment variables, and references to fields of the pod.

use copepod_api::{
    Quantity,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use serde_json::Value;

use super::{containers::PodReferences, required, volumes::inner_path};
use crate::{
    json::{at, has, list_at, text_at},
    validation::{
        field_checks::{parse_quantity, report_invalid},
        object_meta::as_prefix,
    },
};

const IN_VARIABLES: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

pub const IN_FILES: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// Fields that exist but are not supported in this place.
const ELSEWHERE: &[&str] = &["spec.restartPolicy", "spec.schedulerName", "status.phase"];

const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const OF_PROCESSORS: &[&str] = &["1m", "1"];
const OF_BYTES: &[&str] = &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

pub fn validate(container: &Value, scene: &PodReferences<'_>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, variable) in list_at(container, "env").iter().enumerate() {
        let path = path.at("env");
        let path = path.index(index);
        match text_at(variable, "name") {
            "" => errors.required(path.at("name"), ""),
            name => report_invalid(names::env_var(name), name, path.at("name"), errors),
        }
        if has(variable, "valueFrom") {
            value_from(variable, scene, &path.at("valueFrom"), errors);
        }
    }
    let path = path.at("envFrom");
    for (index, source) in list_at(container, "envFrom").iter().enumerate() {
        all_of(source, &path, index, errors);
    }
}

fn value_from(variable: &Value, scene: &PodReferences<'_>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let from = at(variable, "valueFrom");
    let mut sources = 0;
    for source in ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"] {
        if !has(from, source) {
            continue;
        }
        sources += 1;
        let (value, path) = (at(from, source), path.at(source));
        match source {
            "fieldRef" => field(value, IN_VARIABLES, &path, errors),
            "resourceFieldRef" => resource(value, false, &path, errors),
            "fileKeyRef" => key_of_file(value, scene, &path, errors),
            _ => key(value, &path, errors),
        }
    }
    match sources {
        0 => errors.invalid(
            path,
            "",
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        ),
        _ if !text_at(variable, "value").is_empty() => {
            errors.invalid(path, "", "may not be specified when `value` is not empty");
        }
        1 => {}
        _ => errors.invalid(path, "", "may not have more than one field specified at a time"),
    }
}

/// Validates a reference to a key of a ConfigMap or Secret.
fn key(reference: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let name = text_at(reference, "name");
    report_invalid(names::dns_subdomain(name), name, path.at("name"), errors);
    match text_at(reference, "key") {
        "" => errors.required(path.at("key"), ""),
        key => report_invalid(names::config_key(key), key, path.at("key"), errors),
    }
}

/// Validates a reference to a variable in a file that an earlier container has written (KEP-3721).
fn key_of_file(reference: &Value, scene: &PodReferences<'_>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    required(reference, &["volumeName", "path", "key"], path, errors);
    let volume = text_at(reference, "volumeName");
    if !volume.is_empty() {
        report_invalid(names::dns_label(volume), volume, path.at("volumeName"), errors);
    }
    match scene.volumes.get(volume) {
        None => errors.not_found(path.at("volumeName"), volume),
        Some(source) if !has(source, "emptyDir") => {
            errors.invalid(path.at("volumeName"), volume, "must be a volume of the type emptyDir");
        }
        Some(_) => {}
    }
    let (file, key) = (text_at(reference, "path"), text_at(reference, "key"));
    if !file.is_empty() {
        inner_path(file, path.at("path"), errors);
    }
    if !key.is_empty() {
        report_invalid(names::env_var(key), key, path.at("key"), errors);
    }
}

/// Validates a reference to all keys of a ConfigMap or Secret. Kubernetes reports a missing or second source at the
/// whole list.
fn all_of(source: &Value, path: &FieldPath<'_>, index: usize, errors: &mut FieldErrors) {
    let own = path.index(index);
    let prefix = text_at(source, "prefix");
    if !prefix.is_empty() {
        report_invalid(names::env_var(prefix), prefix, own.at("prefix"), errors);
    }
    let mut sources = 0;
    for field in ["configMapRef", "secretRef"].into_iter().filter(|field| has(source, field)) {
        sources += 1;
        let path = own.at(field);
        match text_at(at(source, field), "name") {
            "" => errors.required(path.at("name"), ""),
            // Kubernetes checks it as a prefix of a name.
            name => report_invalid(names::dns_subdomain(&as_prefix(name)), name, path.at("name"), errors),
        }
    }
    match sources {
        1 => {}
        0 => errors.invalid(path, "", "must specify one of: `configMapRef` or `secretRef`"),
        _ => errors.invalid(path, "", "may not have more than one field specified at a time"),
    }
}

/// Validates a reference to a field of the pod, for a variable or a file.
pub fn field(reference: &Value, supported: &[&str], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let (version, field) = (text_at(reference, "apiVersion"), text_at(reference, "fieldPath"));
    if version.is_empty() {
        return errors.required(path.at("apiVersion"), "");
    }
    if field.is_empty() {
        return errors.required(path.at("fieldPath"), "");
    }
    if version != "v1" {
        let why = format!("error converting fieldPath: unsupported pod version: {version}");
        return errors.invalid(path.at("fieldPath"), field, &why);
    }
    let subscripted = field.strip_suffix("']").and_then(|field| field.split_once("['"));
    match subscripted {
        Some(("metadata.annotations", key)) => {
            report_invalid(names::qualified_name(&key.to_lowercase()), key, path, errors)
        }
        Some(("metadata.labels", key)) => report_invalid(names::qualified_name(key), key, path, errors),
        Some(_) => {
            errors.invalid(path.at("fieldPath"), field, "error converting fieldPath: field does not support subscript")
        }
        None if supported.contains(&field) => {}
        None if [IN_VARIABLES, IN_FILES, ELSEWHERE].iter().any(|known| known.contains(&field)) => {
            errors.not_supported(path.at("fieldPath"), field, supported);
        }
        None => errors.invalid(path.at("fieldPath"), field, "error converting fieldPath: field label not supported"),
    }
}

/// Validates a reference to a container's requests or limits. A file must name the container.
pub fn resource(reference: &Value, is_file: bool, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let name = text_at(reference, "resource");
    let is_huge = ["limits.hugepages-", "requests.hugepages-"].iter().any(|start| name.starts_with(start));
    if is_file && text_at(reference, "containerName").is_empty() {
        errors.required(path.at("containerName"), "");
    } else if name.is_empty() {
        errors.required(path.at("resource"), "");
    } else if !RESOURCES.contains(&name) && !is_huge {
        errors.not_supported(path.at("resource"), name, RESOURCES);
    }
    let divisor = parse_quantity(at(reference, "divisor")).unwrap_or_else(|_| Quantity::from_value(0));
    let known = match name {
        "limits.cpu" | "requests.cpu" => OF_PROCESSORS,
        _ if RESOURCES.contains(&name) || is_huge => OF_BYTES,
        _ => return,
    };
    if !divisor.is_zero() && !known.contains(&&*divisor.to_string()) {
        errors.invalid(path.at("divisor"), name, &format!("only divisor's values {} are supported", known.join(", ")));
    }
}
