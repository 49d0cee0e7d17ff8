//! Decides which ports at external addresses a Service may have on this node.
//!
//! Users write `externalIPs` and ports, and the load balancer controller acts only after nodes have seen the change. So
//! the node checks for itself. In order of precedence: the reserved ports of machines; the ports of Ingresses, node ports
//! and the ports that load balancers hold; `externalIPs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use copepod_api::{
    CollectMap,
    port_claims::{self, ClaimScope, PORTS_HELD, PortClaim, PortSet},
    reserved_ports::is_reserved_port,
};
use copepod_interfaces::ClusterNetworkState;
use copepod_network::{Protocol, Withheld};
use k8s_openapi::api::core::v1::Service;

use super::services::{external_ips, protocol};

/// The EndpointSlice that lists all servers.
const SERVERS: &str = "default/kubernetes";

const INGRESS_PORTS: [Port; 2] = [("TCP", 80), ("TCP", 443)];

/// The labels of Services whose addresses lead to the gateway.
const OF_GATEWAY: [&str; 2] = ["gateway.networking.k8s.io/gateway-name", "copepod.io/ingress-addresses"];

type Port = (&'static str, u16);

/// What the machines of the cluster need for themselves.
#[derive(Debug, Default, PartialEq)]
pub struct Machines {
    /// Of nodes and servers.
    pub addresses: BTreeSet<IpAddr>,
    /// The TCP ports at which the servers and this agent are configured to listen.
    ports: BTreeSet<u16>,
}

impl Machines {
    pub fn of(cluster: &ClusterNetworkState, api_port: Option<u16>) -> Machines {
        let servers = cluster.slices.get(SERVERS);
        let nodes = cluster.peers.others.values().chain(cluster.peers.own.iter().map(|(_, address)| address));
        let ipv6 = cluster.peers.mesh.values().flat_map(|node| [Some(node.address), node.info.ipv6.map(IpAddr::V6)]);
        let nodes = nodes.copied().map(IpAddr::V4).chain(ipv6.flatten());
        let ports = servers.iter().flat_map(|slice| &slice.ports).filter_map(|port| u16::try_from(port.port).ok());
        Machines {
            addresses: nodes.chain(servers.iter().flat_map(|slice| slice.endpoints.keys().copied())).collect(),
            ports: ports.chain(api_port).collect(),
        }
    }

    pub fn may_differ(before: &ClusterNetworkState, now: &ClusterNetworkState) -> bool {
        before.peers != now.peers || before.slices.get(SERVERS) != now.slices.get(SERVERS)
    }

    pub fn reserves(&self, protocol: &str, port: u16) -> bool {
        is_reserved_port(protocol, port) || protocol == "TCP" && self.ports.contains(&port)
    }
}

/// What a Service asks for outside of the cluster.
#[derive(Debug, PartialEq)]
struct Request {
    ports: PortSet,
    node_ports: PortSet,
    external: BTreeSet<IpAddr>,
    /// The addresses of its load balancer, and the ports that it holds there.
    balanced: BTreeSet<IpAddr>,
    held: PortSet,
    /// It holds them at the addresses of all nodes, listed or not.
    is_on_nodes: bool,
    is_of_gateway: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Frontend {
    OfNodes(Port),
    BalancedAddress(IpAddr),
    Balanced(IpAddr, Port),
    External(IpAddr, Port),
}

impl Request {
    fn of(service: &Service) -> Option<Request> {
        let spec = service.spec.as_ref()?;
        let status = service.status.as_ref().filter(|_| spec.type_.as_deref() == Some("LoadBalancer"));
        let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref()).into_iter().flatten();
        let balanced: BTreeSet<IpAddr> = ingress.filter_map(|ingress| ingress.ip.as_deref()?.parse().ok()).collect();
        let (node_ports, external) = (port_claims::node_ports(service), external_ips(spec).collect::<BTreeSet<_>>());
        (status.is_some() || !node_ports.is_empty() || !external.is_empty()).then(|| Request {
            ports: port_claims::service_ports(service),
            held: port_claims::balanced_ports(service),
            is_on_nodes: PortClaim::of(service, PORTS_HELD).is_some_and(|claim| claim.scope != ClaimScope::Pool),
            is_of_gateway: service.metadata.labels.iter().flatten().any(|(name, _)| OF_GATEWAY.contains(&&**name)),
            node_ports,
            external,
            balanced,
        })
    }

    fn frontends(&self) -> Vec<Frontend> {
        let of_nodes = self.node_ports.iter().chain(self.held.iter().filter(|_| self.is_on_nodes));
        let mut all: Vec<Frontend> = of_nodes.copied().map(Frontend::OfNodes).collect();
        for address in self.balanced.iter().filter(|_| !self.is_on_nodes) {
            all.push(Frontend::BalancedAddress(*address));
            all.extend(self.held.iter().map(|port| Frontend::Balanced(*address, *port)));
        }
        for address in &self.external {
            all.extend(self.ports.iter().map(|port| Frontend::External(*address, *port)));
        }
        all
    }
}

/// What a Service does not get.
#[derive(Debug, Default, PartialEq)]
pub struct Restrictions {
    pub withheld: BTreeMap<(IpAddr, Protocol, u16), Withheld>,
    pub node_ports: BTreeSet<(Protocol, u16)>,
    /// About the first of them.
    pub warning: Option<String>,
}

#[derive(Default)]
pub struct Frontends {
    pub machines: Machines,
    has_ingresses: bool,
    /// By the key of the Service, like `restrictions`.
    requests: BTreeMap<Arc<str>, Request>,
    /// The Services with `externalIPs`.
    external: BTreeSet<Arc<str>>,
    claims: BTreeMap<Frontend, BTreeSet<Arc<str>>>,
    restrictions: BTreeMap<Arc<str>, Restrictions>,
    /// The Services whose restrictions may have changed.
    stale: BTreeSet<Arc<str>>,
    /// Grows whenever `inside` may have changed.
    pub n_changes: u64,
}

impl Frontends {
    pub fn set_machines(&mut self, machines: Machines) {
        if self.machines != machines {
            self.machines = machines;
            self.n_changes += 1;
            self.stale.extend(self.requests.keys().cloned());
        }
    }

    pub fn set_has_ingresses(&mut self, has_ingresses: bool) {
        if std::mem::replace(&mut self.has_ingresses, has_ingresses) != has_ingresses {
            self.stale.extend(self.external.iter().cloned());
        }
    }

    pub fn set_service(&mut self, key: &Arc<str>, service: Option<&Service>) {
        let new = service.and_then(Request::of);
        if self.requests.get(key) == new.as_ref() {
            return;
        }
        for frontend in self.requests.remove(key).iter().flat_map(Request::frontends) {
            if self.claims.get_mut(&frontend).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
                self.claims.remove(&frontend);
            }
        }
        self.n_changes += 1;
        self.external.remove(key);
        self.stale.insert(key.clone());
        let Some(new) = new else { return };
        for frontend in new.frontends() {
            self.claims.entry(frontend).or_default().insert(key.clone());
        }
        self.external.extend((!new.external.is_empty()).then(|| key.clone()));
        self.requests.insert(key.clone(), new);
    }

    /// Follows the changes since the last call, and returns the Services whose restrictions differ.
    pub fn settle(&mut self) -> Vec<Arc<str>> {
        let mut stale = std::mem::take(&mut self.stale);
        if !stale.is_empty() {
            stale.extend(self.external.iter().cloned());
        }
        stale.retain(|key| {
            let new = self.requests.get(key).map(|request| self.restrict(key, request)).unwrap_or_default();
            let differs = self.restrictions.remove(key).unwrap_or_default() != new;
            self.restrictions.extend((new != Restrictions::default()).then(|| (key.clone(), new)));
            differs
        });
        stale.into_iter().collect()
    }

    /// As `GatewayState::inside`. NetworkPolicies treat the gateway as a node, so they may let it in where a tenant's pods fail.
    /// It connects to such servers only over IPv4.
    pub fn inside(&self) -> BTreeMap<u16, BTreeSet<Ipv4Addr>> {
        let machines = &self.machines.addresses;
        let mut inside = BTreeMap::from([(0, machines.clone())]);
        // `externalIPs` cannot take a port there, and must not close it to others.
        let is_held = |address: IpAddr| {
            machines.contains(&address) || self.claims.contains_key(&Frontend::BalancedAddress(address))
        };
        let is_of_gateway = |key: &Arc<str>| self.requests.get(key).is_some_and(|request| request.is_of_gateway);
        for (frontend, _) in self.claims.iter().filter(|(_, keys)| !keys.iter().all(is_of_gateway)) {
            match *frontend {
                Frontend::External(address, _) if is_held(address) => (),
                Frontend::Balanced(address, ("TCP", port)) | Frontend::External(address, ("TCP", port)) => {
                    inside.entry(port).or_default().insert(address);
                }
                Frontend::OfNodes(("TCP", port @ (80 | 443))) => inside.entry(port).or_default().extend(machines),
                _ => (),
            }
        }
        let ipv4 = |address| if let IpAddr::V4(address) = address { Some(address) } else { None };
        inside
            .into_iter()
            .map(|(port, addresses)| (port, addresses.into_iter().filter_map(ipv4).collect()))
            .collect_map()
    }

    pub fn restrictions(&self) -> &BTreeMap<Arc<str>, Restrictions> {
        &self.restrictions
    }

    fn restrict(&self, key: &str, request: &Request) -> Restrictions {
        let mut own = Restrictions::default();
        for &(name, number) in request.node_ports.iter().filter(|port| self.machines.reserves(port.0, port.1)) {
            own.node_ports.insert((protocol(name), number));
            own.warning.get_or_insert_with(|| format!("node port {number}/{name} is not forwarded: it is {RESERVED}"));
        }
        for &address in request.balanced.union(&request.external) {
            let is_machine = self.machines.addresses.contains(&address);
            for &port @ (name, number) in &request.ports {
                let is_balanced = request.balanced.contains(&address);
                let why = match is_balanced {
                    true => (is_machine && self.machines.reserves(name, number)).then(|| RESERVED.to_owned()),
                    false => self.owner(key, address, port, is_machine),
                };
                // The controller reports the ports that it has not assigned.
                let withheld = if why.is_some() || is_balanced && !request.held.contains(&port) {
                    Some(Withheld::Always)
                } else {
                    (!is_balanced && self.owner_on_nodes(key, port).is_some()).then_some(Withheld::IfLocal)
                };
                own.withheld.extend(withheld.map(|withheld| ((address, protocol(name), number), withheld)));
                if let Some(why) = why.filter(|_| own.warning.is_none()) {
                    let what = format!(
                        "{}/{name} is not forwarded to this Service",
                        std::net::SocketAddr::new(address, number)
                    );
                    own.warning = Some(format!("{what}: it is {why}; use another address or port"));
                }
            }
        }
        own
    }

    /// Why a port of an external IP belongs to somebody else.
    fn owner(&self, key: &str, address: IpAddr, port: Port, is_machine: bool) -> Option<String> {
        let namespace = |key: &str| key.split('/').next().map(str::to_owned);
        let of_address = self.claimants(Frontend::BalancedAddress(address)).filter(|_| !is_machine);
        let others = (self.claimants(Frontend::Balanced(address, port)).filter(|other| *other != key))
            .chain(of_address.filter(|other| namespace(other) != namespace(key)))
            // Admission keeps other namespaces from joining in.
            .chain(self.claimants(Frontend::External(address, port)).next_back().filter(|last| *last != key));
        let on_nodes = is_machine.then(|| self.owner_on_nodes(key, port)).flatten();
        on_nodes.or_else(|| others.map(|other| in_use(other, key)).next())
    }

    fn owner_on_nodes(&self, key: &str, port: Port) -> Option<String> {
        if self.machines.reserves(port.0, port.1) {
            return Some(RESERVED.to_owned());
        }
        if self.has_ingresses && INGRESS_PORTS.contains(&port) {
            return Some(OF_INGRESSES.to_owned());
        }
        self.claimants(Frontend::OfNodes(port)).find(|other| *other != key).map(|other| in_use(other, key))
    }

    /// Why a pod of this namespace cannot have a host port. Charts often publish one port both ways.
    pub fn host_port_owner(&self, namespace: &str, port: Port) -> Option<String> {
        let is_foreign = |key: &&str| key.split('/').next() != Some(namespace);
        let of_service =
            || self.claimants(Frontend::OfNodes(port)).find(is_foreign).map(|other| in_use(other, namespace));
        (self.has_ingresses && INGRESS_PORTS.contains(&port)).then(|| OF_INGRESSES.to_owned()).or_else(of_service)
    }

    fn claimants(&self, frontend: Frontend) -> impl DoubleEndedIterator<Item = &str> {
        self.claims.get(&frontend).into_iter().flatten().map(|key| &**key)
    }
}

pub const RESERVED: &str = "reserved for the nodes and servers themselves";

const OF_INGRESSES: &str = "in use by Ingresses";

/// `reader` is the key or the namespace of the object that is told.
fn in_use(key: &str, reader: &str) -> String {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    let own = reader.split('/').next().unwrap_or_default();
    format!("in use by {}", copepod_api::NamespacedName::new(namespace, name).as_seen_from(own, "Service"))
}
