//! What nodes confirm of the ports and routes that they were asked to serve.
//!
//! Addresses in the status of Services, Ingresses and Gateways follow from these reports. A node without a report,
//! such as that of a kubelet, counts as serving everything.

use serde::{Deserialize, Serialize};

use crate::{
    Key, Object, Revision,
    port_claims::{PortSet, format_ports},
    resource::LEASES,
};

/// The annotation of a Node that holds its [`NodePortReport`] as JSON.
pub const PORTS_ANNOTATION: &str = "copepod.io/ports";

/// How many conflicts a node reports.
pub const PORT_CONFLICTS_MAX: usize = 200;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodePortReport {
    /// The ports that it forwards at its own addresses, for Services that were offered to it.
    #[serde(with = "port_text", skip_serializing_if = "PortSet::is_empty")]
    pub forwarded: PortSet,
    /// The ports on which its gateway listens.
    #[serde(with = "port_text", skip_serializing_if = "PortSet::is_empty")]
    pub gateway: PortSet,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<NodePortConflict>,
}

/// Ports that the cluster wants, and on which a program of the machine listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodePortConflict {
    /// `NAMESPACE/NAME`, or `None` for the gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(with = "port_text")]
    pub ports: PortSet,
    pub program: String,
    /// The cluster had the ports first, and goes on serving them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
}

mod port_text {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::port_claims::{PortSet, format_ports, parse_ports};

    pub fn serialize<S: Serializer>(ports: &PortSet, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format_ports(ports))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PortSet, D::Error> {
        Ok(parse_ports(&String::deserialize(deserializer)?))
    }
}

impl NodePortReport {
    /// `None` for a node that reports nothing. A report that cannot be read confirms nothing.
    pub fn of(node: &Object) -> Option<NodePortReport> {
        Some(serde_json::from_str(node.meta.annotations.get(PORTS_ANNOTATION)?).unwrap_or_default())
    }

    /// Costs little for a node without any, so it may be called for all nodes.
    pub fn conflicts_of(node: &Object) -> Vec<NodePortConflict> {
        let has_some = node.meta.annotations.get(PORTS_ANNOTATION).is_some_and(|text| text.contains("\"conflicts\""));
        has_some.then(|| NodePortReport::of(node)).flatten().map(|report| report.conflicts).unwrap_or_default()
    }

    pub fn to_annotation(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

impl NodePortConflict {
    /// The cure for every conflict.
    pub const CURE: &str = "stop that program, or use another port; a freed port is served within 15 seconds";

    pub fn describe(&self, node: &str) -> String {
        let ports = format_ports(&self.ports);
        let program: String = self.program.chars().filter(|letter| !letter.is_control()).take(40).collect();
        let owner = if self.service.is_some() { "the Service" } else { "the gateway" };
        match self.is_kept {
            true => format!("{program} listens on port {ports} of node {node} too, but {owner} gets the clients"),
            false => format!("port {ports} of node {node} is in use by {program}, so {owner} does not get it there"),
        }
    }

    /// For whoever looks at the node, and not at the Service.
    pub fn describe_with_service(&self, node: &str) -> String {
        let service = self.service.as_ref().map(|service| format!(" (Service {service})"));
        self.describe(node) + &service.unwrap_or_default()
    }
}

/// The Lease in which the leader records up to which revision all living nodes have applied their routes.
pub struct AppliedRoutes;

impl AppliedRoutes {
    pub const ANNOTATION: &str = "copepod.io/applied-revision";

    pub fn key() -> Key {
        Key::new(LEASES, "kube-system", "copepod-applied-routes")
    }

    /// A revision after that of the Lease itself was restored from another history, and says nothing.
    pub fn revision(lease: &Object) -> Option<Revision> {
        let revision = Revision(lease.meta.annotations.get(AppliedRoutes::ANNOTATION)?.parse().ok()?);
        (revision <= lease.revision).then_some(revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_as_it_was_written() {
        let conflict = NodePortConflict { ports: [("TCP", 80)].into(), program: "nginx".into(), ..Default::default() };
        let forwarded = [("UDP", 53), ("UDP", 54)].into();
        let report = NodePortReport { forwarded, gateway: PortSet::new(), conflicts: vec![conflict] };
        let text = report.to_annotation();
        assert_eq!(text, r#"{"forwarded":"53-54/UDP","conflicts":[{"ports":"80/TCP","program":"nginx"}]}"#);
        assert_eq!(serde_json::from_str::<NodePortReport>(&text).unwrap(), report);
        assert_eq!(NodePortReport::default().to_annotation(), "{}");
    }
}
