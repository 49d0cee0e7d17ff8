//! The ports of nodes that lead to pods, and who can reach each of them.
//!
//! A port is spread over several objects: a Service or a pod template publishes it, and an annotation of a Service has
//! its scope (`port_scopes`). Commands, diagnoses, hazards and rollbacks all read it through this module.

use std::net::IpAddr;

use serde_json::Value;

use super::{
    PROJECT_LABEL, SERVICE_LABEL, pod_template,
    port_scopes::{PortScope, PortScopes, is_public},
};
use crate::{
    json::{at, find_number, find_text, list_at, map_at, text_at},
    port_claims::{ProtocolPort, protocol},
};

/// The ports that are public without an address in the Compose file.
pub const WEB_PORTS: [u16; 2] = [80, 443];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedPort {
    /// The name of the Compose service. It is empty for other pods.
    pub service: String,
    /// The name of the Service that declares the scope, or would.
    pub declared_by: String,
    pub binding: PortBinding,
    /// As in `PortScopes`: the published number, or the Service's own port if the cluster chooses that number.
    pub port: ProtocolPort,
    pub node_port: Option<u16>,
    /// The number or name of the container's port.
    pub target: Value,
    pub declared: Option<PortScope>,
    has_source_ranges: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortBinding {
    /// A port of a load balancer or of an external IP.
    Fixed,
    /// A port of a NodePort Service.
    NodePort,
    /// A port of the pod's own node, possibly at only one address.
    Host(Option<IpAddr>),
}

/// Who can connect to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortReach {
    /// Only programs on the node.
    Local,
    Private,
    /// The clients in `loadBalancerSourceRanges`.
    Restricted,
    Public,
}

/// Consecutive ports that one item of `ports` can publish.
#[derive(Clone, Copy, Debug)]
pub struct PublishedRange<'a> {
    pub first: &'a PublishedPort,
    pub last: &'a PublishedPort,
}

impl PortReach {
    pub fn word(self) -> &'static str {
        match self {
            PortReach::Local => "local",
            PortReach::Private => "private",
            PortReach::Restricted => "restricted",
            PortReach::Public => "public",
        }
    }
}

impl PublishedPort {
    pub fn of_service(service: &Value) -> Vec<PublishedPort> {
        let binding = match text_at(service, "spec.type") {
            "LoadBalancer" => PortBinding::Fixed,
            "NodePort" => PortBinding::NodePort,
            _ if !list_at(service, "spec.externalIPs").is_empty() => PortBinding::Fixed,
            _ => return Vec::new(),
        };

        let scopes = PortScopes::of_json(service);
        let ports = list_at(service, "spec.ports").iter().filter_map(|entry| {
            let port = (protocol(find_text(entry, "protocol")), number_at(entry, "port")?);
            Some(PublishedPort {
                service: compose_service(at(service, "spec.selector")),
                declared_by: text_at(service, "metadata.name").to_owned(),
                binding,
                port,
                node_port: number_at(entry, "nodePort"),
                target: service_target(entry).clone(),
                declared: scopes.declared(port),
                has_source_ranges: !list_at(service, "spec.loadBalancerSourceRanges").is_empty(),
            })
        });
        ports.collect()
    }

    /// Returns all ports that lead to the pods of a template. `services` are those of its namespace.
    pub fn of_template(template: &Value, services: &[Value]) -> Vec<PublishedPort> {
        let selecting = services.iter().filter(|service| selects(service, template));
        selecting.flat_map(PublishedPort::of_service).chain(host_ports(template, services)).collect()
    }

