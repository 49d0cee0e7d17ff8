//! Keeps the host name of a Compose single writer when a stored template without `LEVEL_ANNOTATION` is restored.
//!
//! Such a template has no stable host name, and programs such as RabbitMQ store their data under their host name.

use copepod_api::{
    Key,
    compose::{LEVEL_ANNOTATION, pod_template, stops_before_replacement},
    json::{at, each, find_mut, find_number, find_text, set_field},
    releases::ReleaseCause,
    resource::DEPLOYMENTS,
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::ownership::is_own_apply;

const HOSTNAME: &str = "spec.template.spec.hostname";

/// Returns the host name to add to the manifest, if any.
pub fn kept_host_name(view: &View, cause: ReleaseCause, key: &Key, manifest: &Value) -> Option<String> {
    if cause == ReleaseCause::Apply || key.resource != DEPLOYMENTS {
        return None;
    }

    let template = pod_template(manifest);
    let has_name = find_text(manifest, HOSTNAME).is_some() || at(template, "spec.hostNetwork").as_bool() == Some(true);
    if has_name || !is_old_writer(template) || find_number(manifest, "spec.replicas") > Some(1) {
        return None;
    }

    find_text(view.object(key)?.value(), HOSTNAME).map(str::to_owned)
}

/// Adds a host name to a manifest.
pub fn set(manifest: &mut Value, name: &str) {
    set_field(manifest, ["spec", "template", "spec", "hostname"], json!(name));

    // An automatic rollback restores the previous field managers. No apply could remove a name without a manager.
    let Some(metadata) = find_mut(manifest, "metadata") else { return };
    for entry in each(metadata, "managedFields").filter(|entry| is_own_apply(entry)) {
        set_field(entry, ["fieldsV1", "f:spec", "f:template", "f:spec", "f:hostname"], json!({}));
    }
}

/// Returns whether a pod template has no `LEVEL_ANNOTATION`, and belongs to a Compose service that writes to a volume.
pub fn is_old_writer(template: &Value) -> bool {
    stops_before_replacement(template) && at(template, "metadata.annotations").get(LEVEL_ANNOTATION).is_none()
}
