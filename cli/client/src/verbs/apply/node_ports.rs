//! Prints where the ports answer that a Compose service publishes on its own node, or at a port that the cluster chooses.

use copepod_api::{
    compose::SERVICE_LABEL,
    json::{find_number, find_text, list_at, text_at},
};
use copepod_project::manifest::ObjectManifest;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube_core::params::ListParams;
use serde_json::Value;

use super::reachability::PrintedAddresses;
use crate::{
    cluster::{simulation, workloads::is_ready},
    connection::Client,
    error::CliResult,
};

pub async fn print_all(client: &Client, manifests: &[ObjectManifest], printed: &mut PrintedAddresses) {
    for manifest in manifests.iter().filter(|it| it.is_of_compose()) {
        if let Err(error) = print(client, manifest, printed).await {
            eprintln!("warning: cannot find the addresses of {}: {}", manifest.label(), error.message);
        }
    }
}

/// Does nothing for an object without such ports.
async fn print(client: &Client, manifest: &ObjectManifest, printed: &mut PrintedAddresses) -> CliResult {
    let mut object = manifest.value();
    if text_at(&object, "spec.type") == "NodePort" {
        object = client.api_for(manifest).get(&manifest.name).await??;
    }
    let ports = ports_of(&object);
    let labels = object["spec"]["selector"].get("matchLabels").unwrap_or(&object["spec"]["selector"]);
    let Some(labels) = labels.as_object().filter(|_| !ports.is_empty()) else { return Ok(()) };

    // Not every user may read pods or nodes.
    let selector: Vec<String> = labels.iter().filter_map(|(key, it)| Some(format!("{key}={}", it.as_str()?))).collect();
    let pods =
        client.api::<Pod>(manifest.namespace.as_str()).list(ListParams::default().labels(&selector.join(","))).await;
    let Some(pod) = pods.unwrap_or_default().into_iter().find(is_ready) else { return Ok(()) };
    let name = text_at(&pod, "spec.nodeName");
    let node = client.api::<Node>(None).get(name).await?.unwrap_or_default();
    if simulation::is_simulated_runtime(&node["status"]["nodeInfo"]["containerRuntimeVersion"]) {
        return Ok(());
    }

    let service = labels.get(SERVICE_LABEL).and_then(Value::as_str).unwrap_or(&manifest.name);
    let external = list_at(&node, "status.addresses").iter().find(|entry| entry["type"] == "ExternalIP");
    let own_address = external.map_or(text_at(&pod, "status.hostIP"), |entry| text_at(entry, "address"));

    let ports = ports.into_iter().map(|(address, number, protocol)| (address.unwrap_or(own_address), number, protocol));
    printed.print_ports(service, Some(name), &ports.collect::<Vec<_>>());
    Ok(())
}

/// Returns the address if the port is bound to one, and the number and protocol of each node port or host port.
fn ports_of(object: &Value) -> Vec<(Option<&str>, i64, Option<&str>)> {
    let containers = list_at(object, "spec.template.spec.containers").iter();
    let entries = containers.flat_map(|container| list_at(container, "ports")).chain(list_at(object, "spec.ports"));

    let ports = entries.filter_map(|entry| {
        let number = find_number(entry, "hostPort").or(find_number(entry, "nodePort"))?;
        Some((find_text(entry, "hostIP"), number, find_text(entry, "protocol")))
    });
    ports.collect()
}
