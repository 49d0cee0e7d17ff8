//! Host ports, and which pod has each.
//!
//! The scheduler never assigns a host port of a node twice. But a pod may be created with `spec.nodeName` set, which
//! bypasses the scheduler.

use std::sync::Mutex;

use copepod_api::{compose::port_scopes::PortScopes, port_claims::protocol};
use copepod_base::lock;
use copepod_interfaces::{ClusterNetworkState, HostPort, PodRef};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;

/// The host ports of a pod.
pub fn of(pod: &Pod) -> Vec<HostPort> {
    let ports = spec::all_containers(pod).flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            Some(HostPort {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
                host_ip: port.host_ip.as_deref().and_then(|ip| ip.parse().ok()),
                host_port: u16::try_from(port.host_port?).ok().filter(|port| *port > 0)?,
                container_port: u16::try_from(port.container_port).ok()?,
            })
        })
        .collect()
}

/// Returns the scopes of a new pod's host ports. Fails if the pod would open a port to more clients than it may.
pub fn scopes(pod: &Pod, cluster: &ClusterNetworkState, has_cri: bool) -> Result<PortScopes, String> {
    let mut ports = of(pod);
    ports.retain(|port| !port.host_ip.is_some_and(|address| address.is_loopback()));
    if ports.is_empty() || spec::is_host_network(pod) {
        return Ok(PortScopes::default());
    }

    let scopes = cluster.host_port_scopes(pod).map_err(|name| {
        format!(
            "Service {name}, which says who may connect to the pod's host ports, is missing; apply the project again"
        )
    })?;
    match ports.iter().find(|port| scopes.is_private((protocol(Some(&port.protocol)), port.host_port))) {
        Some(HostPort { host_port, protocol, .. }) if has_cri => Err(format!(
            "this node's runtime cannot keep host port {host_port}/{protocol} private; publish it without `mode: host` \
             and without an address, or make it public with the address 0.0.0.0"
        )),
        _ => Ok(scopes),
    }
}

#[derive(Default)]
pub struct HostPortClaims(Mutex<Vec<(PodRef, HostPort)>>);

impl HostPortClaims {
    /// Gives a pod all of its ports or none. The error names a port that another pod has. Ports that the pod has
    /// already stay its own.
    pub fn claim(&self, pod: &PodRef, ports: &[HostPort]) -> Result<(), String> {
        let mut claimed = lock(&self.0);
        let clashes = |(owner, theirs): &&(PodRef, HostPort)| {
            owner.uid != pod.uid
                && ports.iter().any(|own| {
                    (own.host_port, &own.protocol) == (theirs.host_port, &theirs.protocol)
                        && (own.host_ip.is_none() || theirs.host_ip.is_none() || own.host_ip == theirs.host_ip)
                })
        };
        if let Some((owner, port)) = claimed.iter().find(clashes) {
            let (namespace, name) = (&owner.namespace, &owner.name);
            return Err(format!(
                "pod {namespace}/{name} already uses host port {}/{} on this node",
                port.host_port, port.protocol
            ));
        }
        claimed.retain(|(owner, _)| owner.uid != pod.uid);
        claimed.extend(ports.iter().map(|port| (pod.clone(), port.clone())));
        Ok(())
    }

    pub fn release(&self, pod: &PodRef) {
        lock(&self.0).retain(|(owner, _)| owner.uid != pod.uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> PodRef {
        PodRef { namespace: "d".into(), name: name.into(), uid: name.into() }
    }

    fn port(number: u16, address: &str) -> Vec<HostPort> {
        let host_ip = address.parse().ok();
        vec![HostPort { protocol: "TCP".into(), host_ip, host_port: number, container_port: 80 }]
    }

    #[test]
    fn a_compose_pod_does_not_start_unless_the_scope_of_its_host_port_is_known_and_enforced() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"namespace": "d", "labels": {copepod_api::compose::SERVICE_LABEL: "db"}},
            "spec": {"containers": [{"name": "db", "ports": [{"containerPort": 80, "hostPort": 5432}]}]},
        }))
        .unwrap();
        let mut cluster = ClusterNetworkState::default();
        assert!(scopes(&pod, &cluster, false).unwrap_err().starts_with("Service db, "));

        let mut service = k8s_openapi::api::core::v1::Service::default();
        let key = copepod_api::compose::port_scopes::PORT_SCOPES_ANNOTATION;
        service.metadata.annotations = Some([(key.to_owned(), "private: 5432/TCP".to_owned())].into());
        cluster.services.insert("d/db".to_owned(), service.into());
        assert!(scopes(&pod, &cluster, false).unwrap().is_private(("TCP", 5432)));
        assert!(scopes(&pod, &cluster, true).unwrap_err().contains("cannot keep host port 5432/TCP private"));
    }

    #[test]
    fn a_port_has_one_pod_until_that_is_over() {
        let ports = HostPortClaims::default();
        ports.claim(&pod("a"), &port(80, "")).unwrap();
        ports.claim(&pod("a"), &port(80, "")).unwrap();
        let refusal = "pod d/a already uses host port 80/TCP on this node";
        assert_eq!(ports.claim(&pod("b"), &port(80, "10.0.0.1")).unwrap_err(), refusal);
        ports.claim(&pod("b"), &port(81, "10.0.0.1")).unwrap();
        ports.claim(&pod("c"), &port(81, "10.0.0.2")).unwrap();
        ports.release(&pod("a"));
        ports.claim(&pod("d"), &port(80, "")).unwrap();
    }
}
