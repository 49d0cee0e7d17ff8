//! What nodes publish for the WireGuard mesh, and which pairs of nodes use it.
//!
//! Both nodes of a pair decide from the same two annotations, so they agree without talking to each other. That also
//! holds for a fallback: a node that finds the plain path to a peer broken names the peer in its annotation.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::cidr;

/// The annotation of a Node that holds its [`NodeMeshInfo`] as JSON.
pub const MESH_ANNOTATION: &str = "copepod.io/wireguard";

/// The annotation of a Node with the seconds for which it may be unreachable before its pods are replaced.
pub const OFFLINE_GRACE_ANNOTATION: &str = "copepod.io/offline-grace-seconds";

/// How many peers a node names as fallbacks. Every node gets every annotation, so beyond that it says [`ALL_PEERS`].
pub const FALLBACKS_MAX: usize = 16;
pub const ALL_PEERS: &str = "*";

/// How many peers a node may ask the leader about at once.
pub const CHECKED_PEERS_MAX: usize = 256;

/// Which pod traffic to other nodes is encrypted. Of two nodes, the one with the stricter setting decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodEncryption {
    Never,
    BetweenLinks,
    /// Also what a value of a later version is read as.
    #[serde(other)]
    Always,
}

impl FromStr for PodEncryption {
    type Err = String;

    fn from_str(text: &str) -> Result<PodEncryption, String> {
        match text {
            "never" => Ok(PodEncryption::Never),
            "between-links" => Ok(PodEncryption::BetweenLinks),
            "always" => Ok(PodEncryption::Always),
            _ => Err(format!("invalid encryption mode {text:?}: use between-links, always or never")),
        }
    }
}

/// An agent reports this when it connects, and the leader completes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeMeshInfo {
    /// The public key, in base64. Empty for a node that cannot use WireGuard.
    pub key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<PodEncryption>,
    /// The subnet of the node's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subnet: String,
    /// A further address at which the node may be reachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Addr>,
    /// All addresses of the machine. Only the leader reads them, and does not store them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local: Vec<IpAddr>,
    /// The address from which the leader sees the agent connect, if that is not the node's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<IpAddr>,
    /// `public` is not an address of the machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub behind_nat: bool,
    /// The node was in the cluster before that could encrypt. Its firewall may not be ready, so the default is `never`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub upgraded: bool,
    /// The cluster was created with the uplink filter, so that is on by default. The leader sets this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub filters_uplinks: bool,
    /// The agent answers through WireGuard what arrives there for the machine's own addresses.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tunnels_host: bool,
    /// The node answers probes over IPv6 too. One whose kernel lacks IPv6 does not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub probes_ipv6: bool,
    /// The MTU of the node's uplink. An agent that reports it always answers probes, and follows fallbacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probe_mtu: Option<u32>,
    /// The peers that it reaches through WireGuard because the plain path has failed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub fallbacks: BTreeSet<String>,
}

impl NodeMeshInfo {
    /// Reads the annotation. Without one, a node has no key and asks for no encryption.
    pub fn parse(annotation: &str) -> NodeMeshInfo {
        let without = NodeMeshInfo { upgraded: annotation.is_empty(), ..NodeMeshInfo::default() };
        serde_json::from_str(annotation).unwrap_or(without)
    }

