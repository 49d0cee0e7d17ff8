//! Finds the pods whose names Compose services keep as their stable host names.

use copepod_api::{
    compose::{SERVICE_LABEL, pod_template, stops_before_replacement},
    json::{at, find_text, text_at},
};
use k8s_openapi::api::core::v1::Pod;
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{client::Client, error::CliResult};

/// Returns the metadata of the services' running pods, if any service writes to a volume and has no stable host name.
pub async fn running_pods(client: &Client, namespace: &str, live: &[Value]) -> CliResult<Vec<Value>> {
    let mut templates = live.iter().filter(|it| text_at(it, "kind") == "Deployment").map(pod_template);
    if !templates.any(|it| stops_before_replacement(it) && find_text(it, "spec.hostname").is_none()) {
        return Ok(Vec::new());
    }

    let pods = match client.api::<Pod>(namespace).list(ListParams::default().labels(SERVICE_LABEL)).await {
        Err(error) if error.is_forbidden() => return Ok(Vec::new()),
        pods => pods?,
    };
    let running = pods.iter().filter(|pod| text_at(pod, "status.phase") == "Running");
    Ok(running.map(|pod| json!({"kind": "Pod", "metadata": at(pod, "metadata")})).collect())
}
