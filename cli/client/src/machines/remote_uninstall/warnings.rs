//! Finds what depends on a machine and does not move when it is retired.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use copepod_api::{
    FromJson,
    compose::machine::MachineTie,
    json::{list_at, text, text_at},
    persistent_volumes,
};
use futures::future::join_all;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, Service},
    networking::v1::Ingress,
};
use serde_json::Value;

use super::{
    identity::RetiringMachine,
    observe::{RetirementObservation, has_owner},
};
use crate::{cluster::workloads::is_ready, connection::Client, error::CliResult, verbs::drain::preview::named};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the warnings of the plan. `backups` are the repositories that stay on the machine.
pub async fn collect(
    client: &Client,
    machine: &RetiringMachine,
    observed: &RetirementObservation,
    backups: &[String],
    keeps_data: bool,
) -> CliResult<Vec<String>> {
    let state = &observed.state;
    if state.is_last_machine() {
        return Ok(vec!["this is the cluster's last machine, so the API and all workloads stop".to_owned()]);
    }

    let mut staying = backups.to_vec();
    if keeps_data {
        staying.extend(state.data.unique.iter().cloned());
    }
    staying.extend(host_paths(&observed.pods));

    let mut warnings = Vec::new();
    if let Some(node) = &observed.node {
        let volumes = client.api::<PersistentVolume>(None).all().await?;
        staying.extend(volumes.iter().filter_map(|volume| pinned_volume(volume, node, &observed.other_nodes)));
        warnings.extend(of_addresses(client, machine, node).await?);
    }
    warnings.extend(staying.iter().map(|what| format!("{what} is neither moved nor deleted; copy what you need")));
    warnings.extend(state.data.dropped.iter().map(|what| format!("the cluster loses {what}")));

    if let Some(server) = &state.server {
        warnings.push(format!("other kubeconfigs that use the address of {} need another server's", server.name));
        for node in observed.other_nodes.iter().filter(|node| !is_ready(node)) {
            let name = text_at(node, "metadata.name");
            warnings.push(format!(
                "node/{name} is not Ready; if it has been away since before the other servers joined, its agent needs \
                 a new --server"
            ));
        }
    }
    Ok(warnings)
}

fn host_paths(pods: &[Value]) -> Vec<String> {
    let mut paths = Vec::new();
    for pod in pods.iter().filter(|pod| !has_owner(pod, "DaemonSet")) {
        for tie in MachineTie::of(pod) {
            if let MachineTie::Path(path) = tie {
                paths.push(format!("the host path {path} of pod {}", named(pod)));
            }
        }
    }
    paths
}

/// Describes a PV that only this node can reach, unless it is one of Copepod's local volumes.
fn pinned_volume(volume: &Value, node: &Value, others: &[Value]) -> Option<String> {
    let spec = PersistentVolume::from_value(volume).ok()?.spec?;
    let reaches = |node: &Value| {
        let labels = &node["metadata"]["labels"];
        persistent_volumes::is_reachable(&spec, text_at(node, "metadata.name"), |key| labels[key].as_str())
    };

    let is_pinned = persistent_volumes::local(&spec).is_none() && reaches(node) && !others.iter().any(reaches);
    is_pinned.then(|| format!("the data of PV {}", text_at(volume, "metadata.name")))
}

/// Warns of the sites whose names resolve to the machine, and of its published addresses.
async fn of_addresses(client: &Client, machine: &RetiringMachine, node: &Value) -> CliResult<Vec<String>> {
    let mut own: BTreeSet<IpAddr> =
        list_at(node, "status.addresses").iter().filter_map(|entry| text_at(entry, "address").parse().ok()).collect();
    if let Some(host) = &machine.host {
        own.extend(resolve(host).await.into_iter().filter(|address| !address.is_loopback()));
    }

    let ingresses = client.api::<Ingress>(None).all().await?;
    let services = client.api::<Service>(None).all().await?;
    // The CRDs of Gateway API are optional.
    let routes = client.get("/apis/gateway.networking.k8s.io/v1/httproutes").await?.unwrap_or_default();

    let rules = ingresses.iter().flat_map(|ingress| list_at(ingress, "spec.rules"));
    let mut hosts: BTreeSet<&str> = rules.map(|rule| text_at(rule, "host")).collect();
    hosts.extend(list_at(&routes, "items").iter().flat_map(|route| list_at(route, "spec.hostnames")).map(text));
    hosts.retain(|host| !host.is_empty() && !host.starts_with('*'));

    let mut warnings = Vec::new();
    for (host, addresses) in hosts.iter().zip(join_all(hosts.iter().copied().map(resolve)).await) {
        for address in addresses.intersection(&own) {
            warnings.push(format!(
                "the DNS record of {host} points to this machine ({address}); unless external-dns manages it, change it \
                 first, and wait for its TTL"
            ));
        }
    }

    let entries = ingresses.iter().chain(&services).flat_map(|site| list_at(site, "status.loadBalancer.ingress"));
    let published: BTreeSet<IpAddr> = entries.filter_map(|entry| text_at(entry, "ip").parse().ok()).collect();
    for address in published.intersection(&own) {
        warnings.push(format!(
            "the published address {address} stops serving; remove it from load balancers, and from DNS unless \
             external-dns manages it"
        ));
    }
    Ok(warnings)
}

async fn resolve(host: &str) -> BTreeSet<IpAddr> {
    match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
        Ok(Ok(sockets)) => sockets.map(|socket| socket.ip()).collect(),
        _ => BTreeSet::new(),
    }
}
