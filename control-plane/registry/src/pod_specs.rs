//! Locates the pod spec in pods and workloads.

use copepod_api::{
    Resource,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, STATEFUL_SETS},
};

pub(crate) fn pod_spec_path(resource: &Resource) -> Option<&'static str> {
    if *resource == PODS {
        return Some("spec");
    }
    if *resource == CRON_JOBS {
        return Some("spec.jobTemplate.spec.template.spec");
    }
    [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS, DAEMON_SETS, JOBS].contains(resource).then_some("spec.template.spec")
}
