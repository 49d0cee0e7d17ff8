//! The network settings of a cluster: the address ranges of pods and services, the node ports of services, and the DNS
//! domain.
//!
//! They are chosen when the cluster is created. Afterwards objects, kernels and running programs depend on them, so
//! they never change. The cluster stores them in a ConfigMap that nobody can change or delete, under the names that
//! Kubernetes' own components use. A cluster without that ConfigMap was created before the settings existed and uses
//! the defaults. A running cluster can add ranges (`service_cidrs.rs`).

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use copepod_primitives::cidr::{self, IpNet, Ipv4Net, Ipv6PodRange};

use crate::{CollectMap, validation::names};

/// Ranges with a special meaning on every machine, or on the network between machines.
const RESERVED_RANGES: [(&str, Ipv4Net); 4] = [
    ("the unspecified address range", Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8)),
    ("the loopback range", Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    ("the link-local range", Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16)),
    ("the multicast range", Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 4)),
];

/// For a cluster that is created with IPv6 and without a range of its own. No packet to it leaves a node.
pub const IPV6_SERVICE_CIDR: &str = "fd00:10:96::/112";

/// Fails for a range that pods and Services cannot use.
pub fn check_usable(range: IpNet) -> Result<(), String> {
    if let Some((what, _)) = RESERVED_RANGES.iter().find(|(_, reserved)| cidr::overlap((*reserved).into(), range)) {
        return Err(format!("{range} is in {what}"));
    }
    let is_in = |text: &str| cidr::parse(text).is_some_and(|wide| wide.contains(&range));
    match range.addr().is_ipv4() || is_in("fc00::/7") || is_in("2000::/3") {
        true => Ok(()),
        false => Err(format!("{range} is neither unique local (fc00::/7) nor global unicast (2000::/3)")),
    }
}

/// Prefix lengths of the service range. As in Kubernetes, it has at most a million addresses. It needs one for the API
/// and one for DNS.
const SERVICE_BITS: (u8, u8) = (12, 28);

/// Prefix lengths of a node's pod range: from 65,534 pods to 13.
const NODE_BITS: (u8, u8) = (16, 28);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The ranges of pod addresses. Every node gets a part of them, from the first range until it is used up.
    pub pods: Vec<Ipv4Net>,
    /// The prefix length of a node's part.
    pub node_bits: u8,
    pub services: Ipv4Net,
    /// The first and the last node port.
    pub node_ports: (u32, u32),
    pub domain: String,
    /// Of a cluster that was created with IPv6. `View::added_ranges` has those of any cluster.
    pub ipv6_services: Option<IpNet>,
    /// `None` for a random range.
    pub ipv6_pods: Option<Ipv6PodRange>,
    /// The servers have IPv6 addresses, so the Service `kubernetes` has one too.
    pub has_ipv6_servers: bool,
}

/// The second range is for nodes beyond the first 256: hardly any network uses these addresses, and Linux routes them
/// like any others.
impl Default for ClusterNetwork {
    fn default() -> ClusterNetwork {
        ClusterNetwork {
            pods: vec![
                Ipv4Net::new_assert(Ipv4Addr::new(10, 244, 0, 0), 16),
                Ipv4Net::new_assert(Ipv4Addr::new(240, 0, 0, 0), 8),
            ],
            node_bits: 24,
            services: Ipv4Net::new_assert(Ipv4Addr::new(10, 96, 0, 0), 16),
            // Below the range from which kernels take ports for outgoing connections.
            node_ports: (30_000, 32_767),
            domain: "cluster.local".to_owned(),
            ipv6_services: None,
            ipv6_pods: None,
            has_ipv6_servers: false,
        }
    }
}

/// The settings as text, by their names.
pub type NetworkSettings = BTreeMap<String, String>;

impl ClusterNetwork {
    /// The ConfigMap that stores the settings.
    pub const NAMESPACE: &str = "kube-system";
    pub const CONFIG_MAP: &str = "copepod-network";

    pub const PODS: &str = "clusterCIDR";
    pub const NODE_BITS: &str = "nodeCIDRMaskSize";
    pub const SERVICES: &str = "serviceCIDR";
    pub const NODE_PORTS: &str = "serviceNodePortRange";
    pub const DOMAIN: &str = "clusterDomain";
    pub const IPV6_PODS: &str = "clusterCIDR.ipv6";
    pub const IPV6_SERVICES: &str = "serviceCIDR.ipv6";
    pub const SERVER_FAMILY: &str = "serverIPFamily";

    /// The ranges that no server outside the cluster has: those of pods and services, and those with a special meaning.
    pub fn internal_ranges(&self) -> Vec<Ipv4Net> {
        RESERVED_RANGES
            .iter()
            .map(|(_, range)| *range)
            .chain(self.pods.iter().copied())
            .chain([self.services])
            .collect()
    }

