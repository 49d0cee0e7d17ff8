//! Which load balancer ports a Service holds or waits for.
//!
//! The load balancer controller records both as conditions of the Service. Users who may edit a Service cannot write
//! its status, and nodes get the record together with the addresses that it applies to.

use std::collections::BTreeSet;

use k8s_openapi::{
    api::core::v1::Service,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};

use crate::Timestamp;

/// The type of the condition with the ports that the Service holds.
pub const PORTS_HELD: &str = "copepod.io/PortsHeld";

/// The type of the condition with the ports of a Service that waits for a port or an address.
pub const PORTS_REQUESTED: &str = "copepod.io/PortsRequested";

/// The type of the condition that asks nodes to serve the held ports at their addresses (`NodeOffer`).
pub const NODES_OFFERED: &str = "copepod.io/NodesOffered";

/// The type of the condition of a Service that has a port in common with a program of some node. Its reason is one of
/// the two below.
pub const PORT_CONFLICT: &str = "copepod.io/PortConflict";
/// The program keeps the port.
pub const PORT_UNAVAILABLE: &str = "PortUnavailable";
/// The Service had the port first, and gets the clients of the program.
pub const PROGRAM_HIDDEN: &str = "ProgramHidden";

/// The annotation of a namespace with the ports that stay at 127.0.0.1 despite its Pod Security level. A grant lists
/// those that the namespace had when it got the level.
pub const LOOPBACK_PORTS_ANNOTATION: &str = "copepod.io/loopback-ports";

/// A protocol and a port number.
pub type ProtocolPort = (&'static str, u16);

pub type PortSet = BTreeSet<ProtocolPort>;

/// As in `80/TCP, 5000-5100/UDP`.
pub fn format_ports(ports: &PortSet) -> String {
    let ports: Vec<ProtocolPort> = ports.iter().copied().collect();
    let runs = ports.chunk_by(|one, next| one.0 == next.0 && one.1 + 1 == next.1).map(|run| match run {
        [(protocol, first), .., (_, last)] => format!("{first}-{last}/{protocol}"),
        _ => format!("{}/{}", run[0].1, run[0].0),
    });
    runs.collect::<Vec<_>>().join(", ")
}

/// Reads what `format_ports` writes.
pub fn parse_ports(text: &str) -> PortSet {
    let range = |text: &str| {
        let (numbers, name) = text.split_once('/')?;
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        let protocol = protocol(Some(name));
        Some((first.parse::<u16>().ok()?..=last.parse().ok()?).map(move |port| (protocol, port)))
    };
    text.split(", ").filter_map(range).flatten().collect()
}

pub fn service_condition<'a>(service: &'a Service, type_: &str) -> Option<&'a Condition> {
    service.status.as_ref()?.conditions.as_ref()?.iter().find(|own| own.type_ == type_)
}

/// The addresses at which ports are claimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimScope {
    Nodes,
    /// The addresses of nodes, where the gateway listens for all Gateways and Ingresses.
    Gateways,
    Pool,
}

