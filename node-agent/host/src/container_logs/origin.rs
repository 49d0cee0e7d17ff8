//! The pod that wrote a log. A search selects by this, because the servers forget a deleted pod sooner than its node.

use std::collections::BTreeMap;

use copepod_api::{
    compose::ONE_OFF_LABEL,
    log_search::{CRON_JOB_ANNOTATION, cron_job_of},
};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use crate::pod_names::{pod_ref, workload_of};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LogOrigin {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    /// The workload as `KIND/NAME`, or the pod itself if it has none.
    pub owner: String,
    /// The creation time of the pod, in seconds since 1970.
    pub created: Option<i64>,
}

impl LogOrigin {
    pub fn of(pod: &Pod) -> LogOrigin {
        let reference = pod_ref(pod);
        let annotated = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(CRON_JOB_ANNOTATION));
        let owner = match workload_of(pod) {
            Some(workload) => match annotated.map(String::as_str).or(cron_job_of(&workload.name)) {
                Some(cron_job) if workload.kind == "Job" => format!("CronJob/{cron_job}"),
                _ => format!("{}/{}", workload.kind, workload.name),
            },
            None => format!("Pod/{}", reference.name),
        };

        LogOrigin {
            namespace: reference.namespace,
            name: reference.name,
            uid: reference.uid,
            labels: searched_labels(pod),
            owner,
            created: pod.metadata.creation_timestamp.as_ref().map(|at| at.0.as_second()),
        }
    }
}

/// Returns the labels by which a search selects a pod. A pod of `copepod run` must get no traffic, so it has the labels
/// of its service in an annotation, as `KEY=VALUE,...`.
fn searched_labels(pod: &Pod) -> BTreeMap<String, String> {
    let mut labels = pod.metadata.labels.clone().unwrap_or_default();
    if let Some(pairs) = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(ONE_OFF_LABEL)) {
        for (key, value) in pairs.split(',').filter_map(|pair| pair.split_once('=')) {
            labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    labels
}