    pub fn settings(&self) -> NetworkSettings {
        let pods: Vec<String> = self.pods.iter().map(Ipv4Net::to_string).collect();
        let (first, last) = self.node_ports;
        let parts = [
            (Self::PODS, pods.join(",")),
            (Self::NODE_BITS, self.node_bits.to_string()),
            (Self::SERVICES, self.services.to_string()),
            (Self::NODE_PORTS, format!("{first}-{last}")),
            (Self::DOMAIN, self.domain.clone()),
        ];
        let ipv6 = [
            self.ipv6_pods.map(|pods| (Self::IPV6_PODS, pods.whole().to_string())),
            self.ipv6_services.map(|services| (Self::IPV6_SERVICES, services.to_string())),
            self.has_ipv6_servers.then(|| (Self::SERVER_FAMILY, "IPv6".to_owned())),
        ];
        parts.into_iter().chain(ipv6.into_iter().flatten()).map(|(name, text)| (name.to_owned(), text)).collect_map()
    }

    /// The network with these settings, and the defaults for all others. The error names the setting.
    pub fn of(settings: &NetworkSettings) -> Result<ClusterNetwork, String> {
        let mut network = ClusterNetwork::default();
        let part = |name: &'static str| settings.get(name).map(|text| (name, text.trim()));
        if let Some((name, text)) = part(Self::PODS) {
            let ranges: Result<Vec<Ipv4Net>, String> = text.split(',').map(cidr::parse_ipv4_setting).collect();
            network.pods = ranges.map_err(|why| format!("{name}: {why}"))?;
        }
        if let Some((name, text)) = part(Self::NODE_BITS) {
            let (least, most) = NODE_BITS;
            let bits: Option<u8> = text.parse().ok().filter(|bits| (least..=most).contains(bits));
            network.node_bits = bits
                .ok_or_else(|| format!("{name}: invalid value {text:?}; expected a number from {least} to {most}"))?;
        }
        if let Some((name, text)) = part(Self::SERVICES) {
            network.services = cidr::parse_ipv4_setting(text).map_err(|why| format!("{name}: {why}"))?;
        }
        if let Some((name, text)) = part(Self::NODE_PORTS) {
            let ports = text.split_once('-').and_then(|(first, last)| {
                let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
                (0 < first && first <= last).then_some((first.into(), last.into()))
            });
            network.node_ports = ports
                .ok_or_else(|| format!("{name}: invalid port range {text:?}; expected a value such as 30000-32767"))?;
        }
        if let Some((name, text)) = part(Self::DOMAIN) {
            names::dns_subdomain(text).map_err(|why| format!("{name}: {text:?}: {why}"))?;
            network.domain = text.to_owned();
        }
        if let Some((name, text)) = part(Self::IPV6_PODS) {
            network.ipv6_pods = Some(Ipv6PodRange::parse(text).map_err(|why| format!("{name}: {why}"))?);
        }
        network.has_ipv6_servers = part(Self::SERVER_FAMILY).is_some_and(|(_, family)| family == "IPv6");
        let needs_ipv6 = network.ipv6_pods.is_some() || network.has_ipv6_servers;
        if let Some((name, text)) =
            part(Self::IPV6_SERVICES).or(needs_ipv6.then_some((Self::IPV6_SERVICES, IPV6_SERVICE_CIDR)))
        {
            let range = cidr::parse_strict(text).ok().filter(|it| it.addr().is_ipv6() && it.prefix_len() <= 124);
            let why = || format!("{name}: invalid IPv6 CIDR {text:?}; expected a value such as {IPV6_SERVICE_CIDR}");
            network.ipv6_services = Some(range.ok_or_else(why)?);
        }
        network.check()?;
        Ok(network)
    }

    /// Checks that involve more than one setting.
    fn check(&self) -> Result<(), String> {
        let (pods, services) = (Self::PODS, Self::SERVICES);
        let (large, small) = SERVICE_BITS;
        if !(large..=small).contains(&self.services.prefix_len()) {
            return Err(format!("{services}: {} must be between /{large} and /{small}", self.services));
        }
        if let Some(small) = self.pods.iter().find(|range| range.prefix_len() > self.node_bits) {
            let why = format!("{small} is smaller than a node's subnet, /{}", self.node_bits);
            return Err(format!("{pods}: {why}; use a larger CIDR, or change {}", Self::NODE_BITS));
        }
        let named = self.pods.iter().map(|range| (pods, *range)).chain([(services, self.services)]);
        let mut named: Vec<(&str, IpNet)> = named.map(|(name, range)| (name, range.into())).collect();
        named.extend(self.ipv6_pods.map(|pods| (Self::IPV6_PODS, pods.whole())));
        named.extend(self.ipv6_services.map(|services| (Self::IPV6_SERVICES, services)));
        for (place, (name, range)) in named.iter().enumerate() {
            check_usable(*range).map_err(|why| format!("{name}: {why}"))?;
            if let Some((_, other)) = named[..place].iter().find(|(_, other)| cidr::overlap(*other, *range)) {
                return Err(format!("{name}: {range} overlaps {other}; CIDRs must not overlap"));
            }
        }
        Ok(())
    }

