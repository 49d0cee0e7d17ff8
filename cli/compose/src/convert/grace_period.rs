//! How long a container may take to stop.
//!
//! Docker's default is too short for a worker to finish its job. A longer one would slow every release of a program that
//! ignores SIGTERM, so the node gives the extra time only to a process that handles the signal.

use copepod_api::{compose::lifecycle::UNHANDLED_STOP_ANNOTATION, json::set_field};
use serde_json::{Value, json};

use super::{Pod, Project, replacement};
use crate::{Checked, tree::YamlNode};

const KEY: &str = "stop_grace_period";

/// Docker's default.
const DOCKER_SECONDS: u64 = 10;

/// The default of Kubernetes.
const HANDLED_SECONDS: u64 = 30;

/// Gives a pod the longest grace period of its services, as Docker would choose them.
pub(super) fn add(pod: &mut Pod, service: &YamlNode) -> Checked {
    let grace = &mut pod.spec["terminationGracePeriodSeconds"];
    *grace = json!(service.seconds_at(KEY)?.or(Some(DOCKER_SECONDS)).max(grace.as_u64()));
    Ok(())
}

/// Extends the default in a complete pod template. This alone never replaces a running pod.
pub(super) fn extend<'a>(project: &Project<'a>, service: &'a YamlNode, template: &mut Value) -> Checked {
    if project.options.is_portable || project.options.keeps_docker_grace_period {
        return Ok(());
    }
    for member in project.members(service) {
        if member.seconds_at(KEY)?.is_some() {
            return Ok(());
        }
    }

    let is_extended = |live: &&Value| live["metadata"]["annotations"][UNHANDLED_STOP_ANNOTATION].is_string();
    if replacement::live_templates(project, service).iter().any(is_extended)
        || replacement::gets_new_pods(project, service)
    {
        set_field(template, ["spec", "terminationGracePeriodSeconds"], json!(HANDLED_SECONDS));
        set_field(template, ["metadata", "annotations", UNHANDLED_STOP_ANNOTATION], json!(DOCKER_SECONDS.to_string()));
    }
    Ok(())
}
