//! The rights in a preview, which are derived from the permissions on `previews` in its parent.
//!
//! A preview has no bindings. So these rights end with the grant in the parent, last while the preview is being deleted,
//! and include nothing that could lift its confinement.

use crate::{AccessRequest, RequestAttributes};

/// For each verb on `previews` in the parent, the ClusterRoles that it gives in a preview.
pub(crate) const DERIVED_ROLES: [(&str, &[&str]); 2] =
    [("create", &["edit", "image-pusher", "system:preview-owner"]), ("get", &["view"])];

/// Returns the permission to do something with a preview of a parent.
pub fn preview_access<'a>(verb: &'a str, parent: &'a str, name: &'a str) -> AccessRequest<'a> {
    AccessRequest::Object(RequestAttributes {
        verb,
        group: "copepod.io",
        resource: "previews",
        namespace: parent,
        name,
        ..Default::default()
    })
}

/// Returns each parent and name of a preview that would have this namespace.
pub(crate) fn possible_previews(namespace: &str) -> impl Iterator<Item = (&str, &str)> {
    namespace.match_indices('-').map(|(at, _)| (&namespace[..at], &namespace[at + 1..]))
}
