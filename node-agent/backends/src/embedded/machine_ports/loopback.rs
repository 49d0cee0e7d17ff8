//! The published ports of Compose services at 127.0.0.1, where Docker also serves them.
//!
//! Programs trust whatever answers on the loopback, and send it passwords. So the rule is stricter than at the node's other
//! addresses. A program of the machine gets its port even if the Service came first. A namespace whose Pod Security level
//! forbids host ports gets no new loopback port, because it could take one while the program is stopped.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    time::Instant,
};

use copepod_api::{
    CollectMap,
    compose::PROJECT_LABEL,
    port_claims::{
        ClaimScope, LOOPBACK_PORTS_ANNOTATION, PORTS_HELD, PortClaim, PortSet, ProtocolPort, parse_ports, service_ports,
    },
};
use copepod_network::{ExternalIp, Service, Withheld};
use k8s_openapi::api::core::v1;

use super::{
    arbiter::{BOOT_MAX, RESTART_MAX},
    listeners::{ListenerOwner, MachineListener},
    requests::named,
};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

const POD_SECURITY_LABEL: &str = "pod-security.kubernetes.io/enforce";

/// The loopback ports that programs of the machine use.
pub struct LoopbackListeners {
    /// When each port counts as free, unless its program is seen again.
    free_at: BTreeMap<ProtocolPort, Instant>,
}

impl LoopbackListeners {
    /// Starts with the ports that the previous agent left to programs.
    pub fn new(taken: &PortSet, now: Instant) -> LoopbackListeners {
        LoopbackListeners { free_at: taken.iter().map(|port| (*port, now + BOOT_MAX)).collect_map() }
    }

    /// Records a scan of the machine's sockets, and returns which of the `wanted` ports are taken.
    pub fn observe(&mut self, wanted: &PortSet, listeners: &[MachineListener], now: Instant) -> PortSet {
        for listener in listeners {
            if listener.owner != ListenerOwner::Gateway && listener.answers_at(LOCALHOST) {
                self.free_at.insert(listener.port, now + RESTART_MAX);
            }
        }

        self.free_at.retain(|_, free_at| now < *free_at);
        self.free_at.keys().filter(|port| wanted.contains(*port)).copied().collect()
    }
}

/// Returns the only loopback ports that the Services of a namespace may have, or `None` if they may have any.
pub fn limit_in(namespace: Option<&v1::Namespace>) -> Option<PortSet> {
    let Some(namespace) = namespace else { return Some(PortSet::new()) };
    let level = namespace.metadata.labels.as_ref()?.get(POD_SECURITY_LABEL)?;

    let kept = namespace.metadata.annotations.as_ref().and_then(|all| all.get(LOOPBACK_PORTS_ANNOTATION));
    (level != "privileged").then(|| parse_ports(kept.map_or("", String::as_str)))
}

/// Returns the ports that a Service wants on the loopback. Only one Service holds a port at the nodes' addresses, so no two
/// want the same.
pub fn wanted_ports(service: &v1::Service) -> PortSet {
    let Some(spec) = &service.spec else { return PortSet::new() };
    let is_of_project = service.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(PROJECT_LABEL));
    let admits_all = spec.load_balancer_source_ranges.as_ref().is_none_or(Vec::is_empty);
    if !is_of_project || !admits_all || spec.type_.as_deref() != Some("LoadBalancer") {
        return PortSet::new();
    }

    match PortClaim::of(service, PORTS_HELD) {
        Some(held) if held.scope == ClaimScope::Nodes => &held.ports & &service_ports(service),
        _ => PortSet::new(),
    }
}

/// Makes these ports of the Service, and no others, answer on the loopback.
pub fn serve(service: &mut Service, ports: &PortSet) {
    service.outer.push(ExternalIp { address: LOCALHOST, sources: Vec::new() });
    for port in &service.ports {
        if !ports.contains(&named(port.protocol, port.port)) {
            service.withheld.insert((LOCALHOST, port.protocol, port.port), Withheld::Always);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: ProtocolPort = ("UDP", 53);

    fn resolver(address: &str) -> [MachineListener; 1] {
        let owner = ListenerOwner::Program("dnsmasq".into());
        [MachineListener { port: PORT, address: address.parse().unwrap(), owner }]
    }

    #[test]
    fn a_program_gets_its_port_even_if_it_comes_second_and_keeps_it_through_restarts() {
        let now = Instant::now();
        let wanted = PortSet::from([PORT]);
        let mut listeners = LoopbackListeners::new(&PortSet::new(), now);

        assert!(listeners.observe(&wanted, &resolver("127.0.0.53"), now).is_empty());
        assert_eq!(listeners.observe(&wanted, &resolver("127.0.0.1"), now), wanted);
        assert_eq!(listeners.observe(&wanted, &[], now + RESTART_MAX / 2), wanted);
        assert!(listeners.observe(&wanted, &[], now + RESTART_MAX).is_empty());

        let mut rebooted = LoopbackListeners::new(&wanted, now);
        assert_eq!(rebooted.observe(&wanted, &[], now + BOOT_MAX / 2), wanted);
    }
}
