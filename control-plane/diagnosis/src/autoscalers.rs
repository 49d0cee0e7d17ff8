//! Autoscalers that can never scale a workload, because its pods are missing the requests that utilization refers to.
//!
//! An autoscaler also fails for a while after each rollout, until the new pods have metrics. That is no problem of the
//! workload, so only the diagnosis of the autoscaler reports it.

use copepod_api::{Object, json::list_at, resource::HORIZONTAL_POD_AUTOSCALERS};
use serde_json::Value;

use crate::{conditions, inquiry::Inquiry};

/// Adds the conditions of each such autoscaler of a workload with these pods.
pub fn explain<'a>(inquiry: &mut Inquiry<'a>, workload: &'a Object, pods: &[&Object]) {
    // Without a ready pod, the workload has a more urgent problem.
    let Some(pod) = pods.iter().find(|pod| pod.facts().is_ready) else { return };

    for autoscaler in inquiry.list(&HORIZONTAL_POD_AUTOSCALERS, workload.key.namespace()) {
        let spec = &autoscaler.value()["spec"];
        let target = &spec["scaleTargetRef"];
        if target["kind"] != *workload.type_meta().kind || target["name"] != workload.key.name() {
            continue;
        }

        let pod = pod.to_value();
        if list_at(spec, "metrics").iter().any(|metric| is_request_missing(metric, &pod)) {
            conditions::explain(inquiry, autoscaler);
        }
    }
}

/// Whether a metric is the utilization of a request that the pod does not have.
fn is_request_missing(metric: &Value, pod: &Value) -> bool {
    let Some(source) = metric.get("resource").or(metric.get("containerResource")) else { return false };
    let Some(resource) = source["name"].as_str() else { return false };
    if source["target"]["type"] != "Utilization" {
        return false;
    }

    let container = source["container"].as_str();
    if container.is_none() && has_request(&pod["spec"], resource) {
        return false;
    }

    let sidecars = list_at(pod, "spec.initContainers").iter().filter(|it| it["restartPolicy"] == "Always");
    let containers = list_at(pod, "spec.containers").iter().chain(sidecars);
    containers.filter(|it| container.is_none_or(|name| it["name"] == name)).any(|it| !has_request(it, resource))
}

fn has_request(pod_or_container: &Value, resource: &str) -> bool {
    pod_or_container["resources"]["requests"][resource].as_str().is_some_and(|amount| amount != "0")
}
