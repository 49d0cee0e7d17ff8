//! Decides whether the size of a new local volume is enforced, for the binder and for admission.

use copepod_api::{
    Key, Object, Resource,
    json::{at, list_at, text_at},
    persistent_volumes::{NOMINAL_SIZE_LABEL, QUOTAS_ANNOTATION},
    resource::{NODES, RESOURCE_QUOTAS},
};
use serde_json::Value;

use crate::view::View;

/// The value of `LIMITED_ANNOTATION` while the claim's size is nominal.
pub const DEFERRED: &str = "deferred";

/// Returns the `LIMITED_ANNOTATION` of a new volume on a node.
pub fn initial_limit(view: &View, node: &str, namespace: &str, claim: &Value, class: &Object) -> Option<&'static str> {
    if !has_quotas(view, node) {
        return None;
    }

    match text_at(class.value(), "parameters.enforceSize") {
        "false" => None,
        "true" => Some("true"),
        _ if is_nominal(claim) == Some(true) && !has_storage_quota(view, namespace) => Some(DEFERRED),
        _ => Some("true"),
    }
}

/// Returns whether a claim still requests its nominal size, or `None` if it records none. Losing the record must not
/// limit a volume that has outgrown the size.
pub fn is_nominal(claim: &Value) -> Option<bool> {
    let nominal = at(claim, "metadata.labels")[NOMINAL_SIZE_LABEL].as_str()?;
    Some(nominal == text_at(claim, "spec.resources.requests.storage"))
}

/// Returns whether a node can enforce sizes.
pub fn has_quotas(view: &View, node: &str) -> bool {
    view.object(&Key::new(NODES, "", node))
        .is_some_and(|node| node.meta.annotations.get(QUOTAS_ANNOTATION) == Some("true"))
}

/// Returns whether an administrator limits the storage of a namespace, which a nominal size must not bypass.
fn has_storage_quota(view: &View, namespace: &str) -> bool {
    let has_quota = view.objects(&RESOURCE_QUOTAS, Some(namespace)).any(|quota| {
        let limits = at(quota.value(), "spec.hard").as_object();
        limits.is_some_and(|limits| limits.keys().any(|name| name.ends_with("requests.storage")))
    });
    let has_range = view.objects(&Resource::new("", "limitranges"), Some(namespace)).any(|range| {
        list_at(range.value(), "spec.limits").iter().any(|limit| limit["type"] == "PersistentVolumeClaim")
    });
    has_quota || has_range
}
