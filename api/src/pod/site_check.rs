//! The check of a Compose site that has no health check.
//!
//! The readiness probe of such a site only connects to its port, but many servers listen long before they work. So the
//! pod's agent also requests the site's path, until that has passed once (`node-agent/pods/src/site_check.rs`). The
//! check is not in the pod template, where adding it would restart every site.

use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::status;

/// The annotation of a pod that is to replace ready pods with a new template, other than in a rollback.
pub const TAKEOVER_ANNOTATION: &str = "compose.copepod.io/takeover";

/// Followed by the name of a container: a condition that is `False` while the check fails, and `True` once it has passed.
pub(super) const CONDITION_PREFIX: &str = "site.copepod.io/";

pub fn is_takeover(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(TAKEOVER_ANNOTATION))
}

pub fn condition_type(container: &str) -> String {
    format!("{CONDITION_PREFIX}{container}")
}

/// Returns the containers that have passed the check.
pub fn passed(status: &PodStatus) -> impl Iterator<Item = &str> {
    let passed = status.conditions.iter().flatten().filter(|condition| condition.status == "True");
    passed.filter_map(|condition| condition.type_.strip_prefix(CONDITION_PREFIX))
}

/// A running container that is not ready because of the check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteCheckFailure<'a> {
    pub container: &'a str,
    /// The request, and the response or its absence.
    pub message: &'a str,
}

impl<'a> SiteCheckFailure<'a> {
    pub fn of(pod: &'a Pod) -> Option<SiteCheckFailure<'a>> {
        status::containers(pod).iter().filter(|it| status::is_running(it) && !it.ready).find_map(|container| {
            let condition = status::condition(pod, &condition_type(&container.name))?;
            let message = condition.message.as_deref().filter(|_| condition.status == "False")?;
            Some(SiteCheckFailure { container: &container.name, message })
        })
    }
}
