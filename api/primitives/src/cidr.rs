//! CIDRs: the types of `ipnet`, parsed by Kubernetes' rules.
//!
//! Use these functions and not `str::parse`: ipnet's own parser accepts addresses with leading zeros, which some
//! programs read as octal.

use std::net::IpAddr;

pub use ipnet::{IpNet, Ipv4Net};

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
}
