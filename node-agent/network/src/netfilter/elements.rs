//! Translates services and host ports into elements of the table's maps.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use copepod_primitives::cidr::{IpFamily, IpNet};
use sha2::{Digest, Sha256};

use crate::{
    layout::FamilyLayout,
    netfilter::{
        expressions::{NftCompare, NftRule, NftVerdict, PacketField, octets},
        intervals::{IntervalSet, interval},
        maps::{ALL_PORTS, ALL_PORTS_ENDPOINTS, PRIVATE_FRONTS, PRIVATE_NODE_PORTS, PRIVATE_NUMBERS},
        service_chains::{FrontendKind, ServiceChain, slots_for},
    },
    services::{ExternalIp, HostPortForward, Protocol, Service, ServiceEndpoint, ServicePort, Withheld},
};

/// A part of a concatenated key: a multiple of four bytes in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyPart {
    Address(IpAddr),
    Protocol(Protocol),
    Port(u16),
    /// The index of an endpoint.
    Index(u32),
}

impl KeyPart {
    pub fn write(self, into: &mut Vec<u8>) {
        match self {
            KeyPart::Address(address) => into.extend(octets(address)),
            KeyPart::Protocol(protocol) => into.push(protocol.number()),
            KeyPart::Port(port) => into.extend(port.to_be_bytes()),
            KeyPart::Index(place) => into.extend(place.to_ne_bytes()),
        }
        into.resize(into.len().next_multiple_of(4), 0);
    }
}

impl fmt::Debug for KeyPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyPart::Address(address) => write!(f, "{address}"),
            KeyPart::Protocol(protocol) => f.write_str(protocol.word()),
            KeyPart::Port(port) => write!(f, "{port}"),
            KeyPart::Index(place) => write!(f, "#{place}"),
        }
    }
}

pub type ElementKey = Vec<KeyPart>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElementValue {
    /// An element of a set, which has no value.
    Member,
    DnatTo(SocketAddr),
    /// Continues in a chain.
    Goto(String),
    /// Jumps to a chain, and continues with the next rule if that chain has no verdict.
    Jump(String),
    /// No endpoint of this node may answer, but others exist. The packet is dropped, so that the client tries again and
    /// reaches another node.
    Drop,
    /// No element, whatever another service with the same address and port has there.
    Vacant,
}

impl ElementValue {
    pub fn verdict(&self) -> Option<NftVerdict> {
        match self {
            ElementValue::Goto(chain) => Some(NftVerdict::Goto(chain.clone())),
            ElementValue::Jump(chain) => Some(NftVerdict::Jump(chain.clone())),
            ElementValue::Drop => Some(NftVerdict::Drop),
            ElementValue::Member | ElementValue::DnatTo(_) | ElementValue::Vacant => None,
        }
    }
}

/// The elements of every map and set.
pub type MapElements = BTreeMap<&'static str, BTreeMap<ElementKey, ElementValue>>;

/// The part of the ruleset that depends on services, pods and policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DynamicRuleset {
    pub elements: MapElements,
    /// Chains that elements refer to. The content of a chain follows from its name.
    pub chains: BTreeMap<String, ChainRules>,
    /// Sets of addresses that these chains use.
    pub sets: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Constant sets that these chains use.
    pub intervals: BTreeMap<String, IntervalSet>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChainRules {
    /// Encoded only for a kernel that lacks the chain, which few changes of a service meet.
    Shared(ServiceChain),
    Encoded(Vec<NftRule>),
}

impl ChainRules {
    /// For a chain of which only the name matters.
    pub const NONE: ChainRules = ChainRules::Encoded(Vec::new());

    pub fn rules(&self, family: IpFamily) -> Cow<'_, [NftRule]> {
        match self {
            ChainRules::Shared(chain) => Cow::Owned(chain.rules(family)),
            ChainRules::Encoded(rules) => Cow::Borrowed(rules),
        }
    }
}

impl DynamicRuleset {
    /// Adds a chain with these rules, unless there is one, and returns its name.
    pub fn add_chain(&mut self, prefix: &str, rules: Vec<NftRule>) -> String {
        let name = name_by_content(prefix, rules.iter().map(|rule| rule.expressions.as_slice()));
        self.chains.entry(name.clone()).or_insert(ChainRules::Encoded(rules));
        name
    }
}

