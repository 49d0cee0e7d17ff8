//! Host ports, and which pod has each.
//!
//! The scheduler never assigns a host port of a node twice. But a pod may be created with `spec.nodeName` set, which
//! bypasses the scheduler.

use std::sync::Mutex;

use copepod_base::lock;
use copepod_interfaces::{HostPort, PodRef};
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
