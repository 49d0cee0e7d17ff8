//! Previews: short-lived namespaces in which a pull request runs on a copy of a *parent* namespace's data.
//!
//! A pull request can edit every manifest, so nothing that it applies is trusted. The Namespace object says that it is a
//! preview, only the server writes that mark, and each safe default is derived from it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Meta, Timestamp};

/// The annotation with which a namespace allows previews. Its value is the domain of their hosts.
pub const DOMAIN_ANNOTATION: &str = "copepod.io/previews";

/// The label of a preview's Namespace, with the name of its parent.
pub const PARENT_LABEL: &str = "copepod.io/preview-of";
/// The annotations of a preview's Namespace.
pub const HOST_ANNOTATION: &str = "copepod.io/preview-host";
pub const EXPIRY_ANNOTATION: &str = "copepod.io/preview-expires";

/// The user as whom the server creates and renews a preview.
pub const PREVIEW_WRITER: &str = "system:previews";

/// The name of two objects in the parent: the Secret with the password of its previews, and the NetworkPolicy with the
/// connections that they may open.
pub const SETTINGS_NAME: &str = "previews";
/// The key of the password in that Secret.
pub const PASSWORD_KEY: &str = "password";
/// The user name that goes with the password.
pub const VISITOR: &str = "preview";

/// The variable with a preview's host.
pub const HOST_VARIABLE: &str = "PREVIEW_HOST";

/// How long a preview lives after an apply.
pub const DEFAULT_LIFETIME: Duration = Duration::from_secs(3 * 24 * 3600);
pub const LIFETIME_MAX: Duration = Duration::from_secs(14 * 24 * 3600);

/// What the Namespace object of a preview says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviewMark<'a> {
    pub parent: &'a str,
    pub host: &'a str,
    pub expires_at: Option<Timestamp>,
}

impl<'a> PreviewMark<'a> {
    /// Returns `None` for an ordinary namespace.
    pub fn of(namespace: &'a Meta) -> Option<PreviewMark<'a>> {
        Some(PreviewMark {
            parent: namespace.labels.get(PARENT_LABEL)?,
            host: namespace.annotations.get(HOST_ANNOTATION).unwrap_or_default(),
            expires_at: namespace.annotations.get(EXPIRY_ANNOTATION).and_then(|at| at.parse().ok()),
        })
    }
}

/// The body of a POST to [`path`], which creates a preview or renews it. It may be repeated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreviewRequest {
    /// `DEFAULT_LIFETIME` if it is absent.
    pub lifetime_seconds: Option<u64>,
}

/// The response to a [`PreviewRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OpenedPreview {
    pub namespace: String,
    pub host: String,
    /// Whether this request has created the namespace.
    pub is_new: bool,
}

pub fn path(parent: &str, name: &str) -> String {
    format!("/copepod/v1/namespaces/{parent}/previews/{name}")
}

pub fn namespace_of(parent: &str, name: &str) -> String {
    format!("{parent}-{name}")
}
