//! Which pods a NetworkPolicy selects, and what it allows them.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{CollectMap, cidr, compose::isolation::project_of, selector::LabelSelector};
use copepod_interfaces::{EndpointSliceData, PolicyPod};
use copepod_network::{AllowedTraffic, PeerSetName, PolicyPeers, PolicyPorts};
use k8s_openapi::{
    api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec},
    apimachinery::pkg::{apis::meta::v1, util::intstr::IntOrString},
};

use super::peer_sets::{PeerNamespaces, PeerQuery};
use crate::embedded::services::protocol;

const ALL_PORTS: (u16, u16) = (0, u16::MAX);

/// Finds the sets of a query, each with the number of its named port.
pub type FindSets<'a> = dyn FnMut(&PeerQuery) -> Vec<(PeerSetName, u16)> + 'a;

pub struct PolicyScope {
    pub pods: LabelSelector,
    /// `true` for ingress, `false` for egress.
    pub directions: Vec<bool>,
    pub ingress_port_names: BTreeSet<String>,
    pub names_egress_ports: bool,
    /// It was made from the `networks` of a Compose file.
    pub is_generated: bool,
}

impl PolicyScope {
    pub fn of(policy: &NetworkPolicy) -> Option<PolicyScope> {
        let spec = policy.spec.as_ref()?;
        let types = spec.policy_types.as_deref().unwrap_or_default();
        let has = |name: &str| types.iter().any(|own| own == name);
        let ingress = (has("Ingress") || types.is_empty()).then_some(true);
        let egress = (has("Egress") || (types.is_empty() && spec.egress.is_some())).then_some(false);
        Some(PolicyScope {
            pods: selector(spec.pod_selector.as_ref())?,
            directions: ingress.into_iter().chain(egress).collect(),
            ingress_port_names: spec.ingress.iter().flatten().flat_map(|rule| names(&rule.ports)).cloned().collect(),
            names_egress_ports: spec.egress.iter().flatten().any(|rule| names(&rule.ports).next().is_some()),
            is_generated: policy.metadata.labels.as_ref().and_then(project_of).is_some(),
        })
    }
}

fn names(ports: &Option<Vec<NetworkPolicyPort>>) -> impl Iterator<Item = &String> {
    ports.iter().flatten().filter_map(|port| match &port.port {
        Some(IntOrString::String(name)) => Some(name),
        _ => None,
    })
}

/// What a policy allows one of its pods in one direction.
pub fn allowed(
    spec: &NetworkPolicySpec,
    is_ingress: bool,
    pod: &PolicyPod,
    sets: &mut FindSets<'_>,
) -> Vec<AllowedTraffic> {
    let mut allowed = Vec::new();
    for rule in spec.ingress.iter().flatten().filter(|_| is_ingress) {
        let peers = peers(rule.from.as_deref(), &pod.namespace, sets);
        allowed.push(AllowedTraffic { peers, ports: ports(rule.ports.as_deref(), Some(pod)) });
    }
    for rule in spec.egress.iter().flatten().filter(|_| !is_ingress) {
        let (to, listed) = (rule.to.as_deref(), rule.ports.as_deref());
        allowed.push(AllowedTraffic { peers: peers(to, &pod.namespace, sets), ports: ports(listed, None) });
        for port in listed.unwrap_or_default() {
            allowed.extend(to_named_port(to, port, &pod.namespace, sets));
        }
    }
    allowed
}

/// Whether an egress rule is meant to let pods look up names: it lists the port of DNS, or it would let them reach a name
/// server outside of the cluster or the pods of `kube-dns`, which other clusters have. All ports of ordinary pods are not enough.
pub fn allows_dns(spec: &NetworkPolicySpec) -> bool {
    const PORT: i32 = 53;
    let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect_map()
    };
    let namespace = labels(&[("kubernetes.io/metadata.name", "kube-system"), ("name", "kube-system")]);
    let pod = labels(&[("k8s-app", "kube-dns")]);
    let selects = |own: Option<&v1::LabelSelector>, labels: &BTreeMap<String, String>| {
        selector(own).is_some_and(|own| own.matches(labels))
    };
    let has_name_server = |peer: &NetworkPolicyPeer| {
        let in_namespace = peer.namespace_selector.as_ref().is_some_and(|own| selects(Some(own), &namespace));
        peer.ip_block.is_some() || in_namespace && selects(peer.pod_selector.as_ref(), &pod)
    };
    let names_dns = |port: &NetworkPolicyPort| match &port.port {
        Some(IntOrString::Int(number)) => *number == PORT,
        Some(IntOrString::String(name)) => ["dns", "dns-tcp"].contains(&name.as_str()),
        None => false,
    };
    let covers_dns = |port: &NetworkPolicyPort| match &port.port {
        Some(IntOrString::Int(first)) => (*first..=port.end_port.unwrap_or(*first)).contains(&PORT),
        named => named.is_none(),
    };
    spec.egress.iter().flatten().any(|rule| {
        let peers = rule.to.as_deref().unwrap_or_default();
        let listed = rule.ports.as_deref().unwrap_or_default();
        let mut ports = listed.iter().filter(|port| wire(port) != "SCTP");
        let is_open = listed.is_empty() || ports.clone().any(covers_dns);
        ports.any(names_dns) || is_open && (peers.is_empty() || peers.iter().any(has_name_server))
    })
}

pub fn has_api_servers(slice: &EndpointSliceData) -> bool {
    slice.namespace == "default" && slice.service == "kubernetes"
}

