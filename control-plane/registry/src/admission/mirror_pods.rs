//! Mirror pods: the API objects that show the static pods of a node.
//!
//! A mirror pod must not refer to other API objects: a node may read what its pods refer to, so it could gain access to
//! any Secret by creating a mirror pod that names it.

use copepod_api::{StatusResult, node::restriction::MIRROR_POD_ANNOTATION, resource::PODS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{find_text, list_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

/// Volumes that refer to no API object. All others, known or future, are assumed to refer to one.
const PLAIN_VOLUMES: &[&str] = &["downwardAPI", "emptyDir", "fc", "gitRepo", "hostPath", "image", "nfs"];

/// Sources of environment variables that refer to no API object.
const PLAIN_VALUES: &[&str] = &["fieldRef", "fileKeyRef", "resourceFieldRef"];

pub(super) fn is_mirror(pod: &Value) -> bool {
    !pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION].is_null()
}

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &Value) -> StatusResult<()> {
    if !write.is_new(&PODS) || !is_mirror(pod) {
        return Ok(());
    }
    match reference(&pod["spec"]) {
        None => Ok(()),
        Some((what, field)) => {
            Err(write.forbidden(pod, format!("a mirror pod may not reference {what}: spec.{field}")))
        }
    }
}

/// The first reference to an API object, and the field that has it.
fn reference(spec: &Value) -> Option<(&'static str, String)> {
    let account = ["serviceAccountName", "serviceAccount"].into_iter().find(|field| find_text(spec, field).is_some());
    if let Some(field) = account {
        return Some(("service accounts", field.to_owned()));
    }
    for (field, what) in [("imagePullSecrets", "secrets"), ("resourceClaims", "resource claims")] {
        if !list_at(spec, field).is_empty() {
            return Some((what, field.to_owned()));
        }
    }
    let volumes = list_at(spec, "volumes").iter().enumerate();
    volumes
        .filter_map(|(index, volume)| {
            in_volume(volume).map(|(what, field)| (what, format!("volumes[{index}].{field}")))
        })
        .chain(["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(|list| {
            let containers = list_at(spec, list).iter().enumerate();
            containers.filter_map(move |(index, container)| {
                in_environment(container).map(|(what, field)| (what, format!("{list}[{index}].{field}")))
            })
        }))
        .next()
}

fn in_volume(volume: &Value) -> Option<(&'static str, String)> {
    for (index, source) in list_at(volume, "projected.sources").iter().enumerate() {
        if let Some(field) = fields(source).find(|field| *field != "downwardAPI") {
            return Some((noun(field), format!("projected.sources[{index}].{field}")));
        }
    }
    let field =
        fields(volume).find(|field| !["name", "projected"].contains(field) && !PLAIN_VOLUMES.contains(field))?;
    Some((noun(field), field.to_owned()))
}

fn in_environment(container: &Value) -> Option<(&'static str, String)> {
    if let Some(field) = list_at(container, "envFrom").first().map(|from| fields(from).find(|field| *field != "prefix"))
    {
        return Some((noun(field.unwrap_or_default()), "envFrom[0]".to_owned()));
    }
    list_at(container, "env").iter().enumerate().find_map(|(index, variable)| {
        let field = fields(&variable["valueFrom"]).find(|field| !PLAIN_VALUES.contains(field))?;
        Some((noun(field), format!("env[{index}].valueFrom.{field}")))
    })
}

/// The fields that are not empty.
fn fields(value: &Value) -> impl Iterator<Item = &str> {
    let fields = value.as_object().into_iter().flatten();
    fields.filter(|(_, value)| !value.is_null()).map(|(field, _)| field.as_str())
}

fn noun(field: &str) -> &'static str {
    match field {
        "secret" | "secretRef" | "secretKeyRef" => "secrets",
        "configMap" | "configMapRef" | "configMapKeyRef" => "config maps",
        "persistentVolumeClaim" | "ephemeral" => "persistent volume claims",
        "serviceAccountToken" => "service accounts",
        _ => "API objects",
    }
}
