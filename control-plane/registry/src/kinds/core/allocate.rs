//! Allocates addresses, ports and ranges in the transaction that uses them.
//!
//! The objects themselves say what is taken, so there is no second record that could disagree. The store indexes
//! them. The search for a free number starts at a random one, so that a number that was
//! just released is not reused at once (clients that still remember it would connect to the wrong service). The ranges
//! are chosen when a cluster is founded (`api/src/cluster_network.rs`).

use std::net::IpAddr;

use copepod_api::{
    ClusterNetwork,
    cidr::{self, IpFamily, IpNet, Ipv4Net},
    k8s_openapi::api::{core::v1::Service, networking::v1::ServiceCIDR},
    port_claims::{ClaimScope, PORTS_HELD, PortClaim},
    resource,
    service_cidrs::added_by,
    validation::field::{FieldErrors, FieldPath},
};
use copepod_store::ServiceAllocation::{self, ClusterIp, NodePort};

use crate::write_txn::WriteTxn;

/// Takes an address or a port, unless a Service has it.
fn take(txn: &mut WriteTxn<'_>, wanted: ServiceAllocation) -> bool {
    !txn.view.is_allocated(wanted) && txn.allocated.insert(wanted)
}

/// The ranges that nodes can get, numbered through all ranges of the cluster.
struct NodeRanges(ClusterNetwork);

impl NodeRanges {
    fn within(&self, range: &Ipv4Net) -> u32 {
        1 << (self.0.node_bits - range.prefix_len())
    }

    fn count(&self) -> u32 {
        self.0.pods.iter().map(|range| self.within(range)).sum()
    }

    fn has(&self, cidr: &str) -> bool {
        let of_node = cidr::parse_ipv4_setting(cidr).ok().filter(|range| range.prefix_len() == self.0.node_bits);
        of_node.is_some_and(|of_node| self.0.pods.iter().any(|range| range.contains(&of_node)))
    }

    fn at(&self, mut number: u32) -> Option<String> {
        for range in &self.0.pods {
            if number < self.within(range) {
                let base = range.network().to_bits() + (number << (32 - self.0.node_bits));
                return Some(Ipv4Net::new_assert(base.into(), self.0.node_bits).to_string());
            }
            number -= self.within(range);
        }
        None
    }
}

/// All numbers of `range`, from a random one on and around.
fn from_random(range: (u32, u32), dice: u64) -> impl Iterator<Item = u32> {
    let size = u64::from(range.1 - range.0) + 1;
    let start = range.0 + (dice % size) as u32;
    (start..=range.1).chain(range.0..start)
}

/// The ranges of a family from which Services get addresses.
fn service_ranges(txn: &WriteTxn<'_>, family: IpFamily) -> Vec<IpNet> {
    let objects = txn.view.list::<ServiceCIDR>(None).filter(|object| !object.meta().is_terminating());
    let added = objects.flat_map(|object| added_by(&object));
    [txn.view.network().services.into()].into_iter().chain(added).filter(|range| family.has(range.addr())).collect()
}

fn listed(ranges: &[IpNet]) -> String {
    ranges.iter().map(IpNet::to_string).collect::<Vec<_>>().join(", ")
}

/// A free address for a Service, or the reason why there is none.
pub fn service_address(txn: &mut WriteTxn<'_>, family: IpFamily) -> Result<IpAddr, String> {
    let (dice, network, ranges) = (txn.random(), txn.view.network(), service_ranges(txn, family));
    // These are not allocated, but a Service may ask for them explicitly.
    let kept = [network.api_address(), network.dns_address().into()];
    let usable = |range: &IpNet| {
        // Not the first address and the last. Of a larger range, a million addresses are used.
        let n_usable = (1_u32 << (range.max_prefix_len() - range.prefix_len()).min(20)).saturating_sub(2);
        let (range, offsets) = (*range, (n_usable > 0).then(|| from_random((1, n_usable), dice)));
        offsets.into_iter().flatten().map(move |offset| cidr::nth(range, offset))
    };
    let mut addresses = ranges.iter().flat_map(usable);
    let address = addresses.find(|address| !kept.contains(address) && take(txn, ClusterIp(*address)));
    address.ok_or_else(|| format!("no free IP address in the Service CIDR {}; add a ServiceCIDR", listed(&ranges)))
}

