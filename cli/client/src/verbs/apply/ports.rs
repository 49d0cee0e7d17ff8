//! Says for each published port of a Compose project where it answers, and who can reach it.

use std::{collections::BTreeMap, net::IpAddr};

use copepod_api::{
    compose::{
        SERVICE_LABEL,
        port_scopes::is_public,
        published_ports::{PortBinding, PortReach, PublishedPort, PublishedRange},
    },
    json::{list_at, text_at},
};
use copepod_project::manifest::ObjectManifest;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube_core::params::ListParams;
use serde_json::Value;

use super::reachability::PrintedAddresses;
use crate::{
    cluster::{simulation, workloads::is_ready},
    connection::Client,
    error::CliResult,
    output::plain,
};

/// Where a port is served. It is empty before the rollout, and for a user who may not read pods.
#[derive(Default)]
struct PortPlace {
    /// The best known one comes first.
    addresses: Vec<IpAddr>,
    node: Option<String>,
}

/// Prints who will be able to reach each port, for a command that does not wait for addresses.
pub fn announce(manifests: &[ObjectManifest]) {
    for (services, workloads) in by_namespace(manifests).values() {
        let ports = PublishedPort::of_compose(services, workloads);
        PublishedRange::all(&ports).for_each(|range| print(range, &PortPlace::default()));
    }
}

/// Prints each port with its address. Only public TCP ports are added to those that are tried from here.
pub async fn print_all(client: &Client, manifests: &[ObjectManifest], printed: &mut PrintedAddresses) {
    for (namespace, (mut services, workloads)) in by_namespace(manifests) {
        // The cluster has added the addresses and the node ports.
        for service in services.iter_mut().filter(|service| !PublishedPort::of_service(service).is_empty()) {
            let name = text_at(service, "metadata.name").to_owned();
            if let Ok(Ok(live)) = client.api::<Service>(namespace).get(&name).await {
                *service = live;
            }
        }

        let ports = PublishedPort::of_compose(&services, &workloads);
        for range in PublishedRange::all(&ports) {
            let port = range.first;
            let place = locate(client, namespace, port, &services).await.unwrap_or_else(|error| {
                eprintln!("warning: cannot find the address of {}: {}", port.service, error.message);
                PortPlace::default()
            });
            print(range, &place);

            let is_tried = port.reach() == PortReach::Public && port.port.0 == "TCP";
            if let Some((address, number)) = place.addresses.first().zip(port.number()).filter(|_| is_tried) {
                printed.add_port((*address, number).into());
            }
        }
    }
}

/// Returns whether a Compose Service gets no address now, because it follows the pods of a service that is stopped.
pub async fn awaits_pod(client: &Client, manifest: &ObjectManifest) -> bool {
    let service = manifest.value();
    let is_local = manifest.is_of_compose() && text_at(&service, "spec.externalTrafficPolicy") == "Local";
    let Some(port) = PublishedPort::of_service(&service).pop().filter(|_| is_local) else { return false };
    matches!(ready_pod(client, &manifest.namespace, &port.service).await, Ok(None))
}

async fn ready_pod(client: &Client, namespace: &str, service: &str) -> CliResult<Option<Value>> {
    let selector = ListParams::default().labels(&format!("{SERVICE_LABEL}={service}"));
    Ok(client.api::<Pod>(namespace).list(selector).await?.into_iter().find(is_ready))
}

/// Returns the Services and the workloads of Compose projects.
fn by_namespace(manifests: &[ObjectManifest]) -> BTreeMap<&str, (Vec<Value>, Vec<Value>)> {
    let mut objects: BTreeMap<&str, (Vec<Value>, Vec<Value>)> = BTreeMap::new();
    for manifest in manifests.iter().filter(|it| it.is_of_compose()) {
        let (services, workloads) = objects.entry(&manifest.namespace).or_default();
        match &*manifest.kind.name {
            "Service" => services.push(manifest.value()),
            "Deployment" | "DaemonSet" | "Job" => workloads.push(manifest.value()),
            _ => (),
        }
    }
    objects
}

