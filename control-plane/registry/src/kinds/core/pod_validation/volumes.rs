//! Volumes of pods. Tables list the sources and the fields that they require.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    persistent_volumes,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use serde_json::{Map, Value};

use super::{environment, projected_volumes, required};
use crate::{
    json::{at, has, list_at, map_at, text_at},
    kinds::core::persistentvolumeclaim as claim,
    validation::{
        field_checks::{one_of_at, parse_quantity, report_invalid},
        object_meta,
    },
};

/// The volume sources. If several are set, the first in this order is the volume, and the others are errors. The second
/// text is the name in errors, if it differs from the field's.
const SOURCES: &[(&str, &str)] = &[
    ("emptyDir", ""),
    ("hostPath", ""),
    ("gitRepo", ""),
    ("gcePersistentDisk", "persistentDisk"),
    ("awsElasticBlockStore", ""),
    ("secret", ""),
    ("nfs", ""),
    ("iscsi", ""),
    ("glusterfs", ""),
    ("flocker", ""),
    ("persistentVolumeClaim", ""),
    ("rbd", ""),
    ("cinder", ""),
    ("cephfs", ""),
    ("quobyte", ""),
    ("downwardAPI", ""),
    ("fc", ""),
    ("flexVolume", ""),
    ("configMap", ""),
    ("azureFile", ""),
    ("vsphereVolume", ""),
    ("photonPersistentDisk", ""),
    ("portworxVolume", ""),
    ("azureDisk", ""),
    ("storageos", ""),
    ("projected", ""),
    ("scaleIO", ""),
    ("local", ""),
    ("csi", ""),
    ("ephemeral", ""),
    ("image", ""),
];