    /// Returns the ports that Compose files have published, given the objects of one namespace.
    pub fn of_compose<'a>(services: &[Value], workloads: impl IntoIterator<Item = &'a Value>) -> Vec<PublishedPort> {
        let has_label = |object: &Value, label: &str| at(object, "metadata.labels").get(label).is_some();

        // `kubectl expose` copies both labels of a workload to its Service.
        let converted = services.iter().filter(|it| has_label(it, PROJECT_LABEL) && !has_label(it, SERVICE_LABEL));
        let templates = workloads.into_iter().map(pod_template).filter(|it| has_label(it, SERVICE_LABEL));

        let of_services = converted.flat_map(PublishedPort::of_service);
        of_services.chain(templates.flat_map(|template| host_ports(template, services))).collect()
    }

    /// Returns the number to which clients connect. A node port has none until the cluster has chosen it.
    pub fn number(&self) -> Option<u16> {
        if self.binding == PortBinding::NodePort { self.node_port } else { Some(self.port.1) }
    }

    pub fn reach(&self) -> PortReach {
        match (self.binding, self.declared) {
            (PortBinding::Host(Some(address)), _) if address.is_loopback() => PortReach::Local,
            (_, Some(PortScope::Private)) => PortReach::Private,
            _ if self.has_source_ranges => PortReach::Restricted,
            _ => PortReach::Public,
        }
    }

    /// Returns whether anybody can connect. Source ranges do not cover the node port of a load balancer.
    pub fn is_open(&self) -> bool {
        self.reach() == PortReach::Public || self.reach() == PortReach::Restricted && self.node_port.is_some()
    }

    /// Returns whether a Compose port is open although its file may not say so, because it has no declared scope.
    pub fn is_unconfirmed(&self) -> bool {
        let has_public_address = matches!(self.binding, PortBinding::Host(Some(address)) if is_public(&address));
        self.is_open() && self.declared.is_none() && !has_public_address && !self.is_web()
    }

    pub fn is_web(&self) -> bool {
        self.binding != PortBinding::NodePort && WEB_PORTS.contains(&self.port.1)
    }

    /// Returns whether clients see both as the same port. A number can move between services and bindings, but a node
    /// port belongs to its Service.
    pub fn is_same(&self, other: &PublishedPort) -> bool {
        let has_node_port = [self, other].iter().any(|it| it.binding == PortBinding::NodePort);
        self.port == other.port && (!has_node_port || self.declared_by == other.declared_by)
    }

    fn is_followed_by(&self, next: &PublishedPort) -> bool {
        let step = |one: Option<i64>, other: Option<i64>| one.zip(other).is_some_and(|(one, other)| one + 1 == other);
        (&self.declared_by, self.binding, self.declared) == (&next.declared_by, next.binding, next.declared)
            && self.port.0 == next.port.0
            && step(Some(self.port.1.into()), Some(next.port.1.into()))
            && step(self.target.as_i64(), next.target.as_i64())
    }
}

impl<'a> PublishedRange<'a> {
    pub fn all(ports: &'a [PublishedPort]) -> impl Iterator<Item = PublishedRange<'a>> {
        let chunks = ports.chunk_by(PublishedPort::is_followed_by);
        chunks.filter_map(|chunk| Some(PublishedRange { first: chunk.first()?, last: chunk.last()? }))
    }

    /// Returns the numbers in the Compose file, as in `6000-6010`.
    pub fn numbers(self) -> String {
        span(self.first.port.1, self.last.port.1)
    }

    /// Returns the numbers with their protocol, as in `6000-6010/udp`.
    pub fn label(self) -> String {
        format!("{}/{}", self.numbers(), self.first.port.0.to_lowercase())
    }

    /// Returns the subject of a sentence, as in `port 8080/tcp`.
    pub fn describe(self) -> String {
        match (self.first.binding, self.first.node_port) {
            (PortBinding::NodePort, Some(number)) if self.first == self.last => {
                format!("node port {number} (for {})", self.label())
            }
            (PortBinding::NodePort, _) => format!("a node port for {}", self.label()),
            _ => format!("port {}", self.label()),
        }
    }

    /// Returns the change to the Compose file that makes these ports public.
    pub fn publishing_edit(self) -> String {
        let published = match self.first.binding {
            PortBinding::Host(None) => return "add `host_ip: 0.0.0.0` to its item of `ports`".to_owned(),
            PortBinding::NodePort => String::new(),
            _ => self.numbers(),
        };

        let targets = span(&self.first.target, &self.last.target);
        let protocol = self.first.port.0;
        let suffix = if protocol == "TCP" { String::new() } else { format!("/{}", protocol.to_lowercase()) };
        format!("write \"0.0.0.0:{published}:{targets}{suffix}\" in `ports`")
    }
}

/// Returns whether a Service selects the pods of a template.
pub fn selects(service: &Value, template: &Value) -> bool {
    let labels = at(template, "metadata.labels");
    let mut selector = map_at(service, "spec.selector").peekable();
    selector.peek().is_some() && selector.all(|(key, value)| labels.get(key) == Some(value))
}

/// Returns the number or name of the container's port for an item of a Service's `ports`.
pub fn service_target(entry: &Value) -> &Value {
    entry.get("targetPort").unwrap_or(at(entry, "port"))
}

/// Returns the items of `ports` in all containers of a template.
pub fn container_ports(template: &Value) -> impl Iterator<Item = &Value> {
    list_at(template, "spec.containers").iter().flat_map(|container| list_at(container, "ports"))
}

fn host_ports(template: &Value, services: &[Value]) -> Vec<PublishedPort> {
    let name = compose_service(at(template, "metadata.labels"));
    let own = services.iter().find(|service| text_at(service, "metadata.name") == name);
    let scopes = own.map(PortScopes::of_json).unwrap_or_default();

    let ports = container_ports(template).filter_map(|entry| {
        let port = (protocol(find_text(entry, "protocol")), number_at(entry, "hostPort")?);
        let address = find_text(entry, "hostIP").and_then(|text| text.parse::<IpAddr>().ok());
        Some(PublishedPort {
            service: name.clone(),
            declared_by: name.clone(),
            binding: PortBinding::Host(address.filter(|address| !address.is_unspecified())),
            port,
            node_port: None,
            target: at(entry, "containerPort").clone(),
            declared: scopes.declared(port),
            has_source_ranges: false,
        })
    });
    ports.collect()
}

fn compose_service(labels: &Value) -> String {
    labels.get(SERVICE_LABEL).and_then(Value::as_str).unwrap_or("").to_owned()
}

fn number_at(entry: &Value, field: &str) -> Option<u16> {
    u16::try_from(find_number(entry, field)?).ok().filter(|number| *number > 0)
}

fn span<T: PartialEq + std::fmt::Display>(first: T, last: T) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compose::port_scopes::PORT_SCOPES_ANNOTATION;