/// Claims the address that a Service asks for.
pub fn claim_service_address(txn: &mut WriteTxn<'_>, address: IpAddr) -> Result<(), String> {
    let ranges = service_ranges(txn, IpFamily::of(address));
    if !ranges.iter().any(|range| range.network() < address && address < range.broadcast()) {
        return Err(format!(
            "failed to allocate IP {address}: the provided IP ({address}) is not in the valid range. The range of valid \
             IPs is {}",
            listed(&ranges)
        ));
    }
    match take(txn, ClusterIp(address)) {
        true => Ok(()),
        false => Err(format!("failed to allocate IP {address}: provided IP is already allocated")),
    }
}

/// Keeps the ports that other Services hold as load balancers at the addresses of nodes from being given as node ports.
pub fn exclude_balanced_ports(txn: &mut WriteTxn<'_>, uid: &str) {
    let others = txn.view.list::<Service>(None).filter(|other| other.uid() != uid);
    let held =
        others.filter_map(|other| PortClaim::of(&other, PORTS_HELD)).filter(|held| held.scope != ClaimScope::Pool);
    txn.allocated.extend(held.flat_map(|held| held.ports).map(|(_, port)| NodePort(port.into())));
}

/// A free node port, or the reason why there is none.
pub fn node_port(txn: &mut WriteTxn<'_>) -> Result<u32, String> {
    let dice = txn.random();
    let range = txn.view.network().node_ports;
    let port = from_random(range, dice).find(|port| take(txn, NodePort(*port)));
    port.ok_or_else(|| format!("no free node port in the range {}-{}", range.0, range.1))
}

/// Claims the node port that a Service asks for.
pub fn claim_node_port(txn: &mut WriteTxn<'_>, port: u32, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let (first, last) = txn.view.network().node_ports;
    if port < first || port > last {
        errors.invalid(
            path,
            port,
            &format!("provided port is not in the valid range. The range of valid ports is {first}-{last}"),
        );
    } else if !take(txn, NodePort(port)) {
        errors.invalid(path, port, "provided port is already allocated");
    }
}

/// A free range of pod addresses for a node. Low ranges are easier to read and are used first: the search starts after
/// as many ranges as there are nodes, and wraps around to those that were released.
pub fn node_range(txn: &WriteTxn<'_>) -> Option<String> {
    let parts = NodeRanges(txn.view.network());
    let n_ranges = parts.count();
    let n_nodes = u32::try_from(txn.view.count(&resource::NODES)).unwrap_or(u32::MAX).min(n_ranges);
    let all = (n_nodes..n_ranges).chain(0..n_nodes).filter_map(|number| parts.at(number));
    let mut free = all.filter(|range| !txn.view.has_node_range(range));
    free.next()
}

/// Whether no other node has the range that a node asks for.
pub fn is_free_node_range(txn: &WriteTxn<'_>, cidr: &str) -> bool {
    !NodeRanges(txn.view.network()).has(cidr) || !txn.view.has_node_range(cidr)
}

#[cfg(test)]
mod tests {
    use copepod_api::{DeleteOptions, Request, RequestAction, Status, User, k8s_openapi::api::core::v1 as core};
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::fixture::{self, Fixture};

    fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
        object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
    }

    fn join(txn: &mut Fixture, name: &str, spec: Value) -> Result<String, Status> {
        let node = txn.create("nodes", json!({"metadata": {"name": name}, "spec": spec}));
        node.map(|node| node["spec"]["podCIDR"].as_str().unwrap_or_default().to_owned())
    }

    #[test]
    fn ranges_are_given_in_order_and_given_again_when_the_rest_is_taken() {
        let mut txn = Fixture::new();
        let ranges = ["a", "b", "c"].map(|name| join(&mut txn, name, json!({})).unwrap());
        assert_eq!(ranges, ["10.244.0.0/24", "10.244.1.0/24", "10.244.2.0/24"]);
        txn.delete("nodes/a", DeleteOptions::default()).unwrap();
        assert_eq!(join(&mut txn, "d", json!({})).unwrap(), "10.244.3.0/24", "behind those that are there");
        assert!(join(&mut txn, "e", json!({"podCIDR": "10.244.1.0/24"})).is_err(), "it is another's");
        assert_eq!(join(&mut txn, "e", json!({"podCIDR": "10.244.0.0/24"})).unwrap(), "10.244.0.0/24");
    }

    #[test]
    fn every_node_has_a_range_of_its_own_and_the_first_have_the_best_known() {
        let parts = NodeRanges(ClusterNetwork::default());
        let ranges = [0, 255, 256, 256 + 65_535].map(|number| parts.at(number).unwrap());
        assert_eq!(ranges, ["10.244.0.0/24", "10.244.255.0/24", "240.0.0.0/24", "240.255.255.0/24"]);
        assert_eq!((parts.count(), parts.at(parts.count())), (256 + 65_536, None));
        assert!(ranges.iter().all(|range| parts.has(range)));
        assert!(["10.245.0.0/24", "10.244.0.0/16", "x"].iter().all(|range| !parts.has(range)));
    }

    #[test]
    fn what_a_cluster_was_begun_with_is_what_it_gives() {
        let mut txn = Fixture::new();
        let said = json!({"clusterCIDR": "10.42.0.0/22", "nodeCIDRMaskSize": "23", "serviceCIDR": "10.43.0.0/28",
                          "serviceNodePortRange": "31000-31001"});
        let (namespace, name) = (ClusterNetwork::NAMESPACE, ClusterNetwork::CONFIG_MAP);
        let object = json!({"metadata": {"name": name}, "immutable": true, "data": said});
        let begins = RequestAction::Create { object };
        txn.one(Request::of::<core::ConfigMap>(&User::system("tester"), namespace, name, "", begins)).unwrap();

        let ranges = ["a", "b", "c"].map(|name| join(&mut txn, name, json!({})).unwrap());
        assert_eq!(ranges, ["10.42.0.0/23", "10.42.2.0/23", ""], "the third waits for one");
        let mut service = |name: &str, more: Value| txn.create("services", fixture::service(name, more));
        for name in ["a", "b"] {
            let made = service(name, json!({"type": "NodePort"})).unwrap();
            let port = made["spec"]["ports"][0]["nodePort"].as_u64().unwrap();
            assert!((31_000..=31_001).contains(&port) && text(&made, "/spec/clusterIP").starts_with("10.43.0."));
        }
        let refused = fixture::refusal(service("c", json!({"type": "NodePort"})));
        assert!(refused.contains("no free node port in the range 31000-31001"), "{refused}");
        let refused = fixture::refusal(service("d", json!({"clusterIP": "10.96.0.7"})));
        assert!(refused.contains("The range of valid IPs is 10.43.0.0/28"), "{refused}");

        let ends = RequestAction::Delete { options: DeleteOptions::default() };
        let ended = txn.one(Request::of::<core::ConfigMap>(&User::system("tester"), namespace, name, "", ends));
        let refused = fixture::refusal(ended.map(|reply| fixture::body(&reply)));
        assert!(refused.contains("cannot be deleted"), "{refused}");
    }

    #[test]
    fn what_a_service_gives_up_can_be_had_again() {
        let mut txn = Fixture::new();
        let wanted = |name| {
            let ports = json!([{"port": 80, "nodePort": 30080}]);
            fixture::service(name, json!({"type": "NodePort", "clusterIP": "10.96.0.7", "ports": ports}))
        };
        let mut first = txn.create("services", wanted("a")).unwrap();
        let refused = fixture::refusal(txn.create("services", wanted("b")));
        assert!(
            refused.contains("IP is already allocated") && refused.contains("port is already allocated"),
            "{refused}"
        );

        first["spec"]["ports"][0]["nodePort"] = json!(30081);
        txn.update("services/a", first).unwrap();
        let refused = fixture::refusal(txn.create("services", wanted("b")));
        assert!(refused.contains("IP is already allocated") && !refused.contains("port is already"), "{refused}");
        txn.delete("services/a", DeleteOptions::default()).unwrap();
        txn.create("services", wanted("b")).unwrap();
    }

    #[test]
    fn one_node_port_serves_several_protocols_of_one_service() {
        let mut txn = Fixture::new();
        let ports = |number: Value| {
            let port = |name: &str, protocol: &str| json!({"name": name, "port": 53, "protocol": protocol, "nodePort": number});
            json!({"type": "NodePort", "ports": [port("tcp", "TCP"), port("udp", "UDP")]})
        };
        let given = |made: Value| [0, 1].map(|index| made["spec"]["ports"][index]["nodePort"].as_u64().unwrap());
        let named = txn.create("services", fixture::service("a", ports(json!(30053)))).unwrap();
        assert_eq!(given(named), [30053, 30053]);
        let [tcp, udp] = given(txn.create("services", fixture::service("b", ports(json!(null)))).unwrap());
        assert!(tcp == udp && tcp != 30053);
        let refused = fixture::refusal(txn.create("services", fixture::service("c", ports(json!(tcp)))));
        assert!(refused.contains("provided port is already allocated"), "{refused}");
    }
}
