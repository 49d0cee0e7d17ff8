//! The workloads that a Service may select, to tell one that is stopped from one that is broken.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    resource::{DAEMON_SETS, DEPLOYMENTS, STATEFUL_SETS},
    stops::STOPPED,
};
use copepod_store::View;
use serde::Deserialize;

pub struct ScalableWorkload<'a> {
    pub object: &'a Object,
    /// It is stopped or scaled to zero, by somebody or by an autoscaler.
    pub is_stopped: bool,
    /// How many pods it should have.
    pub replicas: usize,
    pod_labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Head {
    spec: Spec,
    status: Option<Status>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    desired_number_scheduled: Option<usize>,
}

#[derive(Deserialize)]
struct Spec {
    replicas: Option<usize>,
    template: Template,
}

#[derive(Deserialize)]
struct Template {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    labels: BTreeMap<String, String>,
}

impl<'a> ScalableWorkload<'a> {
    pub fn all_in(view: &'a View, namespace: &'a str) -> Vec<ScalableWorkload<'a>> {
        let kinds = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].into_iter();
        let objects = kinds.flat_map(|kind| view.objects(&kind, Some(namespace)));
        objects.filter_map(|object| ScalableWorkload::of(object)).collect()
    }

    /// Returns `None` for an object without a pod template.
    pub fn of(object: &'a Object) -> Option<ScalableWorkload<'a>> {
        let Head { spec, status } = object.part().ok()?;
        let is_stopped_daemon = object.key.resource == DAEMON_SETS && object.meta.annotations.contains_key(STOPPED);

        Some(ScalableWorkload {
            object,
            is_stopped: spec.replicas == Some(0) || is_stopped_daemon,
            replicas: spec.replicas.or(status.and_then(|status| status.desired_number_scheduled)).unwrap_or(0),
            pod_labels: spec.template.metadata.labels,
        })
    }

    pub fn is_selected_by(&self, selector: &BTreeMap<String, String>) -> bool {
        selector.iter().all(|(key, value)| self.pod_labels.get(key) == Some(value))
    }
}