    fn service(name: &str, kind: &str, scopes: &str, ports: Value) -> Value {
        let annotations = json!({PORT_SCOPES_ANNOTATION: scopes});
        json!({
            "metadata": {"name": name, "labels": {PROJECT_LABEL: "shop"}, "annotations": annotations},
            "spec": {"type": kind, "selector": {SERVICE_LABEL: "db"}, "ports": ports},
        })
    }

    #[test]
    fn each_range_has_its_reach_and_the_edit_that_publishes_it() {
        let udp = |port: u16| json!({"port": port, "targetPort": port - 10, "protocol": "UDP"});
        let fixed = json!([udp(60), udp(61), udp(62), {"port": 443}, {"port": 25}]);
        let services = [
            service("db", "ClusterIP", "private: 81/TCP", json!([{"port": 80}])),
            service("db-published", "LoadBalancer", "private: 60-61/UDP; public: 62/UDP", fixed),
            service("db-node-ports", "NodePort", "private: 80/TCP", json!([{"port": 80, "nodePort": 30000}])),
        ];
        let host = json!([
            {"containerPort": 80, "hostPort": 81}, {"containerPort": 80, "hostPort": 82, "hostIP": "127.0.0.1"},
        ]);
        let template =
            json!({"metadata": {"labels": {SERVICE_LABEL: "db"}}, "spec": {"containers": [{"ports": host}]}});

        let ports = PublishedPort::of_template(&template, &services);
        assert_eq!(ports, PublishedPort::of_compose(&services, [&json!({"spec": {"template": template}})]));

        let lines = PublishedRange::all(&ports).map(|range| match range.first.reach() {
            PortReach::Private => format!("{}: {}", range.describe(), range.publishing_edit()),
            _ if range.first.is_unconfirmed() => format!("{}: unconfirmed", range.describe()),
            reach => format!("{}: {}", range.describe(), reach.word()),
        });
        let expected = [
            "port 60-61/udp: write \"0.0.0.0:60-61:50-51/udp\" in `ports`",
            "port 62/udp: public",
            "port 443/tcp: public",
            "port 25/tcp: unconfirmed",
            "node port 30000 (for 80/tcp): write \"0.0.0.0::80\" in `ports`",
            "port 81/tcp: add `host_ip: 0.0.0.0` to its item of `ports`",
            "port 82/tcp: local",
        ];
        assert_eq!(Vec::from_iter(lines), expected);
    }
}