/// Required fields.
const REQUIRED: &[(&str, &[&str])] = &[
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("configMap", &["name"]),
    ("nfs", &["server", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["monitors", "image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &["monitors"]),
    ("flexVolume", &["driver"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &["path"]),
    ("csi", &["driver"]),
    ("ephemeral", &["volumeClaimTemplate"]),
];

const HOST_PATHS: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

/// The metadata that a claim template may have.
const OF_TEMPLATES: &[&str] = &["annotations", "labels"];

const DRIVER_NAME_MAX: usize = 63;
const QUOBYTE_TENANT_MAX: usize = 64;

/// Returns the valid volumes: only these can be mounted.
pub fn validate<'a>(
    volumes: &'a [Value],
    pod: Option<&str>,
    path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) -> BTreeMap<&'a str, &'a Value> {
    let mut good = BTreeMap::new();
    let pod = pod.filter(|name| !name.is_empty());
    let ephemeral = volumes.iter().filter(|volume| has(volume, "ephemeral"));
    let own: BTreeSet<String> = ephemeral
        .filter_map(|volume| Some(persistent_volumes::ephemeral_claim_name(pod?, text_at(volume, "name"))))
        .collect();
    for (index, volume) in volumes.iter().enumerate() {
        let path = path.index(index);
        let mut found = FieldErrors::default();
        source(volume, pod, &path, &mut found);
        let name = text_at(volume, "name");
        match name {
            "" => found.required(path.at("name"), ""),
            name => report_invalid(names::dns_label(name), name, path.at("name"), &mut found),
        }
        if good.contains_key(name) {
            found.duplicate(path.at("name"), name);
        }
        if found.is_empty() {
            good.insert(name, volume);
        }
        errors.merge(found);
        let claim = text_at(volume, "persistentVolumeClaim.claimName");
        if own.contains(claim) {
            let why = "must not reference a PVC that gets created for an ephemeral volume";
            errors.invalid(path.at("persistentVolumeClaim").at("claimName"), claim, why);
        }
    }
    good
}

/// Validates the source of a pod's volume or of a PersistentVolume, whose spec has the source among its fields.
pub fn source(volume: &Value, pod: Option<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut stated = SOURCES.iter().filter(|(source, _)| has(volume, source));
    let Some((source, shown)) = stated.next() else { return errors.required(path, "must specify a volume type") };
    for (other, _) in stated {
        errors.forbidden(path.at(other), "may not specify more than 1 volume type");
    }
    let value = at(volume, source);
    let own = path.at(if shown.is_empty() { source } else { shown });
    if let Some((_, fields)) = REQUIRED.iter().find(|(known, _)| known == source) {
        required(value, fields, &own, errors);
    }
    match *source {
        "emptyDir" if parse_quantity(at(value, "sizeLimit")).is_ok_and(|limit| limit.is_negative()) => {
            errors.forbidden(own.at("sizeLimit"), "SizeLimit field must be a valid resource quantity");
        }
        "hostPath" => host_path(value, &own, errors),
        "local" if text_at(value, "path").split('/').any(|step| step == "..") => {
            errors.invalid(own.at("path"), text_at(value, "path"), "must not contain '..'");
        }
        "gitRepo" => relative_path(text_at(value, "directory"), own.at("directory"), errors),
        "gcePersistentDisk" | "awsElasticBlockStore" => in_a_byte(value, "partition", &own, errors),
        "secret" | "configMap" => {
            mode(value, "defaultMode", &own, errors);
            items(value, &own, errors);
        }
        "downwardAPI" => {
            mode(value, "defaultMode", &own, errors);
            for file in list_at(value, "items") {
                downward_file(file, &own, errors);
            }
        }
        "nfs" if !text_at(value, "path").starts_with('/') => {
            errors.invalid(own.at("path"), text_at(value, "path"), "must be an absolute path");
        }
        "iscsi" => iscsi(value, &own, errors),
        "flocker" => flocker(value, &own, errors),
        "cinder" | "storageos" => {
            if has(value, "secretRef") {
                required(at(value, "secretRef"), &["name"], &own.at("secretRef"), errors);
            }
            for field in ["volumeName", "volumeNamespace"].into_iter().filter(|_| *source == "storageos") {
                let name = text_at(value, field);
                if !name.is_empty() {
                    report_invalid(names::dns_label(name), name, own.at(field), errors);
                }
            }
        }
        "quobyte" => quobyte(value, &own, errors),
        "fc" => fibre_channel(value, &own, errors),
        "flexVolume" => flex_options(value, &own, errors),
        "azureDisk" => azure_disk(value, &own, errors),
        "projected" => projected_volumes::validate(value, &own, errors),
        "csi" => csi(value, &own, errors),
        "image" => {
            // A template may leave the image to whoever makes its pods.
            if pod.is_some() {
                required(value, &["reference"], &own, errors);
            }
            if !text_at(value, "pullPolicy").is_empty() {
                one_of_at(value, "pullPolicy", own.at("pullPolicy"), &["Always", "IfNotPresent", "Never"], errors);
            }
        }
        "ephemeral" => ephemeral(value, volume, pod, path, errors),
        _ => {}
    }
}

fn host_path(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    match text_at(value, "path") {
        "" => return errors.required(path.at("path"), ""),
        host if host.split('/').any(|step| step == "..") => {
            errors.invalid(path.at("path"), host, "must not contain '..'");
        }
        _ => {}
    }
    one_of_at(value, "type", path.at("type"), HOST_PATHS, errors);
}

/// Validates a file mode, which is a decimal number in JSON.
pub fn mode(value: &Value, field: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Some(mode) = at(value, field).as_i64().filter(|mode| !(0..=0o777).contains(mode)) {
        let why = "must be a number between 0 and 0777 (octal), both inclusive";
        errors.invalid(path.at(field), mode, why);
    }
}

fn in_a_byte(value: &Value, field: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Some(number) = at(value, field).as_i64().filter(|number| !(0..=255).contains(number)) {
        errors.invalid(path.at(field), number, "must be between 0 and 255, inclusive");
    }
}

/// Validates a list of keys and the file paths that they are written to.
pub fn items(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, item) in list_at(value, "items").iter().enumerate() {
        let path = path.at("items");
        let path = path.index(index);
        required(item, &["key", "path"], &path, errors);
        inner_path(text_at(item, "path"), path.at("path"), errors);
        mode(item, "mode", &path, errors);
    }
}

/// Validates a file with a field of the pod. Kubernetes does not report its index in the list.
pub fn downward_file(file: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    required(file, &["path"], path, errors);
    inner_path(text_at(file, "path"), path.at("path"), errors);
    match (has(file, "fieldRef"), has(file, "resourceFieldRef")) {
        (false, false) => errors.required(path, "one of fieldRef and resourceFieldRef is required"),
        (false, true) => {
            environment::resource(at(file, "resourceFieldRef"), true, &path.at("resourceFieldRef"), errors)
        }
        (true, has_both) => {
            environment::field(at(file, "fieldRef"), environment::IN_FILES, &path.at("fieldRef"), errors);
            if has_both {
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.invalid(path, "resource", why);
            }
        }
    }
    mode(file, "mode", path, errors);
}

/// The path must be relative and must not lead out of its directory.
pub fn relative_path(inner: &str, path: FieldPath<'_>, errors: &mut FieldErrors) {
    if inner.starts_with('/') {
        errors.invalid(path, inner, "must be a relative path");
    }
    if inner.split('/').any(|step| step == "..") {
        errors.invalid(path, inner, "must not contain '..'");
    }
}

/// The same, and the path must not begin with two dots: the node uses such names.
pub fn inner_path(inner: &str, path: FieldPath<'_>, errors: &mut FieldErrors) {
    relative_path(inner, path, errors);
    if inner.starts_with("..") && inner != ".." && !inner.starts_with("../") {
        errors.invalid(path, inner, "must not start with '..'");
    }
}

fn iscsi(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for field in ["iqn", "initiatorName"] {
        let name = text_at(value, field);
        if (!name.is_empty() || field != "iqn" && has(value, field)) && !is_iscsi_name(name) {
            errors.invalid(
                path.at(field),
                name,
                "must be valid format starting with iqn, eui, or naa (iqn.2001-04.com.example:disk)",
            );
        }
    }
    in_a_byte(value, "lun", path, errors);
    let asks_for_login = ["chapAuthDiscovery", "chapAuthSession"].iter().any(|field| at(value, field) == true);
    if asks_for_login && !has(value, "secretRef") {
        errors.required(path.at("secretRef"), "");
    }
}

/// The three forms of RFC 3720 and RFC 3980.
fn is_iscsi_name(name: &str) -> bool {
    let is_code =
        |code: &str, length: usize| code.len() == length && code.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_digits = |text: &str, length: usize| text.len() == length && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_qualified = |rest: &str| {
        let ((year, month), (domain, own)) =
            rest.split_once('.').and_then(|(date, rest)| date.split_once('-').zip(rest.split_once(':')))?;
        let is_domain =
            !domain.is_empty() && domain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        let is_own =
            !own.is_empty() && !own.contains(|letter: char| letter.is_whitespace() || ",;*&$|".contains(letter));
        Some(is_digits(year, 4) && is_digits(month, 2) && is_domain && is_own)
    };
    match name.split_once('.') {
        Some(("iqn", rest)) => is_qualified(rest) == Some(true),
        Some(("eui", code)) => is_code(code, 16),
        Some(("naa", code)) => is_code(code, 32),
        _ => false,
    }
}

fn flocker(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let name = text_at(value, "datasetName");
    match (name.is_empty(), text_at(value, "datasetUUID").is_empty()) {
        (true, true) => errors.required(path, "one of datasetName and datasetUUID is required"),
        (false, false) => {
            errors.invalid(path, "resource", "datasetName and datasetUUID can not be specified simultaneously");
        }
        _ => {}
    }
    if name.contains('/') {
        errors.invalid(path.at("datasetName"), name, "must not contain '/'");
    }
}

fn quobyte(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let why = "must be a host:port pair or multiple pairs separated by commas";
    match text_at(value, "registry") {
        "" => errors.required(path.at("registry"), why),
        registry => {
            for _ in registry.split(',').filter(|pair| !pair.contains(':')) {
                errors.invalid(path.at("registry"), registry, why);
            }
        }
    }
    required(value, &["volume"], path, errors);
    if text_at(value, "tenant").len() > QUOBYTE_TENANT_MAX {
        errors.required(
            path.at("tenant"),
            &format!("must be a UUID and may not exceed a length of {QUOBYTE_TENANT_MAX} characters"),
        );
    }
}

fn fibre_channel(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let (targets, ids) = (list_at(value, "targetWWNs"), list_at(value, "wwids"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => {
            errors.required(path.at("targetWWNs"), "must specify either targetWWNs or wwids, but not both");
        }
        (false, false) => {
            let why = "targetWWNs and wwids can not be specified simultaneously";
            errors.invalid(path.at("targetWWNs"), targets, why);
        }
        _ => {}
    }
    if !targets.is_empty() {
        match has(value, "lun") {
            false => errors.required(path.at("lun"), "lun is required if targetWWNs is specified"),
            true => in_a_byte(value, "lun", path, errors),
        }
    }
}

fn flex_options(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (option, _) in map_at(value, "options") {
        let namespace = option.split_once('/').map_or(option, |(namespace, _)| namespace).to_lowercase();
        if ["kubernetes.io", "k8s.io"].iter().any(|own| namespace == *own || namespace.ends_with(&format!(".{own}"))) {
            let why = "kubernetes.io and k8s.io namespaces are reserved";
            errors.invalid(path.at("options").key(option), option, why);
        }
    }
}

fn azure_disk(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    one_of_at(value, "cachingMode", path.at("cachingMode"), &["None", "ReadOnly", "ReadWrite"], errors);
    one_of_at(value, "kind", path.at("kind"), &["Dedicated", "Managed", "Shared"], errors);
    let (kind, uri) = (text_at(value, "kind"), text_at(value, "diskURI"));
    let start = if kind == "Managed" { "/subscriptions/" } else { "https://" };
    if has(value, "kind") && !uri.starts_with(start) {
        errors.not_supported(path.at("diskURI"), uri, &[start]);
    }
}

fn csi(value: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    driver(text_at(value, "driver"), path.at("driver"), errors);
    if has(value, "nodePublishSecretRef") {
        match text_at(value, "nodePublishSecretRef.name") {
            "" => errors.required(path.at("nodePublishSecretRef").at("name"), ""),
            name => report_invalid(names::dns_subdomain(name), name, path.at("name"), errors),
        }
    }
}

/// Validates the name of a storage driver. The caller has checked that it is set.
pub fn driver(name: &str, path: FieldPath<'_>, errors: &mut FieldErrors) {
    if name.len() > DRIVER_NAME_MAX {
        errors.too_long(path, DRIVER_NAME_MAX);
    }
    report_invalid(names::dns_subdomain(&name.to_lowercase()), name, path, errors);
}

/// Validates a volume with a claim of its own.
fn ephemeral(value: &Value, volume: &Value, pod: Option<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let own = path.at("ephemeral");
    if has(value, "volumeClaimTemplate") {
        let (template, path) = (at(value, "volumeClaimTemplate"), own.at("volumeClaimTemplate"));
        template_metadata(at(template, "metadata").as_object(), &path.at("metadata"), errors);
        claim::spec(at(template, "spec"), &path.at("spec"), errors);
    }
    let name = text_at(volume, "name");
    if let Some(pod) = pod.filter(|_| !name.is_empty()) {
        let claim = persistent_volumes::ephemeral_claim_name(pod, name);
        if let Err(why) = names::dns_subdomain(&claim) {
            errors.invalid(path.at("name"), name, &format!("PVC name \"{claim}\": {why}"));
        }
    }
}

fn template_metadata(metadata: Option<&Map<String, Value>>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let Some(metadata) = metadata else { return };
    if let Some(annotations) = metadata.get("annotations").and_then(Value::as_object) {
        object_meta::annotations(annotations, &path.at("annotations"), errors);
    }
    if let Some(labels) = metadata.get("labels").and_then(Value::as_object) {
        object_meta::labels(labels, &path.at("labels"), errors);
    }
    for (field, value) in metadata.iter().filter(|(field, _)| !OF_TEMPLATES.contains(&field.as_str())) {
        let is_empty = value.is_null() || value == "" || field == "generation" && value == 0;
        if !is_empty {
            errors.forbidden(path.at(field), "cannot be set");
        }
    }
}
