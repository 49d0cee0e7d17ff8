//! The Compose services that a ready pod needs, by its `depends_on`. Without them it usually answers with errors.

use copepod_api::{
    Object,
    compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL},
    k8s_openapi::api::core::v1::PodTemplateSpec,
    resource::{DAEMON_SETS, DEPLOYMENTS, PODS},
    stops::STOPPED,
};
use copepod_problems::{Cause, Finding};

use crate::{commands::target, inquiry::Inquiry, lost_volumes, pods};

/// Explains each of them that has pods, but no ready one or a lost volume. Services that run to their end do not count.
pub fn explain<'a>(inquiry: &mut Inquiry<'a>, pod: &'a Object) {
    let project = pod.meta.labels.get(PROJECT_LABEL);
    for dependency in pod.meta.annotations.get(DEPENDS_ON).unwrap_or_default().split_terminator(',') {
        let service = dependency.split_once('=').map_or(dependency, |(service, _)| service);
        let mut needed = inquiry.list(&PODS, pod.key.namespace());
        needed.retain(|it| {
            it.meta.labels.get(PROJECT_LABEL) == project
                && it.meta.labels.get(SERVICE_LABEL) == Some(service)
                && it.meta.controller().is_some_and(|owner| owner.kind != "Job")
                && !it.facts().has_ended()
        });
        if needed.iter().any(|it| it.facts().is_ready) {
            lost_volumes::explain(inquiry, &needed);
        } else {
            pods::explain_all(inquiry, needed);
        }
    }
}

/// Reports the services that a workload depends on, and that `copepod stop` has stopped.
pub fn explain_stopped<'a>(inquiry: &mut Inquiry<'a>, workload: &'a Object, template: &PodTemplateSpec) {
    let annotations = template.metadata.as_ref().and_then(|metadata| metadata.annotations.as_ref());
    let Some(needed) = annotations.and_then(|annotations| annotations.get(DEPENDS_ON)) else { return };

    for resource in [DEPLOYMENTS, DAEMON_SETS] {
        for other in inquiry.list(&resource, workload.key.namespace()) {
            if other.meta.annotations.contains_key(STOPPED)
                && other.meta.labels.get(PROJECT_LABEL) == workload.meta.labels.get(PROJECT_LABEL)
                && let Some(service) = other.meta.labels.get(SERVICE_LABEL)
                && needed.split(',').any(|dependency| dependency.split('=').next() == Some(service))
            {
                let finding =
                    Finding::new(Cause::Suspended, workload, format!("it depends on {service}, which is stopped"));
                inquiry.findings.push(finding.cure(format!("run `copepod start {}`", target(&other.key))));
            }
        }
    }
}