    /// The first of the `asked` settings that differs from this network, with its actual value; `None` if none differs.
    pub fn first_difference(&self, asked: &NetworkSettings) -> Option<(String, String)> {
        let stands = self.settings();
        let is_otherwise = |name: &str, text: &str| {
            let mut together = stands.clone();
            together.insert(name.to_owned(), text.to_owned());
            ClusterNetwork::of(&together).as_ref() != Ok(self)
        };
        let (name, _) = asked.iter().find(|(name, text)| is_otherwise(name, text))?;
        Some((name.clone(), stands.get(name).cloned().unwrap_or_default()))
    }

    /// The address of the API service.
    pub fn api_address(&self) -> IpAddr {
        cidr::nth(self.ipv6_services.filter(|_| self.has_ipv6_servers).unwrap_or(self.services.into()), 1)
    }

    /// The address at which agents answer DNS queries.
    pub fn dns_address(&self) -> Ipv4Addr {
        (self.services.network().to_bits() + 10).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(parts: &[(&str, &str)]) -> NetworkSettings {
        parts.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    #[test]
    fn what_is_said_is_read_back_and_the_rest_is_as_always() {
        let usual = ClusterNetwork::default();
        assert_eq!(ClusterNetwork::of(&usual.settings()), Ok(usual.clone()));
        assert_eq!(ClusterNetwork::of(&NetworkSettings::new()), Ok(usual));
        let own =
            ClusterNetwork::of(&settings(&[("clusterCIDR", "10.42.0.0/16"), ("serviceCIDR", "10.43.0.0/20")])).unwrap();
        assert_eq!(own.settings()["serviceCIDR"], "10.43.0.0/20");
        assert_eq!([own.api_address(), own.dns_address().into()].map(|it| it.to_string()), ["10.43.0.1", "10.43.0.10"]);
        assert_eq!((own.pods.len(), &*own.domain), (1, "cluster.local"));
    }

    #[test]
    fn what_cannot_be_names_the_part_and_says_why() {
        for (part, expected) in [
            (("clusterCIDR", "10.42.0.0"), "clusterCIDR: invalid IPv4 CIDR \"10.42.0.0\""),
            (("clusterCIDR", "10.42.3.0/16"), "use 10.42.0.0/16"),
            (("clusterCIDR", "fd00::/64"), "invalid IPv4 CIDR"),
            (("clusterCIDR", "10.42.0.0/25"), "smaller than a node's subnet, /24"),
            (("clusterCIDR", "10.96.0.0/12"), "serviceCIDR: 10.96.0.0/16 overlaps 10.96.0.0/12"),
            (("clusterCIDR", "10.1.0.0/16,10.1.0.0/20"), "clusterCIDR: 10.1.0.0/20 overlaps 10.1.0.0/16"),
            (("clusterCIDR", "127.0.0.0/16"), "is in the loopback range"),
            (("serviceCIDR", "10.0.0.0/8"), "must be between /12 and /28"),
            (("nodeCIDRMaskSize", "8"), "a number from 16 to 28"),
            (("serviceNodePortRange", "32000-30000"), "invalid port range"),
            (("serviceNodePortRange", "1-70000"), "invalid port range"),
            (("clusterDomain", "a_b"), "clusterDomain: \"a_b\""),
        ] {
            let why = ClusterNetwork::of(&settings(&[part])).unwrap_err();
            assert!(why.contains(expected), "{part:?}: {why}");
        }
    }

    #[test]
    fn only_what_is_another_is_a_difference() {
        let stands = ClusterNetwork::of(&settings(&[("clusterCIDR", "10.42.0.0/16, 10.50.0.0/16")])).unwrap();
        assert_eq!(stands.first_difference(&NetworkSettings::new()), None);
        assert_eq!(
            stands.first_difference(&settings(&[
                ("clusterCIDR", "10.42.0.0/16,10.50.0.0/16"),
                ("nodeCIDRMaskSize", "24")
            ])),
            None
        );
        let (name, is) =
            stands.first_difference(&settings(&[("nodeCIDRMaskSize", "24"), ("serviceCIDR", "10.97.0.0/16")])).unwrap();
        assert_eq!((&*name, &*is), ("serviceCIDR", "10.96.0.0/16"));
    }

    #[test]
    fn ipv6_servers_make_a_dual_stack_cluster_with_the_api_at_an_ipv6_address() {
        let own = ClusterNetwork::of(&settings(&[("serverIPFamily", "IPv6")])).unwrap();
        assert_eq!(own.api_address().to_string(), "fd00:10:96::1");
        assert_eq!(ClusterNetwork::of(&own.settings()), Ok(own));
        let dual = ClusterNetwork::of(&settings(&[("clusterCIDR.ipv6", "fd00:1::/56")])).unwrap();
        assert!(dual.ipv6_services.is_some() && dual.api_address().is_ipv4());
        for (range, expected) in [("fe80::/64", "neither unique local"), ("fd00:10:96::/64", "overlaps")] {
            let why = ClusterNetwork::of(&settings(&[("clusterCIDR.ipv6", range)])).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }
}
