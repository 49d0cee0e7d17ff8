//! Validates pods and pod templates, with the same rules for both. All errors are reported at once.
//!
//! Reasons and fields are those of Kubernetes, even where it names a field oddly, because programs look for them;
//! messages are shorter. The checks read the JSON directly, because decoding a pod costs more than all of them.

mod affinity;
mod containers;
mod environment;
mod ephemeral_containers;
mod operating_system;
mod probes_and_hooks;
mod projected_volumes;
mod resource_claims;
pub(crate) mod resources;
mod security_context;
mod spec;
mod topology_spread;
mod volume_mounts;
mod volumes;

use copepod_api::validation::field::{FieldErrors, FieldPath};
use serde_json::Value;

pub use self::{affinity::node_selector, spec::validate_toleration, volumes::source};
use crate::{
    json::{at, list_at, text_at},
    validation::object_meta,
};

pub fn validate(pod: &Value, errors: &mut FieldErrors) {
    let path = FieldPath::root("spec");
    spec::validate(at(pod, "spec"), Some(text_at(pod, "metadata.name")), &path, errors);
}

/// What only a new pod is rejected for.
pub fn validate_new(pod: &Value, errors: &mut FieldErrors) {
    if !list_at(pod, "spec.ephemeralContainers").is_empty() {
        errors.forbidden("spec.ephemeralContainers", "cannot be set on create");
    }
}

/// Validates the template of a workload that keeps its pods running.
pub fn validate_template(template: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    validate_any_template(template, path, &["Always"], errors);
    if !at(template, "spec.activeDeadlineSeconds").is_null() {
        let spec_path = path.at("spec");
        let why = "activeDeadlineSeconds in ReplicaSet is not Supported";
        errors.forbidden(spec_path.at("activeDeadlineSeconds"), why);
    }
}

/// Validates a pod template that has one of these restart policies.
pub fn validate_any_template(template: &Value, path: &FieldPath<'_>, policies: &[&str], errors: &mut FieldErrors) {
    if let Some(labels) = at(template, "metadata.labels").as_object() {
        object_meta::labels(labels, &path.at("labels"), errors);
    }
    if let Some(annotations) = at(template, "metadata.annotations").as_object() {
        object_meta::annotations(annotations, &path.at("annotations"), errors);
    }
    let spec_path = path.at("spec");
    let spec = at(template, "spec");
    spec::validate(spec, None, &spec_path, errors);
    if !list_at(spec, "ephemeralContainers").is_empty() {
        errors.forbidden(spec_path.at("ephemeralContainers"), "ephemeral containers not allowed in pod template");
    }
    let policy = text_at(spec, "restartPolicy");
    if !policy.is_empty() && !policies.contains(&policy) {
        errors.not_supported(spec_path.at("restartPolicy"), policy, policies);
    }
}

/// The number, if set, must be at least `least`.
fn at_least(value: &Value, field: &str, least: i64, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Some(number) = at(value, field).as_i64().filter(|number| *number < least) {
        errors.invalid(path.at(field), number, &format!("must be greater than or equal to {least}"));
    }
}

/// These fields must not be empty.
fn required(value: &Value, fields: &[&str], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for field in fields {
        let is_there = match at(value, field) {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(items) => !items.is_empty(),
            _ => true,
        };
        if !is_there {
            errors.required(path.at(field), "");
        }
    }
}
