//! What Services and NetworkPolicies cost every node, and the limits on that.
//!
//! Admission rejects a write that goes beyond a limit. Nodes apply the same limits before they build anything, since an
//! object may be older than a limit, or grow with the number of its pods.

use k8s_openapi::{
    api::{
        core::v1::Service,
        networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

/// A limit for one object, and for the sum of a namespace.
#[derive(Clone, Copy, Debug)]
pub struct NetworkLimit {
    /// What is counted, in the plural.
    pub unit: &'static str,
    pub object_max: u64,
    pub namespace_max: u64,
    /// Objects up to this cost are not part of the sum, so ordinary writes never have to compute it.
    pub exempt: u64,
}

/// Enough for three ports with 1,800 endpoints at the addresses of 16 nodes.
pub const SERVICE_ENTRIES: NetworkLimit = NetworkLimit {
    unit: "forwarding entries (addresses x ports x endpoints)",
    object_max: 100_000,
    namespace_max: 250_000,
    exempt: 100,
};

/// In the order of `policy_cost`. CIDRs and ports are elements of sets, which are cheap. Each selector is a set and a
/// rule of its own, and is evaluated for every pod that changes.
pub const POLICY_LIMITS: [NetworkLimit; 2] = [
    NetworkLimit { unit: "CIDRs and ports", object_max: 50_000, namespace_max: 200_000, exempt: 0 },
    NetworkLimit { unit: "rules and peer selectors", object_max: 2_500, namespace_max: 5_000, exempt: 0 },
];

/// Nodes reserve at least this many entries for the endpoints of a port.
const ENDPOINTS_MIN: u64 = 4;

impl NetworkLimit {
    /// What an object adds to the sum of its namespace. One that is beyond the limit by itself is never built.
    pub fn share(&self, cost: u64) -> u64 {
        if cost <= self.exempt || cost > self.object_max { 0 } else { cost }
    }

    /// Says which limit an object exceeds, if the other objects of its namespace have shares of `others` in all.
    pub fn check(&self, cost: u64, others: impl FnOnce() -> u64) -> Result<(), String> {
        let NetworkLimit { unit, object_max, namespace_max, exempt } = *self;
        if cost > object_max {
            return Err(format!("needs {cost} {unit}, and the limit for one object is {object_max}"));
        }
        match if cost > exempt { cost + others() } else { 0 } {
            sum if sum > namespace_max => {
                Err(format!("brings the namespace to {sum} {unit}, and the limit for a namespace is {namespace_max}"))
            }
            _ => Ok(()),
        }
    }

    /// The objects of one namespace that do not fit, and why. The cheapest are kept.
    pub fn excess<K: Ord>(&self, costs: impl Iterator<Item = (u64, K)>) -> Vec<(K, String)> {
        let mut costs: Vec<(u64, K)> = costs.collect();
        costs.sort();
        let mut sum = 0;
        let excess = costs.into_iter().filter_map(|(cost, key)| {
            let why = self.check(cost, || sum).err();
            sum += self.share(cost);
            Some((key, why?))
        });
        excess.collect()
    }
}

/// The cost of a Service with this many endpoints in all its EndpointSlices. Node ports count as one address.
pub fn service_cost(service: &Service, n_endpoints: usize) -> u64 {
    let Some(spec) = &service.spec else { return 0 };
    let ports = spec.ports.as_deref().unwrap_or_default();
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let n_balanced = balancer.map_or(0, |balancer| count(&balancer.ingress));
    let has_node_ports = ports.iter().any(|port| port.node_port.is_some());
    let n_addresses = 1 + u64::from(has_node_ports) + count(&spec.external_ips) + n_balanced;
    let mut annotations = service.metadata.annotations.iter().flatten();
    let has_all_ports = annotations.any(|(key, _)| key == crate::compose::ALL_PORTS_ANNOTATION);
    let n_frontends = n_addresses * ports.len() as u64 + u64::from(has_all_ports);
    let entries = n_frontends.saturating_mul((n_endpoints as u64).max(ENDPOINTS_MIN));
    entries.saturating_add(count(&spec.load_balancer_source_ranges) * n_balanced.max(1))
}

/// The cost of a NetworkPolicy, for each of `POLICY_LIMITS`. A named port has its own number on each pod, so a rule
/// counts once more for each.
pub fn policy_cost(policy: &NetworkPolicy) -> [u64; 2] {
    let rule = |peers: &Option<Vec<NetworkPolicyPeer>>, ports: &Option<Vec<NetworkPolicyPort>>| {
        let blocks = || peers.iter().flatten().filter_map(|peer| peer.ip_block.as_ref());
        let n_cidrs: u64 = blocks().map(|block| 1 + count(&block.except)).sum();
        let n_selectors = count(peers) - blocks().count() as u64;
        let named = ports.iter().flatten().filter(|port| matches!(port.port, Some(IntOrString::String(_))));
        let copies = 1 + named.count() as u64;
        [n_cidrs * copies + count(ports), n_selectors.max(1) * copies]
    };
    let ingress = policy.spec.iter().flat_map(|spec| spec.ingress.iter().flatten());
    let egress = policy.spec.iter().flat_map(|spec| spec.egress.iter().flatten());
    let rules = ingress.map(|own| rule(&own.from, &own.ports)).chain(egress.map(|own| rule(&own.to, &own.ports)));
    rules.fold([0, 0], |sum, cost| [sum[0] + cost[0], sum[1] + cost[1]])
}

fn count<T>(list: &Option<Vec<T>>) -> u64 {
    list.as_ref().map_or(0, Vec::len) as u64
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn peers_and_ports_of_a_policy_add_up() {
        let block = json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}});
        let spec = json!({
            "ingress": [{"from": vec![block; 100], "ports": vec![json!({"port": 80}); 100]}],
            "egress": [{"to": vec![json!({"podSelector": {}}); 3], "ports": [{"port": "http"}]}],
        });
        assert_eq!(policy_cost(&serde_json::from_value(json!({"spec": spec})).unwrap()), [301, 7]);
    }

    #[test]
    fn the_most_expensive_objects_of_a_namespace_are_left_out() {
        let limit = NetworkLimit { unit: "things", object_max: 10, namespace_max: 15, exempt: 1 };
        let excess = limit.excess([(9, "a"), (11, "b"), (7, "c"), (8, "d"), (1, "e")].into_iter());
        let expected = [
            ("a", "brings the namespace to 24 things, and the limit for a namespace is 15".to_owned()),
            ("b", "needs 11 things, and the limit for one object is 10".to_owned()),
        ];
        assert_eq!(excess, expected);
    }
}
