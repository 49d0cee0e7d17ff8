//! Previews: short-lived namespaces in which a pull request runs on a copy of a *parent* namespace's data.
//!
//! A pull request can edit every manifest, so nothing that it applies is trusted. The Namespace object says that it is a
//! preview, only the server writes that mark, and each safe default is derived from it.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition};
use serde::{Deserialize, Serialize};

use crate::{Meta, Timestamp};

/// The annotation with which a namespace allows previews. Its value is the domain of their hosts.
pub const DOMAIN_ANNOTATION: &str = "copepod.io/previews";

/// The label of a preview's Namespace, with the name of its parent. Servers copy it to the pods, because a node may
/// learn of a pod before its namespace, and may run it for longer.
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

/// The priority of a preview's pods.
pub const POD_PRIORITY: i32 = -1_000_000_000;

/// How long a preview lives after an apply.
pub const DEFAULT_LIFETIME: Duration = Duration::from_secs(3 * 24 * 3600);
pub const LIFETIME_MAX: Duration = Duration::from_secs(14 * 24 * 3600);

/// How many previews a parent may have.
pub const PREVIEWS_MAX: usize = 5;

/// The condition of a preview's PVC while it waits for the parent's data.
const COPY_CONDITION: &str = "Copying";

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

    /// Returns whether a host is `HOST` or `NAME-HOST`. Wildcards are not.
    pub fn has_host(&self, host: &str) -> bool {
        let is_name = |name: &str| crate::validation::names::dns_label(name).is_ok();
        let Some(prefix) = host.strip_suffix(self.host).filter(|_| !self.host.is_empty()) else { return false };
        prefix.is_empty() || prefix.strip_suffix('-').is_some_and(is_name)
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
    /// The parent's PVCs that have data. A PVC of the preview with one of these names begins as a copy.
    #[serde(default)]
    pub volumes: Vec<String>,
}

/// Why a PVC of a preview does not have the parent's data yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreviewCopyState {
    Running,
    /// The copy has failed for this reason. The next `PreviewRequest` starts it again.
    Failed(String),
}

impl PreviewCopyState {
    /// Returns `None` for a PVC that is bound, and for one that is no copy.
    pub fn of(claim: &PersistentVolumeClaim) -> Option<PreviewCopyState> {
        let condition = claim.status.as_ref()?.conditions.as_ref()?.iter().find(|it| it.type_ == COPY_CONDITION)?;
        if condition.status == "True" {
            return Some(PreviewCopyState::Running);
        }
        Some(PreviewCopyState::Failed(condition.message.clone().unwrap_or_default()))
    }

    pub fn condition(&self) -> PersistentVolumeClaimCondition {
        let (status, message) = match self {
            PreviewCopyState::Running => ("True", None),
            PreviewCopyState::Failed(why) => ("False", Some(why.clone())),
        };
        let type_ = COPY_CONDITION.to_owned();
        PersistentVolumeClaimCondition { type_, status: status.to_owned(), message, ..Default::default() }
    }
}

pub fn path(parent: &str, name: &str) -> String {
    format!("/copepod/v1/namespaces/{parent}/previews/{name}")
}

pub fn namespace_of(parent: &str, name: &str) -> String {
    format!("{parent}-{name}")
}
