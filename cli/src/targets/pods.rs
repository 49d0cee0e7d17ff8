//! Resolves arguments to pods: `web-1`, `pod/web-1`, or `deployment/web` and `service/web` for one of their pods.

use k8s_openapi::api::core::v1::Pod;
use kube_core::params::ListParams;
use serde_json::Value;

use crate::{
    client::{Client, rest_mapper::RestMapper},
    error::{CliError, CliResult},
};

/// The name of the pod that `what` names, or of one that it selects, preferably a running one.
pub async fn one(what: &str, client: &Client, namespace: &str) -> CliResult<String> {
    let Some((of, name)) = what.split_once('/') else { return Ok(what.to_owned()) };
    let kind = RestMapper::new(client).kind_for(of).await?;
    if kind.plural == "pods" {
        return Ok(name.to_owned());
    }
    let object = client.api_of(kind, namespace).get(name).await??;
    let pods = selected(&object, client, namespace).await?;
    let chosen = pods.iter().find(|pod| pod["status"]["phase"] == "Running").or(pods.first());
    let name = chosen.and_then(|pod| pod["metadata"]["name"].as_str());
    let name = name.ok_or_else(|| CliError::new(format!("{what} has no pods")))?;
    if pods.len() > 1 {
        eprintln!("{what} has {} pods; using {name}", pods.len());
    }
    Ok(name.to_owned())
}

/// The pods that a workload or service selects.
pub async fn selected(object: &Value, client: &Client, namespace: &str) -> CliResult<Vec<Value>> {
    let labels = object["spec"]["selector"].get("matchLabels").unwrap_or(&object["spec"]["selector"]);
    let labels = labels.as_object().into_iter().flatten();
    let selector: Vec<_> = labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
    if selector.is_empty() {
        return Ok(Vec::new());
    }
    client.api::<Pod>(namespace).list(ListParams::default().labels(&selector.join(","))).await
}
