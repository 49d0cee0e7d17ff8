//! CIDRs: the types of `ipnet`, parsed by Kubernetes' rules.
//!
//! Use these functions and not `str::parse`: ipnet's own parser accepts addresses with leading zeros, which some
//! programs read as octal.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use ipnet::{IpNet, Ipv4Net, Ipv6Net};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    pub const ALL: [IpFamily; 2] = [IpFamily::V4, IpFamily::V6];

    pub fn of(address: IpAddr) -> IpFamily {
        if address.is_ipv4() { IpFamily::V4 } else { IpFamily::V6 }
    }

    pub fn has(self, address: IpAddr) -> bool {
        IpFamily::of(address) == self
    }

    /// As the API spells it.
    pub fn name(self) -> &'static str {
        match self {
            IpFamily::V4 => "IPv4",
            IpFamily::V6 => "IPv6",
        }
    }

    pub fn named(name: &str) -> Option<IpFamily> {
        IpFamily::ALL.into_iter().find(|family| family.name() == name)
    }
}

/// The ranges that the Internet does not route.
pub const PRIVATE_RANGES: [IpNet; 10] = [
    ipv4_range([10, 0, 0, 0], 8),
    // Carrier-grade NAT (RFC 6598), which VPNs use too.
    ipv4_range([100, 64, 0, 0], 10),
    ipv4_range([127, 0, 0, 0], 8),
    ipv4_range([169, 254, 0, 0], 16),
    ipv4_range([172, 16, 0, 0], 12),
    ipv4_range([192, 168, 0, 0], 16),
    // Test networks (RFC 2544).
    ipv4_range([198, 18, 0, 0], 15),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0), 7)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10)),
];

pub fn is_private(address: IpAddr) -> bool {
    PRIVATE_RANGES.iter().any(|range| range.contains(&address))
}

const fn ipv4_range([a, b, c, d]: [u8; 4], prefix: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(a, b, c, d), prefix))
}

/// An address as a number.
pub fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// The address that comes `offset` after the first of a range.
pub fn nth(range: IpNet, offset: u32) -> IpAddr {
    match range.network() {
        IpAddr::V4(first) => IpAddr::V4(first.to_bits().wrapping_add(offset).into()),
        IpAddr::V6(first) => IpAddr::V6(first.to_bits().wrapping_add(offset.into()).into()),
    }
}

pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// The /96 of the pods' IPv6 addresses, each of which ends with the pod's IPv4 address. So one allocation and one list
/// of nodes serve both families, and a running cluster can add IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6PodRange(pub Ipv6Addr);

impl Ipv6PodRange {
    const BITS: u8 = 96;

    /// The first /96 of a CIDR.
    pub fn parse(text: &str) -> Result<Ipv6PodRange, String> {
        match parse_strict(text.trim()) {
            Ok(IpNet::V6(range)) if (1..=Self::BITS).contains(&range.prefix_len()) => Ok(Ipv6PodRange(range.network())),
            _ => Err(format!("invalid IPv6 pod CIDR {text:?}; expected a /96 or larger, such as fd00:10:244::/64")),
        }
    }

    pub fn whole(self) -> IpNet {
        Ipv6Net::new_assert(self.0, Self::BITS).into()
    }

    pub fn address(self, pod: Ipv4Addr) -> Ipv6Addr {
        (self.0.to_bits() | u128::from(pod.to_bits())).into()
    }

    pub fn range(self, node: Ipv4Net) -> Ipv6Net {
        Ipv6Net::new_assert(self.address(node.network()), Self::BITS + node.prefix_len())
    }

    /// The IPv4 address of the pod with this address.
    pub fn ipv4(self, pod: Ipv6Addr) -> Option<Ipv4Addr> {
        u32::try_from(pod.to_bits() ^ self.0.to_bits()).ok().map(Ipv4Addr::from)
    }
}

/// The ranges that ServiceCIDRs add to those that a cluster was created with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddedRanges {
    /// In order, each once.
    pub services: Vec<IpNet>,
    /// The cluster is dual-stack if it has this.
    pub ipv6_pods: Option<Ipv6PodRange>,
}

/// What limits for each client count by: an IPv4 address, or the /64 of an IPv6 one, which one machine often has to itself.
pub fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

/// `ADDRESS/LENGTH`, like Go's `net.ParseCIDR`. Host bits are kept.
pub fn parse(text: &str) -> Option<IpNet> {
    let (address, length) = text.split_once('/').filter(|(_, length)| !length.starts_with('+'))?;
    IpNet::new(address.parse().ok()?, length.parse().ok()?).ok()
}

/// Also rejects what programs read differently: a length with leading zeros, and IPv4 written as IPv6.
pub fn parse_unambiguous(text: &str) -> Option<IpNet> {
    parse(text)
        .filter(|net| net.addr() == net.addr().to_canonical() && text.ends_with(&format!("/{}", net.prefix_len())))
}