/// Returns the intersection of address blocks with `bounds`.
pub fn blocks_within(peers: &[PolicyPeers], bounds: cidr::IpNet) -> Vec<PolicyPeers> {
    let blocks = peers.iter().filter_map(|peers| match peers {
        PolicyPeers::Everybody => Some(PolicyPeers::Block { range: bounds, except: Vec::new() }),
        PolicyPeers::Block { range, except } if cidr::overlap(*range, bounds) => {
            let range = if bounds.contains(range) { *range } else { bounds };
            if except.iter().any(|except| except.contains(&range)) {
                return None;
            }
            let except = except.iter().copied().filter(|except| range.contains(except)).collect();
            Some(PolicyPeers::Block { range, except })
        }
        PolicyPeers::Block { .. } | PolicyPeers::Pods(_) | PolicyPeers::ViaPublishedPort { .. } => None,
    });
    blocks.collect()
}

/// A missing or empty selector matches everything. One that cannot be parsed is `None` and matches nothing, because an unknown
/// rule must not allow anything.
pub(super) fn selector(selector: Option<&v1::LabelSelector>) -> Option<LabelSelector> {
    selector.map_or_else(|| Some(LabelSelector::default()), |selector| LabelSelector::from_typed(selector).ok())
}

fn peers(peers: Option<&[NetworkPolicyPeer]>, namespace: &str, sets: &mut FindSets<'_>) -> Vec<PolicyPeers> {
    let Some(peers) = peers.filter(|peers| !peers.is_empty()) else { return vec![PolicyPeers::Everybody] };
    let block = |peer: &NetworkPolicyPeer| {
        let block = peer.ip_block.as_ref()?;
        let range = cidr::parse_range(&block.cidr)?;
        let except = block.except.iter().flatten().filter_map(|range| cidr::parse_range(range));
        Some(PolicyPeers::Block { range, except: except.filter(|except| cidr::overlap(range, *except)).collect() })
    };
    let pods = peers.iter().filter_map(|peer| query(peer, namespace)).flat_map(|query| sets(&query));
    pods.map(|(name, _)| PolicyPeers::Pods(name)).chain(peers.iter().filter_map(block)).collect()
}

/// `None` for a block of addresses.
fn query(peer: &NetworkPolicyPeer, namespace: &str) -> Option<PeerQuery> {
    let namespaces = match &peer.namespace_selector {
        Some(namespaces) => PeerNamespaces::Selected(selector(Some(namespaces))?),
        None => PeerNamespaces::Named(namespace.to_owned()),
    };
    let pods = selector(peer.pod_selector.as_ref()).filter(|_| peer.ip_block.is_none())?;
    Some(PeerQuery { namespaces, pods, named_port: None })
}

/// Traffic to a port by the name that it has on the pods that are reached. Empty for a numeric port.
fn to_named_port(
    peers: Option<&[NetworkPolicyPeer]>,
    port: &NetworkPolicyPort,
    namespace: &str,
    sets: &mut FindSets<'_>,
) -> Vec<AllowedTraffic> {
    let Some(IntOrString::String(name)) = &port.port else { return Vec::new() };
    let everybody =
        [NetworkPolicyPeer { namespace_selector: Some(v1::LabelSelector::default()), ..Default::default() }];
    let peers = peers.filter(|peers| !peers.is_empty()).unwrap_or(&everybody);
    let named_port = Some((name.clone(), wire(port).to_owned()));
    let queries = peers.iter().filter_map(|peer| query(peer, namespace));
    let sets = queries.flat_map(|query| sets(&PeerQuery { named_port: named_port.clone(), ..query }));
    let allowance = |(name, number)| AllowedTraffic {
        peers: vec![PolicyPeers::Pods(name)],
        ports: Some([range(port, (number, number))].into()),
    };
    sets.map(allowance).collect()
}

/// The numbers of ports, with those that named ones have on `pod`; `None` for all ports.
fn ports(ports: Option<&[NetworkPolicyPort]>, pod: Option<&PolicyPod>) -> Option<BTreeSet<PolicyPorts>> {
    let mut all = BTreeSet::new();
    for port in ports.filter(|ports| !ports.is_empty())? {
        let numbers: Vec<(u16, u16)> = match &port.port {
            None => vec![ALL_PORTS],
            Some(IntOrString::Int(first)) => {
                let [first, last] = [*first, port.end_port.unwrap_or(*first)].map(|number| u16::try_from(number).ok());
                first.zip(last).into_iter().collect()
            }
            Some(IntOrString::String(name)) => {
                pod.iter().flat_map(|pod| pod.ports_named(name, wire(port))).map(|number| (number, number)).collect()
            }
        };
        all.extend(numbers.into_iter().map(|numbers| range(port, numbers)));
    }
    Some(all)
}

fn range(port: &NetworkPolicyPort, (first, last): (u16, u16)) -> PolicyPorts {
    PolicyPorts { protocol: protocol(wire(port)), first, last }
}

fn wire(port: &NetworkPolicyPort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_are_looked_up_for_rules_that_would_reach_a_name_server() {
        let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
        for (rule, expected) in [
            (json!({}), true),
            (json!({"ports": [{"port": 53, "protocol": "UDP"}]}), true),
            (json!({"ports": [{"port": "dns", "protocol": "UDP"}], "to": [{"podSelector": {}}]}), true),
            (json!({"ports": [{"port": 1, "endPort": 1024}]}), true),
            (json!({"to": [{"namespaceSelector": system}]}), true),
            (json!({"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]}), true),
            (json!({"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}]}), true),
            (json!({"to": [{"podSelector": {}}]}), false),
            (json!({"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}}]}), false),
            (json!({"ports": [{"port": 443}]}), false),
            (json!({"ports": [{"port": 53, "protocol": "SCTP"}]}), false),
        ] {
            assert_eq!(allows_dns(&serde_json::from_value(json!({"egress": [rule]})).unwrap()), expected, "{rule}");
        }
        assert!(!allows_dns(&NetworkPolicySpec::default()));
    }
}