/// A name made from what it stands for, so a restarted agent finds it again. Tenants choose the content, so the hash
/// must not let one of them make the name of another's chain. Each part is hashed with its length: the same bytes in
/// other parts are different content.
pub fn name_by_content<'a>(prefix: &str, parts: impl Iterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    let first = hash.finalize().iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte));
    format!("{prefix}-{first:016x}")
}

pub fn service_rules(layout: &FamilyLayout, service: &Service) -> DynamicRuleset {
    let mut writer = RulesetBuilder { ruleset: DynamicRuleset::default(), layout };
    // A Service without a cluster IP counts as one of IPv4.
    let is_of_family =
        service.address.map_or(layout.dns.is_some(), |_| service.addresses().any(|it| layout.family.has(it)));
    if service.has_other_proxy || !is_of_family {
        return writer.ruleset;
    }
    // Users choose a service's external addresses, so those that belong to the cluster are ignored.
    let is_outside = |address| layout.family.has(address) && !layout.has_pod(address) && !layout.has_service(address);
    let outer = service.outer.iter().filter(|outer| is_outside(outer.address));
    let mut guarded = |ExternalIp { address, sources }: &ExternalIp| (*address, writer.only_from(sources));
    let outer: Vec<(IpAddr, Option<ElementValue>)> = outer.map(&mut guarded).collect();
    for port in &service.ports {
        writer.port(service, port, &outer);
    }
    writer.all_ports(service);
    writer.ruleset
}

/// The rules for the host ports of the pod at this address.
pub fn host_port_rules(layout: &FamilyLayout, pod: IpAddr, ports: &[HostPortForward]) -> DynamicRuleset {
    let mut writer = RulesetBuilder { ruleset: DynamicRuleset::default(), layout };
    for port in ports.iter().filter(|port| port.host_ip.is_none_or(|address| layout.family.has(address))) {
        let key = vec![KeyPart::Protocol(port.protocol), KeyPart::Port(port.host_port)];
        let to = ElementValue::DnatTo(SocketAddr::new(pod, port.container_port));
        writer.hairpin(pod);
        let address = port.host_ip.filter(|address| !address.is_unspecified());
        if port.is_private {
            writer.make_private(address, port.protocol, port.host_port);
        }
        match address {
            Some(address) => writer.put("host_address_ports", [vec![KeyPart::Address(address)], key].concat(), to),
            None => writer.put("host_ports", key, to),
        }
    }
    writer.ruleset
}

struct RulesetBuilder<'a> {
    ruleset: DynamicRuleset,
    layout: &'a FamilyLayout,
}