/// Also rejects host bits, as the API does (KEP-4858). The errors are worded like Kubernetes'.
pub fn parse_strict(text: &str) -> Result<IpNet, String> {
    match parse_unambiguous(text) {
        Some(net) if net == net.trunc() => Ok(net),
        Some(_) => Err("must not have bits set beyond the prefix length".to_owned()),
        None => Err("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned()),
    }
}

/// A CIDR from a stored object, with its host bits cleared.
pub fn parse_range(text: &str) -> Option<IpNet> {
    parse(text).map(|range| range.trunc())
}

/// An IPv4 CIDR from a stored object, with its host bits cleared.
pub fn parse_ipv4(text: &str) -> Option<Ipv4Net> {
    match parse(text)? {
        IpNet::V4(net) => Some(net.trunc()),
        IpNet::V6(_) => None,
    }
}

/// An IPv4 CIDR to allocate addresses from, as an administrator configures it.
pub fn parse_ipv4_setting(text: &str) -> Result<Ipv4Net, String> {
    match parse(text.trim()) {
        Some(IpNet::V4(net)) if net.prefix_len() > 0 && net == net.trunc() => Ok(net),
        Some(IpNet::V4(net)) if net.prefix_len() > 0 => Err(format!("{text:?} has host bits set; use {}", net.trunc())),
        _ => Err(format!("invalid IPv4 CIDR {text:?}; expected a value such as 10.244.0.0/16")),
    }
}

/// An entry of an allow list or deny list. IPv4 addresses match in both notations, as dual-stack sockets report them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientRange(IpNet);

impl ClientRange {
    /// `10.0.0.0/8`, or an address alone. Spaces are ignored.
    pub fn parse(text: &str) -> Option<ClientRange> {
        let text: String = text.split('/').map(str::trim).collect::<Vec<_>>().join("/");
        parse(&text).or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)).map(ClientRange)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        match (self.0, address) {
            (IpNet::V6(net), IpAddr::V4(address)) => net.contains(&address.to_ipv6_mapped()),
            (IpNet::V6(net), IpAddr::V6(address)) => net.contains(&address),
            (net @ IpNet::V4(_), address) => net.contains(&address.to_canonical()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parser_rejects_more_than_the_one_before() {
        for (text, expected) in [
            ("10.0.0.0/8", [true, true, true]),
            ("2001:DB8::/32", [true, true, true]),
            ("0.0.0.0/0", [true, true, true]),
            ("10.1.2.3/8", [true, true, false]),
            ("10.0.0.0/08", [true, false, false]),
            ("::ffff:10.0.0.0/104", [true, false, false]),
        ] {
            let found = [parse(text).is_some(), parse_unambiguous(text).is_some(), parse_strict(text).is_ok()];
            assert_eq!(found, expected, "{text}");
        }
        for text in ["", "10.0.0.0", "10.0.0.0/", "010.0.0.0/8", "10.0.0.0/+8", "10.0.0.0/33", "::/129", " 10.0.0.0/8"]
        {
            assert_eq!(parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn host_bits_are_cleared_in_objects_and_rejected_in_settings() {
        assert_eq!(parse_ipv4("10.244.3.7/24").unwrap().to_string(), "10.244.3.0/24");
        assert_eq!(parse_ipv4("::/0"), None);
        assert_eq!(parse_ipv4_setting(" 10.244.3.0/24 ").unwrap().to_string(), "10.244.3.0/24");
        assert!(parse_ipv4_setting("10.244.3.7/24").unwrap_err().ends_with("use 10.244.3.0/24"));
        assert!(parse_ipv4_setting("0.0.0.0/0").is_err());
    }

    #[test]
    fn client_ranges_contain_their_addresses() {
        for (range, address, is_in) in [
            ("10.1.2.3/8", "10.255.0.1", true),
            (" 10.0.0.0 / 8", "::ffff:10.0.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("192.0.2.1", "192.0.2.1", true),
            ("192.0.2.1", "192.0.2.2", false),
            ("2001:db8::/32", "2001:db8:1::1", true),
            ("::ffff:10.0.0.0/104", "10.0.0.1", true),
            ("::/0", "192.0.2.1", true),
        ] {
            let found = ClientRange::parse(range).unwrap().contains(address.parse().unwrap());
            assert_eq!(found, is_in, "{range} {address}");
        }
        assert!(["", "a", "10.0.0.0/33", "::/129"].iter().all(|text| ClientRange::parse(text).is_none()));
    }

    #[test]
    fn the_ipv6_address_of_a_pod_ends_with_its_ipv4_address() {
        let pods = Ipv6PodRange::parse("fd00:10:244::/56").unwrap();
        let (pod, node) = (Ipv4Addr::new(10, 244, 1, 2), parse_ipv4("10.244.1.0/24").unwrap());
        assert_eq!(pods.address(pod).to_string(), "fd00:10:244::af4:102");
        assert_eq!(pods.range(node).to_string(), "fd00:10:244::af4:100/120");
        assert_eq!(pods.ipv4(pods.address(pod)), Some(pod));
        assert_eq!(pods.ipv4("fd00:10:244:1::af4:102".parse().unwrap()), None);
        for text in ["fd00::/112", "fd00::1/64", "::/0", "10.0.0.0/8"] {
            assert!(Ipv6PodRange::parse(text).is_err(), "{text}");
        }
    }
}