async fn locate(client: &Client, namespace: &str, port: &PublishedPort, services: &[Value]) -> CliResult<PortPlace> {
    if port.binding == PortBinding::Fixed {
        let service = services.iter().filter(|it| text_at(it, "metadata.name") == port.declared_by);
        let listed = service.flat_map(|service| list_at(service, "status.loadBalancer.ingress"));
        let addresses = listed.filter_map(|entry| text_at(entry, "ip").parse::<IpAddr>().ok());

        // Simulated nodes have loopback addresses, and serve nothing.
        return Ok(PortPlace { addresses: addresses.filter(|it| !it.is_loopback()).collect(), node: None });
    }

    // Not every user may read pods or nodes.
    let Ok(Some(pod)) = ready_pod(client, namespace, &port.service).await else { return Ok(PortPlace::default()) };
    let name = text_at(&pod, "spec.nodeName");
    let node = client.api::<Node>(None).get(name).await?.unwrap_or_default();
    if simulation::is_simulated_runtime(&node["status"]["nodeInfo"]["containerRuntimeVersion"]) {
        return Ok(PortPlace::default());
    }

    let addresses = if let PortBinding::Host(Some(address)) = port.binding {
        vec![address]
    } else {
        let external = list_at(&node, "status.addresses").iter().filter(|entry| entry["type"] == "ExternalIP");
        let all = external.map(|entry| text_at(entry, "address")).chain([text_at(&pod, "status.hostIP")]);
        all.filter_map(|address| address.parse().ok()).collect()
    };
    Ok(PortPlace { addresses, node: Some(name.to_owned()) })
}

fn print(range: PublishedRange, place: &PortPlace) {
    lines(range, place).iter().for_each(|line| println!("{}", plain(line)));
}

fn lines(range: PublishedRange, place: &PortPlace) -> Vec<String> {
    let port = range.first;
    let service = &port.service;
    let at = |address: &IpAddr| Some(format!("{service} is at {}", socket(range, address)?));
    let without_address = || format!("{service} publishes {}", range.describe());
    let location = place.addresses.first().and_then(at).unwrap_or_else(without_address);

    match port.reach() {
        PortReach::Local => {
            let node = place.node.as_ref().map_or("its node".to_owned(), |node| format!("node {node}"));
            vec![format!("{location} on {node}, for that machine only")]
        }
        PortReach::Restricted => vec![format!("{location}, for the source ranges of its Service only")],
        PortReach::Public => {
            vec![format!("{location}, public: anybody can connect, whatever the machine's firewall says")]
        }
        PortReach::Private => {
            let private = place.addresses.iter().find(|address| address.is_ipv4() && !is_public(address));
            let location = private.and_then(at).unwrap_or_else(without_address);
            let public = place.addresses.iter().find(|address| is_public(address));
            let closed = public.and_then(|address| socket(range, address));
            let closed = closed.map(|socket| format!(": {socket} does not answer the Internet")).unwrap_or_default();
            let mut lines = vec![format!("{location}, for private networks only{closed}")];

            // A rented machine may have no other address.
            if private.is_none() && public.is_some() && port.port.0 == "TCP" {
                let target = &port.target;
                lines.push(format!("  to connect from here, use `copepod port-forward {service} :{target}`"));
            }
            lines.push(format!("  to open it to the Internet, {}", range.publishing_edit()));
            lines
        }
    }
}

/// Returns an address with its ports, as in `10.0.0.5:6000-6010 (UDP)`.
fn socket(range: PublishedRange, address: &IpAddr) -> Option<String> {
    let numbers = match range.first.binding {
        PortBinding::NodePort if range.first == range.last => range.first.number()?.to_string(),
        PortBinding::NodePort => format!("{} and the other node ports that `copepod ps` lists", range.first.number()?),
        _ => range.numbers(),
    };
    let host = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
    let protocol = range.first.port.0;
    Some(if protocol == "TCP" { format!("{host}:{numbers}") } else { format!("{host}:{numbers} ({protocol})") })
}

#[cfg(test)]
mod tests {
    use copepod_api::compose::port_scopes::PORT_SCOPES_ANNOTATION;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_private_port_is_never_shown_at_a_public_address() {
        let ports = PublishedPort::of_service(&json!({
            "metadata": {"annotations": {PORT_SCOPES_ANNOTATION: "private: 8080/TCP"}},
            "spec": {"type": "LoadBalancer", "selector": {SERVICE_LABEL: "web"}, "ports": [{"port": 8080, "targetPort": 80}]},
        }));
        let range = PublishedRange::all(&ports).next().unwrap();
        let closed = ": 203.0.113.1:8080 does not answer the Internet";

        for (addresses, location, remark) in [
            ("", "web publishes port 8080/tcp", ""),
            ("10.0.0.5", "web is at 10.0.0.5:8080", ""),
            ("203.0.113.1", "web publishes port 8080/tcp", closed),
            ("203.0.113.1 10.0.0.5", "web is at 10.0.0.5:8080", closed),
        ] {
            let addresses = addresses.split_whitespace().map(|address| address.parse().unwrap()).collect();
            let lines = lines(range, &PortPlace { addresses, node: None });

            assert_eq!(lines[0], format!("{location}, for private networks only{remark}"));
            assert_eq!(lines.last().unwrap(), "  to open it to the Internet, write \"0.0.0.0:8080:80\" in `ports`");
        }
    }
}