impl RulesetBuilder<'_> {
    fn put(&mut self, map: &'static str, key: ElementKey, value: ElementValue) {
        self.ruleset.elements.entry(map).or_default().insert(key, value);
    }

    fn goes(&mut self, chain: ServiceChain) -> ElementValue {
        let name = chain.name();
        self.ruleset.chains.insert(name.clone(), ChainRules::Shared(chain));
        ElementValue::Goto(name)
    }

    /// Jumps to a chain that drops packets from other sources than these; `None` if all are allowed.
    fn only_from(&mut self, sources: &[IpNet]) -> Option<ElementValue> {
        let family = self.layout.family;
        let own = sources.iter().filter(|range| family.has(range.addr())).copied().map(interval).collect();
        let Some(allowed) = self.ruleset.match_intervals(family, PacketField::Source, own) else {
            // Ranges of the other family allow nobody here.
            return (!sources.is_empty()).then_some(ElementValue::Drop);
        };
        let rules = vec![allowed.verdict(&NftVerdict::Return), NftRule::new(family).drop()];
        Some(ElementValue::Jump(self.ruleset.add_chain("from", rules)))
    }

    /// Jumps to a chain that treats packets for an address of this machine as if the service did not name it.
    fn unless_local(&mut self) -> ElementValue {
        let family = self.layout.family;
        let local = || NftRule::new(family).fib_local(PacketField::Destination, NftCompare::Equal);
        let verdicts = [NftVerdict::Jump("local_ports".to_owned()), NftVerdict::Accept];
        ElementValue::Jump(self.ruleset.add_chain("unless-local", verdicts.map(|it| local().verdict(&it)).to_vec()))
    }

    /// Registers a pod that may be an endpoint for its own requests. Their source must be translated, or the pod would
    /// get packets from its own address.
    fn hairpin(&mut self, pod: IpAddr) {
        self.put("hairpins", vec![KeyPart::Address(pod); 2], ElementValue::Member);
    }

    /// Makes a port private at one address, or with `None` at all addresses of this machine.
    fn make_private(&mut self, address: Option<IpAddr>, protocol: Protocol, port: u16) {
        let number = vec![KeyPart::Protocol(protocol), KeyPart::Port(port)];
        self.put(PRIVATE_NUMBERS, number.clone(), ElementValue::Member);
        match address {
            Some(address) => {
                self.put(PRIVATE_FRONTS, [vec![KeyPart::Address(address)], number].concat(), ElementValue::Member);
            }
            None => self.put(PRIVATE_NODE_PORTS, number, ElementValue::Member),
        }
    }

    /// `outer`: the external addresses, with the check of their sources.
    fn port(&mut self, service: &Service, port: &ServicePort, outer: &[(IpAddr, Option<ElementValue>)]) {
        let family = self.layout.family;
        let local = reached(port, family, |endpoint| endpoint.is_local);
        let all = nearest(service, port, family);
        for endpoint in &local {
            self.hairpin(endpoint.ip());
        }
        let protocol = KeyPart::Protocol(port.protocol);
        let is_private = service.private_ports.contains(&(port.protocol, port.port));
        // The check of a private port cannot tell the machine's clients from the service's, so it shares no address.
        let withheld = |address: &IpAddr| {
            let withheld = service.withheld.get(&(*address, port.protocol, port.port)).copied();
            withheld.map(|withheld| if is_private { Withheld::Always } else { withheld })
        };
        if is_private {
            for (address, _) in outer.iter().filter(|(address, _)| withheld(address).is_none()) {
                self.make_private(Some(*address), port.protocol, port.port);
            }
            if let Some(node_port) = port.node_port {
                self.make_private(None, port.protocol, node_port);
            }
        }
        // A private port answers on every node, even if the public ports of its service keep their clients' addresses.
        let is_kept = service.external_traffic_local && !is_private;
        if all.is_empty() {
            for (address, _) in outer.iter().filter(|(address, _)| withheld(address).is_none()) {
                let key = vec![KeyPart::Address(*address), protocol, KeyPart::Port(port.port)];
                self.put("unserved", key, ElementValue::Member);
            }
            return;
        }
        let record = service.affinity.map(|time| self.goes(ServiceChain::Record(time)));
        let sticky = record.is_some();
        // A service with the address of the DNS service is ignored at that address.
        if let Some(address) = service.addresses().find(|it| family.has(*it) && Some(*it) != self.layout.dns) {
            let key = vec![KeyPart::Address(address), protocol, KeyPart::Port(port.port)];
            let endpoints = if service.internal_traffic_local { &local } else { &all };
            self.front(FrontendKind::Service, &key, sticky, endpoints);
            if let Some(record) = record.clone() {
                self.put("sticky_services", key, record);
            }
        }
        for (address, only_from) in outer {
            let guard = match withheld(address) {
                Some(Withheld::Always) => continue,
                Some(Withheld::IfLocal) => Some(self.unless_local()),
                None => only_from.clone(),
            };
            let key = vec![KeyPart::Address(*address), protocol, KeyPart::Port(port.port)];
            self.put("outer", key[..1].to_vec(), ElementValue::Jump("outer".to_owned()));
            if let Some(guard) = guard {
                self.put("outer_sources", key.clone(), guard);
            }
            self.front(FrontendKind::Outer, &key, sticky, &all);
            if is_kept {
                self.front(FrontendKind::OuterKept, &key, sticky, &local);
            }
            if let Some(record) = record.clone() {
                self.put("sticky_services", key, record);
            }
        }
        if let Some(node_port) = port.node_port {
            let key = vec![protocol, KeyPart::Port(node_port)];
            self.front(FrontendKind::Port, &key, sticky, &all);
            if is_kept {
                self.front(FrontendKind::Kept, &key, sticky, &local);
            }
            if let Some(record) = record {
                self.put("sticky_ports", key, record);
            }
        }
    }

    /// For the ports that a service does not list, and for all while no pod is ready: as with Docker, a pod is reached
    /// before it is healthy. Traffic policies and affinity do not apply.
    fn all_ports(&mut self, service: &Service) {
        let family = self.layout.family;
        let address = service.addresses().find(|it| family.has(*it) && Some(*it) != self.layout.dns);
        let Some(address) = address.filter(|_| !service.all_ports.is_empty()).map(KeyPart::Address) else { return };
        let port = ServicePort { endpoints: service.all_ports.clone(), ..ServicePort::default() };
        let all = || service.all_ports.iter().filter(|endpoint| family.has(endpoint.address));
        for endpoint in all().filter(|endpoint| endpoint.is_local) {
            self.hairpin(endpoint.address);
        }
        let mut endpoints = BTreeSet::from_iter(reached(&port, family, |_| true));
        if endpoints.is_empty() {
            endpoints.extend(all().map(|endpoint| SocketAddr::new(endpoint.address, endpoint.port)));
        }
        if endpoints.is_empty() {
            return;
        }
        let pick = self.goes(ServiceChain::PickForAllPorts { slots: slots_for(endpoints.len()) });
        self.put(ALL_PORTS, vec![address], pick);
        for (place, endpoint) in (0..).zip(endpoints) {
            self.put(ALL_PORTS_ENDPOINTS, vec![address, KeyPart::Index(place)], ElementValue::DnatTo(endpoint));
        }
    }

    fn front(&mut self, family: FrontendKind, key: &[KeyPart], sticky: bool, endpoints: &[SocketAddr]) {
        let slots = slots_for(endpoints.len());
        let value = match slots {
            0 => ElementValue::Drop,
            slots => self.goes(ServiceChain::Pick { family, slots, sticky }),
        };
        self.put(family.fronts(), key.to_vec(), value);
        // Only external addresses can be those of two services.
        let vacant = matches!(family, FrontendKind::Outer | FrontendKind::OuterKept).then_some(ElementValue::Vacant);
        let values = endpoints.iter().copied().map(ElementValue::DnatTo).chain(vacant.into_iter().cycle());
        for (place, value) in (0..slots).zip(values) {
            self.put(family.endpoints(), [key, &[KeyPart::Index(place)]].concat(), value);
        }
    }
}