    pub fn to_annotation(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    pub fn effective_encryption(&self) -> PodEncryption {
        self.encryption.unwrap_or(if self.upgraded { PodEncryption::Never } else { PodEncryption::BetweenLinks })
    }

    /// Adds what the leader sees of a node with this address.
    pub fn observe(&mut self, address: Option<IpAddr>, caller: Option<IpAddr>) {
        let local = std::mem::take(&mut self.local);
        self.public = caller.filter(|caller| !caller.is_loopback() && Some(*caller) != address);
        self.behind_nat = self.public.is_some_and(|public| !local.contains(&public));
    }

    pub fn falls_back_for(&self, peer: &str) -> bool {
        self.fallbacks.contains(peer) || self.fallbacks.contains(ALL_PEERS)
    }

    fn has_on_link(&self, address: IpAddr) -> bool {
        self.subnet.is_empty() || cidr::parse(&self.subnet).is_some_and(|subnet| subnet.contains(&address))
    }

    /// Two homes often use the same private subnet, but not the same public address. An agent that connects over IPv6
    /// does not show that address, and the /64 of its link stands for it.
    fn site(&self) -> Option<IpAddr> {
        match self.public? {
            IpAddr::V4(public) => self.behind_nat.then_some(IpAddr::V4(public)),
            IpAddr::V6(public) => Some(IpAddr::V6(Ipv6Addr::from_bits(public.to_bits() >> 64 << 64))),
        }
    }
}

/// Whether pod traffic between two nodes, each given with its address, must go through WireGuard.
pub fn is_encrypted(one: (IpAddr, &NodeMeshInfo), other: (IpAddr, &NodeMeshInfo)) -> bool {
    // Plain routes and VXLAN need IPv4 addresses.
    if one.0.is_ipv6() || other.0.is_ipv6() {
        return true;
    }
    match one.1.effective_encryption().max(other.1.effective_encryption()) {
        PodEncryption::Never => false,
        PodEncryption::Always => true,
        PodEncryption::BetweenLinks => {
            !(one.1.has_on_link(other.0) && other.1.has_on_link(one.0) && one.1.site() == other.1.site())
        }
    }
}

/// Whether two nodes can use WireGuard in the place of a plain path that fails.
pub fn can_fall_back(one: &NodeMeshInfo, other: &NodeMeshInfo) -> bool {
    let is_able = |node: &NodeMeshInfo| node.probe_mtu.is_some() && !node.key.is_empty();
    is_able(one)
        && is_able(other)
        && one.effective_encryption().max(other.effective_encryption()) != PodEncryption::Never
}

/// Whether they do so at present. Each is given with its name.
pub fn falls_back(one: (&str, &NodeMeshInfo), other: (&str, &NodeMeshInfo)) -> bool {
    (one.1.falls_back_for(other.0) || other.1.falls_back_for(one.0)) && can_fall_back(one.1, other.1)
}

/// Whether a NAT stands between the first node and the second one's own address.
pub fn is_hidden_by_nat(from: &NodeMeshInfo, to: &NodeMeshInfo) -> bool {
    to.behind_nat && from.site() != to.site()
}

/// Whether the first node reaches the `hostNetwork` pods of the second through WireGuard. An address behind NAT is left
/// alone in older clusters, where a VPN may lead to it, and if it may be that of a machine on the first node's own link.
pub fn tunnels_to_host(from: &NodeMeshInfo, (address, to): (IpAddr, &NodeMeshInfo)) -> bool {
    to.tunnels_host
        && match from.effective_encryption().max(to.effective_encryption()) {
            PodEncryption::Never => false,
            PodEncryption::Always => true,
            PodEncryption::BetweenLinks => {
                from.filters_uplinks && is_hidden_by_nat(from, to) && !from.has_on_link(address)
            }
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ADDRESS/BITS`, then any of: a mode, `upgraded`, `old`, `from=ADDRESS`, `has=ADDRESS`.
    fn node(text: &str) -> (IpAddr, NodeMeshInfo) {
        let mut words = text.split(' ');
        let subnet = words.next().unwrap();
        let address: IpAddr = subnet.split('/').next().unwrap().parse().unwrap();
        let mut info = NodeMeshInfo { subnet: subnet.into(), local: vec![address], ..NodeMeshInfo::default() };
        let mut caller = address;
        for word in words {
            match word.split_once('=') {
                Some(("from", from)) => caller = from.parse().unwrap(),
                Some((_, own)) => info.local.push(own.parse().unwrap()),
                None if word == "old" => return (address, NodeMeshInfo::parse("")),
                None if word == "upgraded" => info.upgraded = true,
                None => info.encryption = Some(word.parse().unwrap()),
            }
        }
        info.observe(Some(address), Some(caller));
        (address, NodeMeshInfo::parse(&info.to_annotation()))
    }

    #[test]
    fn both_nodes_of_a_pair_agree_on_encryption() {
        for (one, other, expected) in [
            ("10.0.0.1/24", "10.0.0.2/24", false),
            ("10.0.0.1/24", "10.0.1.2/24", true),
            ("10.0.0.1/16", "10.0.1.2/24", true),
            ("10.0.0.1/24 always", "10.0.0.2/24 never", true),
            ("10.0.0.1/24 never", "10.0.1.2/24", true),
            ("10.0.0.1/24 never", "10.0.1.2/24 never", false),
            ("10.0.0.1/24 upgraded", "10.0.1.2/24 old", false),
            ("10.0.0.1/24 upgraded between-links", "10.0.1.2/24 old", true),
            ("10.0.0.1/24", "10.0.0.2/24 old", false),
            ("10.0.0.1/24 from=192.0.2.1", "10.0.0.2/24 from=192.0.2.1", false),
            ("10.0.0.1/24 from=192.0.2.1", "10.0.0.2/24 from=192.0.2.2", true),
            ("10.0.0.1/24 from=192.0.2.1", "10.0.0.2/24", true),
            ("10.0.0.1/24 from=192.0.2.1 has=192.0.2.1", "10.0.0.2/24 from=127.0.0.1", false),
            ("10.0.0.1/24 from=fd01::1 has=fd01::1", "10.0.0.2/24 from=fd02::2 has=fd02::2", true),
            ("10.0.0.1/24 from=fd01::1 has=fd01::1", "10.0.0.2/24 from=fd01::2 has=fd01::2", false),
            ("10.0.0.1/24 from=fd01::1 has=fd01::1", "10.0.0.2/24", true),
            ("2001:db8::1/64 never", "2001:db8::2/64 never", true),
        ] {
            let (a, b) = (node(one), node(other));
            let both = [is_encrypted((a.0, &a.1), (b.0, &b.1)), is_encrypted((b.0, &b.1), (a.0, &a.1))];
            assert_eq!(both, [expected; 2], "{one} and {other}");
        }
    }

    #[test]
    fn a_pair_falls_back_if_one_asks_for_it_and_both_can() {
        const ABLE: &str = r#""key":"k","probeMtu":1500"#;
        for (one, other, expected) in [
            (ABLE.to_owned(), ABLE.to_owned(), false),
            (format!(r#"{ABLE},"fallbacks":["b"]"#), ABLE.to_owned(), true),
            (format!(r#"{ABLE},"fallbacks":["*"]"#), ABLE.to_owned(), true),
            (format!(r#"{ABLE},"fallbacks":["c"]"#), ABLE.to_owned(), false),
            (format!(r#"{ABLE},"fallbacks":["b"]"#), r#""key":"of 0.2.0""#.to_owned(), false),
            (format!(r#"{ABLE},"fallbacks":["b"],"upgraded":true"#), format!(r#"{ABLE},"encryption":"never""#), false),
        ] {
            let [a, b] = [&one, &other].map(|fields| NodeMeshInfo::parse(&format!("{{{fields}}}")));
            let both = [falls_back(("a", &a), ("b", &b)), falls_back(("b", &b), ("a", &a))];
            assert_eq!(both, [expected; 2], "{one} and {other}");
        }
    }

    #[test]
    fn a_machine_behind_another_nat_is_reached_through_wireguard() {
        for (from, to, expected) in [
            ("192.0.2.7/24", "10.0.0.2/24 from=192.0.2.1", true),
            ("10.0.0.2/24 from=192.0.2.1", "192.0.2.7/24", false),
            ("10.0.1.1/24 from=192.0.2.1", "10.0.0.2/24 from=192.0.2.1", false),
            ("10.0.0.1/24 from=192.0.2.9", "10.0.0.2/24 from=192.0.2.1", false),
            ("192.0.2.7/24 never", "10.0.0.2/24 from=192.0.2.1 never", false),
        ] {
            let sender = NodeMeshInfo { filters_uplinks: true, ..node(from).1 };
            let (address, receiver) = node(to);
            let receiver = NodeMeshInfo { tunnels_host: true, ..receiver };
            assert_eq!(tunnels_to_host(&sender, (address, &receiver)), expected, "{from} to {to}");
        }
    }

    #[test]
    fn what_cannot_be_read_does_not_turn_encryption_off() {
        let effective = |text| NodeMeshInfo::parse(text).effective_encryption();
        assert_eq!(effective(r#"{"encryption":"later"}"#), PodEncryption::Always);
        assert_eq!(effective("{"), PodEncryption::BetweenLinks);
    }
}