const REASONS: [(ClaimScope, &str); 3] = [
    (ClaimScope::Nodes, "NodeAddresses"),
    (ClaimScope::Gateways, "SharedByGateways"),
    (ClaimScope::Pool, "PoolAddresses"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortClaim {
    pub scope: ClaimScope,
    pub ports: PortSet,
    pub since: Timestamp,
}

impl PortClaim {
    /// Reads the condition `PORTS_HELD` or `PORTS_REQUESTED`.
    pub fn of(service: &Service, type_: &str) -> Option<PortClaim> {
        let condition = service_condition(service, type_)?;
        let (scope, _) = REASONS.into_iter().find(|(_, reason)| *reason == condition.reason)?;
        Some(PortClaim { scope, ports: parse_ports(&condition.message), since: condition.last_transition_time.0 })
    }

    /// The message lists the ports.
    pub fn condition(&self, type_: &str) -> Condition {
        let reason = REASONS.into_iter().find(|(scope, _)| *scope == self.scope).map_or("", |(_, reason)| reason);
        Condition {
            type_: type_.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message: format_ports(&self.ports),
            last_transition_time: Time(self.since),
            observed_generation: None,
        }
    }
}

/// The nodes that are asked to serve a Service at their addresses. Each is listed in its status once it has confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOffer {
    pub nodes: Vec<String>,
    pub outcome: OfferOutcome,
    pub since: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// Some node has not answered yet.
    Waiting,
    /// All have answered, and at least one serves all ports.
    Confirmed,
    /// On each of them, a program has one of the ports.
    Declined,
}

const OUTCOMES: [(OfferOutcome, &str); 3] =
    [(OfferOutcome::Waiting, "Waiting"), (OfferOutcome::Confirmed, "Confirmed"), (OfferOutcome::Declined, "Declined")];

impl NodeOffer {
    pub fn of(service: &Service) -> Option<NodeOffer> {
        let condition = service_condition(service, NODES_OFFERED)?;
        let (outcome, _) = OUTCOMES.into_iter().find(|(_, reason)| *reason == condition.reason)?;
        let nodes = condition.message.split(", ").map(str::to_owned).collect();
        Some(NodeOffer { nodes, outcome, since: condition.last_transition_time.0 })
    }

    /// The message lists the nodes.
    pub fn condition(&self) -> Condition {
        let reason =
            OUTCOMES.into_iter().find(|(outcome, _)| *outcome == self.outcome).map_or("", |(_, reason)| reason);
        Condition {
            type_: NODES_OFFERED.to_owned(),
            status: "True".to_owned(),
            reason: reason.to_owned(),
            message: self.nodes.join(", "),
            last_transition_time: Time(self.since),
            observed_generation: None,
        }
    }
}

/// The protocol of a port, with the API's default.
pub fn protocol(name: Option<&str>) -> &'static str {
    ["UDP", "SCTP"].into_iter().find(|known| Some(*known) == name).unwrap_or("TCP")
}

/// The ports in the spec of a Service.
pub fn service_ports(service: &Service) -> PortSet {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Some((protocol(port.protocol.as_deref()), u16::try_from(port.port).ok()?))).collect()
}

/// The ports at which the load balancer addresses of a Service route to it. Without a record, the addresses come from
/// another controller or an earlier version, and all ports do.
pub fn balanced_ports(service: &Service) -> PortSet {
    let ports = service_ports(service);
    match PortClaim::of(service, PORTS_HELD) {
        Some(held) => &ports & &held.ports,
        None => ports,
    }
}

/// The node ports of a Service, with its health check port.
pub fn node_ports(service: &Service) -> PortSet {
    let Some(spec) = &service.spec else { return PortSet::new() };
    let ports = spec.ports.iter().flatten().map(|port| (protocol(port.protocol.as_deref()), port.node_port));
    let ports = ports.chain([("TCP", spec.health_check_node_port)]);
    ports.filter_map(|(protocol, port)| Some((protocol, u16::try_from(port?).ok().filter(|port| *port > 0)?))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_read_as_it_was_written_and_limits_the_balanced_ports() {
        let ports = [("TCP", 80), ("TCP", 65535), ("UDP", 53), ("UDP", 54), ("UDP", 55)].into();
        let claim = PortClaim { scope: ClaimScope::Pool, ports, since: Timestamp::UNIX_EPOCH };
        let condition = claim.condition(PORTS_HELD);
        assert_eq!(condition.message, "80/TCP, 65535/TCP, 53-55/UDP");
        let service = json!({"spec": {"ports": [{"port": 80}, {"port": 53}]}, "status": {"conditions": [condition]}});
        let service: Service = serde_json::from_value(service).unwrap();
        assert_eq!(PortClaim::of(&service, PORTS_HELD), Some(claim));
        assert_eq!(PortClaim::of(&service, PORTS_REQUESTED), None);
        assert_eq!(balanced_ports(&service), [("TCP", 80)].into());
    }
}