/// The endpoints for traffic that may leave the node: those that the service prefers, or else all.
fn nearest(service: &Service, port: &ServicePort, family: IpFamily) -> Vec<SocketAddr> {
    let of_node = |endpoint: &ServiceEndpoint| service.prefers_same_node && endpoint.is_local;
    let of_zone = |endpoint: &ServiceEndpoint| service.same_zone.contains(&endpoint.address);
    let ready = || port.endpoints.iter().filter(|endpoint| endpoint.is_ready && family.has(endpoint.address));
    if ready().any(of_node) {
        reached(port, family, of_node)
    } else if ready().any(of_zone) {
        reached(port, family, of_zone)
    } else {
        reached(port, family, |_| true)
    }
}

/// The ready endpoints; if there are none, those that are terminating and still serve.
fn reached(port: &ServicePort, family: IpFamily, counts: impl Fn(&ServiceEndpoint) -> bool) -> Vec<SocketAddr> {
    let among = |wanted: fn(&ServiceEndpoint) -> bool| {
        let chosen = port
            .endpoints
            .iter()
            .filter(|endpoint| family.has(endpoint.address) && wanted(endpoint) && counts(endpoint));
        // EndpointSlices may contain the same endpoint twice.
        chosen.map(|endpoint| SocketAddr::new(endpoint.address, endpoint.port)).collect::<BTreeSet<_>>()
    };
    let ready = among(|endpoint| endpoint.is_ready);
    let reached = if ready.is_empty() { among(|endpoint| endpoint.is_terminating) } else { ready };
    reached.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use copepod_primitives::cidr;

    use super::*;
    use crate::{DNS_ADDRESS, NetworkLayout};

    fn ruleset(service: &Service) -> DynamicRuleset {
        service_rules(&NetworkLayout::default().of(IpFamily::V4), service)
    }

    fn endpoint(last: u8, is_local: bool, is_ready: bool) -> ServiceEndpoint {
        ServiceEndpoint {
            address: IpAddr::from([10, 244, 0, last]),
            port: 8080,
            is_local,
            is_ready,
            is_terminating: false,
        }
    }

    fn service(endpoints: Vec<ServiceEndpoint>, external_traffic_local: bool) -> Service {
        let port = ServicePort { port: 80, node_port: Some(30080), endpoints, ..ServicePort::default() };
        Service {
            address: Some(IpAddr::from([10, 96, 0, 5])),
            ports: vec![port],
            external_traffic_local,
            ..Service::default()
        }
    }

    fn text(service: Service) -> String {
        written(ruleset(&service).elements)
    }

    fn written(elements: MapElements) -> String {
        let mut text = String::new();
        for (map, elements) in elements {
            for (key, value) in elements {
                let key: Vec<String> = key.iter().map(|part| format!("{part:?}")).collect();
                let value = match value {
                    ElementValue::Member => String::new(),
                    ElementValue::DnatTo(to) => to.to_string(),
                    ElementValue::Goto(chain) => chain,
                    ElementValue::Jump(chain) => format!("{chain}?"),
                    ElementValue::Drop => "drop".to_owned(),
                    ElementValue::Vacant => continue,
                };
                text.push_str(&format!("{map}: {} → {value}\n", key.join(" ")));
            }
        }
        text
    }

    #[test]
    fn names_of_chains_follow_from_what_the_kernel_is_sent() {
        let mut ruleset = DynamicRuleset::default();
        let rule = |bytes: &[u8]| NftRule { family: IpFamily::V4, expressions: bytes.to_vec() };
        // Fixed, because a restarted agent must give its existing chains the same names.
        assert_eq!(ruleset.add_chain("in", vec![rule(&[1, 2])]), "in-09c8048c70b1581f");
        let divided = ruleset.add_chain("in", vec![rule(&[1]), rule(&[2])]);
        assert_eq!(ruleset.add_chain("in", vec![rule(&[1]), rule(&[2])]), divided);
        assert_eq!(ruleset.chains.len(), 2);
    }

    #[test]
    fn only_ready_endpoints_are_picked() {
        let service = service(vec![endpoint(2, true, true), endpoint(3, false, true), endpoint(4, true, false)], false);
        assert_eq!(
            text(service),
            "endpoints: 10.96.0.5 tcp 80 #0 → 10.244.0.2:8080\n\
             endpoints: 10.96.0.5 tcp 80 #1 → 10.244.0.3:8080\n\
             hairpins: 10.244.0.2 10.244.0.2 → \n\
             node_endpoints: tcp 30080 #0 → 10.244.0.2:8080\n\
             node_endpoints: tcp 30080 #1 → 10.244.0.3:8080\n\
             node_ports: tcp 30080 → port-4\n\
             services: 10.96.0.5 tcp 80 → pick-4\n"
        );
    }

    #[test]
    fn one_that_leaves_is_reached_while_nobody_else_is_there() {
        let leaving = ServiceEndpoint { is_terminating: true, ..endpoint(4, true, false) };
        let both = text(service(vec![endpoint(2, true, true), leaving.clone()], false));
        assert!(both.contains("10.244.0.2:8080") && !both.contains("10.244.0.4"), "{both}");
        assert!(text(service(vec![leaving], false)).contains("10.244.0.4:8080"));
    }

    #[test]
    fn a_local_policy_leads_to_pods_of_this_node() {
        let text = text(service(vec![endpoint(2, true, true), endpoint(3, false, true)], true));
        for expected in ["kept_ports: tcp 30080 → keep-4", "services: 10.96.0.5 tcp 80 → pick-4"] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn a_local_policy_without_pods_here_leaves_clients_to_other_nodes() {
        let far = || vec![endpoint(3, false, true)];
        assert!(text(service(far(), true)).contains("kept_ports: tcp 30080 → drop"));
        let inside = text(Service { internal_traffic_local: true, ..service(far(), false) });
        assert!(inside.contains("services: 10.96.0.5 tcp 80 → drop") && inside.contains("→ port-4"));
    }

    #[test]
    fn a_service_may_prefer_pods_of_this_node() {
        let prefers = |endpoints| text(Service { prefers_same_node: true, ..service(endpoints, false) });
        let near = prefers(vec![endpoint(2, true, true), endpoint(3, false, true)]);
        assert!(near.contains("pick-4") && near.contains("port-4") && !near.contains("10.244.0.3"), "{near}");
        let leaving = ServiceEndpoint { is_terminating: true, ..endpoint(2, true, false) };
        let far = prefers(vec![leaving, endpoint(3, false, true)]);
        assert!(far.contains("pick-4") && far.contains("→ 10.244.0.3:8080"), "{far}");
    }

    #[test]
    fn pods_of_the_zone_come_after_those_of_the_node_and_before_all_others() {
        let reached = |prefers_same_node, [here, zone]: [bool; 2]| {
            let endpoints = vec![endpoint(2, true, here), endpoint(3, false, zone), endpoint(4, false, true)];
            let same_zone = endpoints[..2].iter().map(|endpoint| endpoint.address).collect();
            let service = Service { prefers_same_node, same_zone, ..service(endpoints, false) };
            nearest(&service, &service.ports[0], IpFamily::V4).iter().map(|to| octets(to.ip())[3]).collect::<Vec<_>>()
        };
        assert_eq!(reached(false, [true, true]), [2, 3]);
        assert_eq!(reached(true, [true, true]), [2]);
        assert_eq!(reached(true, [false, true]), [3]);
        assert_eq!(reached(true, [false, false]), [4]);
    }

    #[test]
    fn affinity_is_a_matter_of_chains() {
        let text =
            text(Service { affinity: Some(Duration::from_secs(9)), ..service(vec![endpoint(3, true, true)], false) });
        for expected in [
            "services: 10.96.0.5 tcp 80 → pick-4-sticky",
            "sticky_services: 10.96.0.5 tcp 80 → record-9",
            "sticky_ports: tcp 30080 → record-9",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn ports_of_the_node_belong_to_all_of_its_addresses_or_to_one() {
        let port = |host_ip: Option<[u8; 4]>| HostPortForward {
            protocol: Protocol::Udp,
            host_ip: host_ip.map(IpAddr::from),
            host_port: 53,
            container_port: 5353,
            is_private: false,
        };
        let ports = [port(None), port(Some([192, 0, 2, 1]))];
        let text = written(
            host_port_rules(&NetworkLayout::default().of(IpFamily::V4), IpAddr::from([10, 244, 0, 2]), &ports).elements,
        );
        for expected in
            ["host_ports: udp 53 → 10.244.0.2:5353", "host_address_ports: 192.0.2.1 udp 53 → 10.244.0.2:5353"]
        {
            assert!(text.contains(expected), "{text}");
        }
    }

    fn outer(last: u8, sources: &[&str]) -> ExternalIp {
        let sources = sources.iter().map(|range| cidr::parse_range(range).unwrap()).collect();
        ExternalIp { address: IpAddr::from([198, 51, 100, last]), sources }
    }

    #[test]
    fn addresses_outside_of_the_cluster_lead_in_for_whom_they_are_meant() {
        let outer = vec![outer(7, &[]), outer(8, &["203.0.113.0/24"])];
        let text = text(Service { outer, ..service(vec![endpoint(2, true, true), endpoint(3, false, true)], true) });
        for expected in [
            "outer: 198.51.100.7 → outer?",
            "outer_services: 198.51.100.7 tcp 80 → outer-4",
            "endpoints: 198.51.100.7 tcp 80 #1 → 10.244.0.3:8080",
            "outer_kept: 198.51.100.7 tcp 80 → outer-keep-4",
            "outer_kept_endpoints: 198.51.100.7 tcp 80 #0 → 10.244.0.2:8080",
            "outer_sources: 198.51.100.8 tcp 80 → from-",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("outer_sources: 198.51.100.7"), "{text}");
    }

    #[test]
    fn a_private_port_is_checked_wherever_it_answers_and_also_answers_on_a_node_without_its_pod() {
        let mut service = service(vec![endpoint(3, false, true)], true);
        service.outer = vec![outer(7, &[]), outer(8, &[])];
        service.withheld.insert((service.outer[1].address, Protocol::Tcp, 80), Withheld::IfLocal);
        service.private_ports.insert((Protocol::Tcp, 80));

        let text = text(service);
        let checked: Vec<&str> = text.lines().filter(|line| line.starts_with("private_")).collect();
        let expected = [
            "private_fronts: 198.51.100.7 tcp 80 → ",
            "private_node_ports: tcp 30080 → ",
            "private_numbers: tcp 80 → ",
            "private_numbers: tcp 30080 → ",
        ];
        assert_eq!(checked, expected);
        assert!(!text.contains("198.51.100.8") && !text.contains("drop"), "{text}");
    }

    #[test]
    fn an_address_outside_of_the_cluster_refuses_where_nobody_serves() {
        let idle = |last| Service { outer: vec![outer(last, &[])], ..service(vec![], false) };
        assert_eq!(text(idle(7)), "unserved: 198.51.100.7 tcp 80 → \n");
        // The name service, another service, a pod.
        for taken in [DNS_ADDRESS.into(), IpAddr::from([10, 96, 0, 1]), IpAddr::from([10, 244, 3, 9])] {
            let outer = vec![ExternalIp { address: taken, sources: Vec::new() }];
            assert_eq!(text(Service { outer: outer.clone(), ..service(vec![], false) }), "");
            let served = service(vec![endpoint(2, true, true)], false);
            assert_eq!(text(Service { outer, ..served.clone() }), text(served), "{taken} is somebody's");
        }
    }

    #[test]
    fn all_ports_lead_to_unready_pods_only_while_none_is_ready() {
        let led = |all: Vec<ServiceEndpoint>| text(Service { all_ports: all.clone(), ..service(all, false) });
        let starting = led(vec![endpoint(2, false, false)]);
        assert!(starting.contains("all_ports_endpoints: 10.96.0.5 #0 → 10.244.0.2"), "{starting}");
        assert!(!starting.contains("services:"), "{starting}");
        assert!(!led(vec![endpoint(2, false, false), endpoint(3, false, true)]).contains("10.244.0.2"));
    }

    #[test]
    fn a_service_of_another_proxy_is_left_to_it() {
        assert_eq!(text(Service { has_other_proxy: true, ..service(vec![endpoint(2, true, true)], false) }), "");
    }

    #[test]
    fn without_endpoints_nothing_leads_anywhere() {
        assert_eq!(text(service(vec![endpoint(2, true, false)], false)), "");
    }

    #[test]
    fn each_family_has_its_own_address_endpoints_and_allowed_sources() {
        let mut layout = NetworkLayout::default();
        layout.added.ipv6_pods = cidr::Ipv6PodRange::parse("fd00:1::/96").ok();
        let ipv6 = |service: &Service| written(service_rules(&layout.of(IpFamily::V6), service).elements);
        let other = ServiceEndpoint { address: "fd00:1::2".parse().unwrap(), ..endpoint(2, false, true) };
        let mut service = service(vec![endpoint(2, false, true), other], false);
        service.outer = vec![ExternalIp { address: "2001:db8::7".parse().unwrap(), ..outer(7, &["203.0.113.0/24"]) }];
        assert_eq!(ipv6(&service), "", "it has no IPv6 address");
        service.second_address = "fd00:2::5".parse().ok();
        let (ipv6, ipv4) = (ipv6(&service), text(service));
        for expected in
            ["endpoints: fd00:2::5 tcp 80 #0 → [fd00:1::2]:8080", "outer_sources: 2001:db8::7 tcp 80 → drop"]
        {
            assert!(ipv6.contains(expected), "{expected}: {ipv6}");
        }
        assert!(!ipv6.contains("10.") && !ipv4.contains("::"), "{ipv4}{ipv6}");
    }
}
