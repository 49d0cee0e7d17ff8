//! What nodes publish for the WireGuard mesh, and which pairs of nodes use it.
//!
//! Both nodes of a pair decide from the same two annotations, so they agree without talking to each other. That also
//! holds for a fallback: a node that finds the plain path to a peer broken names the peer in its annotation.
//!
//! Before version 0.6.0, nodes in one subnet did not encrypt by default, so their firewalls may not admit WireGuard. Such a
//! pair keeps its plain path until one of its nodes has had a direct handshake with the other (`plain_peers`).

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

/// How many peers a node names as fallbacks, or as plain peers. Every node gets every annotation, so beyond that it says
/// [`ALL_PEERS`].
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
    /// The default: all traffic to pod addresses.
    Pods,
    /// Traffic to node addresses too. Also what a value of a later version is read as.
    #[serde(other)]
    Always,
}

impl FromStr for PodEncryption {
    type Err = String;

    fn from_str(text: &str) -> Result<PodEncryption, String> {
        match text {
            "never" => Ok(PodEncryption::Never),
            "between-links" => Ok(PodEncryption::BetweenLinks),
            "pods" => Ok(PodEncryption::Pods),
            "always" => Ok(PodEncryption::Always),
            _ => Err(format!("invalid encryption mode {text:?}: use pods, always, between-links or never")),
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
    /// The node was in the cluster before that could encrypt. For its `plain_peers`, the default is `never`.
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
    /// The peers with which the node keeps the default of an earlier release. The leader lets this set only shrink.
    /// `None` stands for all peers, until the upgrade is finalized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain_peers: Option<BTreeSet<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeshNode {
    pub name: String,
    pub address: IpAddr,
    pub info: NodeMeshInfo,
}

impl MeshNode {
    /// Those of its machine, at most one of each family.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        [self.address].into_iter().chain(self.info.ipv6.map(IpAddr::V6))
    }
}

impl NodeMeshInfo {
    /// Reads the annotation. Without one, a node has no key and asks for no encryption.
    pub fn parse(annotation: &str) -> NodeMeshInfo {
        if annotation.is_empty() {
            return NodeMeshInfo { upgraded: true, ..NodeMeshInfo::default() };
        }

        let unreadable = NodeMeshInfo { plain_peers: Some(BTreeSet::new()), ..NodeMeshInfo::default() };
        serde_json::from_str(annotation).unwrap_or(unreadable)
    }

