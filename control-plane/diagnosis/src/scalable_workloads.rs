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
    pod_labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Head {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    replicas: Option<i32>,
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
        let objects = [DEPLOYMENTS, STATEFUL_SETS].into_iter().flat_map(|kind| view.objects(&kind, Some(namespace)));
        let daemons =
            view.objects(&DAEMON_SETS, Some(namespace)).filter(|it| it.meta.annotations.contains_key(STOPPED));
        let workloads = objects.chain(daemons).filter_map(|object| {
            let Spec { replicas, template } = object.part::<Head>().ok()?.spec;
            let is_stopped = replicas == Some(0) || object.key.resource == DAEMON_SETS;
            Some(ScalableWorkload { object, is_stopped, pod_labels: template.metadata.labels })
        });
        workloads.collect()
    }

    pub fn is_selected_by(&self, selector: &BTreeMap<String, String>) -> bool {
        selector.iter().all(|(key, value)| self.pod_labels.get(key) == Some(value))
    }
}
