//! Mounts of volumes in containers, as directories, files or block devices.
//!
//! Kubernetes reports some errors of a mount at the whole list, and so does this module.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap,
    validation::field::{FieldErrors, FieldPath},
};
use serde_json::Value;

use super::{containers::PodReferences, volumes::relative_path};
use crate::json::{at, has, list_at, text_at};

const PROPAGATIONS: &[&str] = &["Bidirectional", "HostToContainer", "None"];
const RECURSIVE: &[&str] = &["Disabled", "Enabled", "IfPossible"];

pub fn validate(container: &Value, scene: &PodReferences<'_>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let places = |list: &str, field: &str| -> BTreeMap<&str, &str> {
        list_at(container, list).iter().map(|one| (text_at(one, "name"), text_at(one, field))).collect_map()
    };
    let (mounted, devices) = (places("volumeMounts", "mountPath"), places("volumeDevices", "devicePath"));
    let privileged = at(container, "securityContext.privileged") == true;
    mounts(list_at(container, "volumeMounts"), &devices, scene, privileged, &path.at("volumeMounts"), errors);
    device_list(list_at(container, "volumeDevices"), &mounted, scene, &path.at("volumeDevices"), errors);
}

fn mounts(
    mounts: &[Value],
    devices: &BTreeMap<&str, &str>,
    scene: &PodReferences<'_>,
    privileged: bool,
    list: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    let (mut seen, paths) = (BTreeSet::new(), devices.values().copied().collect::<BTreeSet<&str>>());
    for (index, mount) in mounts.iter().enumerate() {
        let path = list.index(index);
        let (name, target) = (text_at(mount, "name"), text_at(mount, "mountPath"));
        if name.is_empty() {
            errors.required(path.at("name"), "");
        }
        if !scene.volumes.contains_key(name) {
            errors.not_found(path.at("name"), name);
        }
        if target.is_empty() {
            errors.required(path.at("mountPath"), "");
        }
        if !seen.insert(target) {
            errors.invalid(path.at("mountPath"), target, "must be unique");
        }
        if devices.contains_key(name) {
            errors.invalid(path.at("name"), name, "must not already exist in volumeDevices");
        }
        if paths.contains(target) {
            errors.invalid(path.at("mountPath"), target, "must not already exist as a path in volumeDevices");
        }
        let (inner, expanded) = (text_at(mount, "subPath"), text_at(mount, "subPathExpr"));
        if !inner.is_empty() {
            relative_path(inner, list.at("subPath"), errors);
        }
        if !expanded.is_empty() {
            if !inner.is_empty() {
                errors.invalid(path.at("subPathExpr"), expanded, "subPathExpr and subPath are mutually exclusive");
            }
            relative_path(expanded, list.at("subPathExpr"), errors);
        }
        if has(mount, "mountPropagation") {
            let propagation = text_at(mount, "mountPropagation");
            let path = list.at("mountPropagation");
            if !PROPAGATIONS.contains(&propagation) {
                errors.not_supported(path, propagation, PROPAGATIONS);
            }
            if propagation == "Bidirectional" && !privileged {
                errors.forbidden(path, "Bidirectional mount propagation is available only to privileged containers");
            }
        }
        recursive(mount, &list.at("recursiveReadOnly"), errors);
    }
}

/// `recursiveReadOnly` requires that the mount itself is read-only, and that no mounts are propagated into it later.
fn recursive(mount: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    match text_at(mount, "recursiveReadOnly") {
        _ if !has(mount, "recursiveReadOnly") => {}
        "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if at(mount, "readOnly") != true {
                errors.forbidden(path, "may only be specified when readOnly is true");
            }
            if has(mount, "mountPropagation") && text_at(mount, "mountPropagation") != "None" {
                errors.forbidden(path, "may only be specified when mountPropagation is None or not specified");
            }
        }
        other => errors.not_supported(path, other, RECURSIVE),
    }
}

/// Validates the volumes that a container gets as block devices.
fn device_list(
    devices: &[Value],
    mounted: &BTreeMap<&str, &str>,
    scene: &PodReferences<'_>,
    list: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    let (mut seen, mut targets) = (BTreeSet::new(), BTreeSet::new());
    let paths: BTreeSet<&str> = mounted.values().copied().collect();
    for (index, device) in devices.iter().enumerate() {
        let path = list.index(index);
        let (name, target) = (text_at(device, "name"), text_at(device, "devicePath"));
        if name.is_empty() {
            errors.required(path.at("name"), "");
        } else if !seen.insert(name) {
            errors.invalid(path.at("name"), name, "must be unique");
        }
        match scene.volumes.get(name) {
            None => errors.not_found(path.at("name"), name),
            Some(source) if has(source, "persistentVolumeClaim") || has(source, "ephemeral") => {}
            Some(_) => {
                let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                errors.invalid(path.at("name"), name, why);
            }
        }
        if target.is_empty() {
            errors.required(path.at("devicePath"), "");
        }
        if targets.contains(target) {
            errors.invalid(path.at("devicePath"), target, "must be unique");
        }
        if target.split('/').any(|step| step == "..") {
            errors.invalid(path.at("devicePath"), target, "can not contain backsteps ('..')");
        } else {
            targets.insert(target);
        }
        if mounted.contains_key(name) {
            errors.invalid(path.at("name"), name, "must not already exist in volumeMounts");
        }
        if paths.contains(target) {
            errors.invalid(path.at("devicePath"), target, "must not already exist as a path in volumeMounts");
        }
    }
}