    pub fn to_annotation(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The mode of a node whose pair still has the default of an earlier release.
    pub fn encryption_before_upgrade(&self) -> PodEncryption {
        self.encryption.unwrap_or(if self.upgraded { PodEncryption::Never } else { PodEncryption::BetweenLinks })
    }

    pub fn has_plain_peer(&self, peer: &str) -> bool {
        self.plain_peers.as_ref().is_none_or(|peers| peers.contains(peer) || peers.contains(ALL_PEERS))
    }

    fn setting(&self) -> PodEncryption {
        self.encryption.unwrap_or(PodEncryption::Pods)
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

/// Whether pod traffic between two nodes must go through WireGuard.
pub fn is_encrypted(one: &MeshNode, other: &MeshNode) -> bool {
    // Plain routes and VXLAN need IPv4 addresses.
    if one.address.is_ipv6() || other.address.is_ipv6() {
        return true;
    }
    match mode_of_pair(one, other) {
        PodEncryption::Never => false,
        PodEncryption::Pods | PodEncryption::Always => true,
        PodEncryption::BetweenLinks => {
            let share_link = one.info.has_on_link(other.address) && other.info.has_on_link(one.address);
            !share_link || one.info.site() != other.info.site()
        }
    }
}

/// Whether pod traffic between two nodes is plain only because they have the default of an earlier release.
pub fn awaits_handshake(one: &MeshNode, other: &MeshNode) -> bool {
    !is_encrypted(one, other) && (one.info.encryption.is_none() || other.info.encryption.is_none())
}

/// Whether two nodes can use WireGuard in the place of a plain path that fails.
pub fn can_fall_back(one: &MeshNode, other: &MeshNode) -> bool {
    let is_able = |node: &MeshNode| node.info.probe_mtu.is_some() && !node.info.key.is_empty();
    is_able(one) && is_able(other) && mode_of_pair(one, other) != PodEncryption::Never
}

/// Whether they do so at present.
pub fn falls_back(one: &MeshNode, other: &MeshNode) -> bool {
    (one.info.falls_back_for(&other.name) || other.info.falls_back_for(&one.name)) && can_fall_back(one, other)
}

/// Whether a NAT stands between the first node and the second one's own address.
pub fn is_hidden_by_nat(from: &NodeMeshInfo, to: &NodeMeshInfo) -> bool {
    to.behind_nat && from.site() != to.site()
}

/// Whether the first node reaches the `hostNetwork` pods of the second through WireGuard. An address behind NAT is left
/// alone in older clusters, where a VPN may lead to it, and if it may be that of a machine on the first node's own link.
pub fn tunnels_to_host(from: &NodeMeshInfo, (address, to): (IpAddr, &NodeMeshInfo)) -> bool {
    to.tunnels_host
        && match from.setting().max(to.setting()) {
            PodEncryption::Never => false,
            PodEncryption::Always => true,
            PodEncryption::BetweenLinks | PodEncryption::Pods => {
                from.filters_uplinks && is_hidden_by_nat(from, to) && !from.has_on_link(address)
            }
        }
}

fn mode_of_pair(one: &MeshNode, other: &MeshNode) -> PodEncryption {
    if one.info.has_plain_peer(&other.name) && other.info.has_plain_peer(&one.name) {
        return one.info.encryption_before_upgrade().max(other.info.encryption_before_upgrade());
    }
    one.info.setting().max(other.info.setting())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `ADDRESS/BITS`, then any of: a mode, `upgraded`, `old`, `from=ADDRESS`, `has=ADDRESS`, `plain=PEERS`. Without
    /// `plain`, the node is from before version 0.6.0.
    fn node(name: &str, text: &str) -> MeshNode {
        let mut words = text.split(' ');
        let subnet = words.next().unwrap();
        let address: IpAddr = subnet.split('/').next().unwrap().parse().unwrap();
        let mut info = NodeMeshInfo { subnet: subnet.into(), local: vec![address], ..NodeMeshInfo::default() };
        let mut caller = address;
        for word in words {
            match word.split_once('=') {
                Some(("from", from)) => caller = from.parse().unwrap(),
                Some(("plain", peers)) => {
                    info.plain_peers = Some(peers.split_terminator(',').map(Into::into).collect())
                }
                Some((_, own)) => info.local.push(own.parse().unwrap()),
                None if word == "old" => return MeshNode { name: name.into(), address, info: NodeMeshInfo::parse("") },
                None if word == "upgraded" => info.upgraded = true,
                None => info.encryption = Some(word.parse().unwrap()),
            }
        }
        info.observe(Some(address), Some(caller));
        MeshNode { name: name.into(), address, info: NodeMeshInfo::parse(&info.to_annotation()) }
    }

    #[test]
    fn a_pair_encrypts_unless_both_settings_decline_or_it_awaits_a_handshake() {
        for (one, other, expected) in [
            ("plain=", "plain=", "encrypted"),
            ("plain=", "old", "encrypted"),
            ("plain= never", "plain=", "encrypted"),
            ("plain= never", "plain= never", "plain"),
            ("plain= between-links", "plain= never", "plain"),
            ("plain=* between-links", "plain=* between-links", "plain"),
            ("plain=*", "upgraded", "awaits"),
            ("plain=b never", "plain=*", "awaits"),
            ("plain=b,c", "plain=a", "awaits"),
            ("plain=c", "plain=a", "encrypted"),
            ("plain=c upgraded", "plain=* upgraded", "encrypted"),
            ("plain=* pods", "plain=*", "encrypted"),
        ] {
            let a = node("a", &format!("10.0.0.1/24 {one}"));
            let b = node("b", &format!("10.0.0.2/24 {other}"));
            let state = |from, to| match (is_encrypted(from, to), awaits_handshake(from, to)) {
                (true, _) => "encrypted",
                (false, true) => "awaits",
                (false, false) => "plain",
            };
            assert_eq!([state(&a, &b), state(&b, &a)], [expected; 2], "{one} and {other}");
        }
    }

    #[test]
    fn nodes_of_an_earlier_release_agree_on_encryption() {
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
            let (a, b) = (node("a", one), node("b", other));
            let both = [is_encrypted(&a, &b), is_encrypted(&b, &a)];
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
            let [a, b] = [("a", &one), ("b", &other)].map(|(name, fields)| MeshNode {
                info: NodeMeshInfo::parse(&format!("{{{fields}}}")),
                ..node(name, "10.0.0.1/24")
            });
            let both = [falls_back(&a, &b), falls_back(&b, &a)];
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
            let sender = NodeMeshInfo { filters_uplinks: true, ..node("a", from).info };
            let MeshNode { address, info: receiver, .. } = node("b", to);
            let receiver = NodeMeshInfo { tunnels_host: true, ..receiver };
            assert_eq!(tunnels_to_host(&sender, (address, &receiver)), expected, "{from} to {to}");
        }
    }

    #[test]
    fn what_cannot_be_read_does_not_turn_encryption_off() {
        let peer = node("b", "10.0.0.2/24 never");
        for text in [r#"{"encryption":"later"}"#, "{"] {
            let unreadable = MeshNode { info: NodeMeshInfo::parse(text), ..node("a", "10.0.0.1/24") };
            assert!(is_encrypted(&unreadable, &peer), "{text}");
        }
    }
}
