//! Pools of addresses for services of type LoadBalancer: names that servers and agents share, and ranges of addresses.

use std::{fmt, net::Ipv4Addr, str::FromStr};

use copepod_primitives::cidr::{self, Ipv4Net};

use crate::resource::Resource;

/// The group and the resource that a CustomResourceDefinition defines in every cluster.
pub const ADDRESS_POOLS: Resource = Resource::known("copepod.io", "addresspools");

/// The annotation of a service with an address from a pool: the node that announces the address. It is empty while no
/// node may.
pub const ANNOUNCED_BY: &str = "copepod.io/announced-by";

/// Addresses from the first to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
}

impl AddressRange {
    pub fn contains(self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub fn meets(self, other: AddressRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether a service may get the address. Most that end in 0 or 255 stand for a whole network and reach nobody, so a
    /// range leaves them out unless it is such an address alone.
    pub fn offers(self, address: Ipv4Addr) -> bool {
        self.contains(address) && (self.first == self.last || !is_network_or_broadcast(address))
    }

    /// The addresses that services may get, in order.
    pub fn offered(self) -> impl Iterator<Item = Ipv4Addr> {
        let all = u32::from(self.first)..=u32::from(self.last);
        all.map(Ipv4Addr::from).filter(move |address| self.offers(*address))
    }

    /// The number of these addresses.
    pub fn count_offered(self) -> u64 {
        if self.first == self.last {
            return 1;
        }
        // How many addresses below this number are left out.
        let left_out = |below: u64| below / 256 * 2 + u64::from(!below.is_multiple_of(256));
        let (first, end) = (u64::from(u32::from(self.first)), u64::from(u32::from(self.last)) + 1);
        (end - first) - (left_out(end) - left_out(first))
    }
}

fn is_network_or_broadcast(address: Ipv4Addr) -> bool {
    matches!(address.octets()[3], 0 | 255)
}

impl From<Ipv4Net> for AddressRange {
    fn from(net: Ipv4Net) -> AddressRange {
        AddressRange { first: net.network(), last: net.broadcast() }
    }
}

impl FromStr for AddressRange {
    type Err = String;

    /// Reads `192.0.2.10-192.0.2.20`, `192.0.2.16/28` or a single address.
    fn from_str(text: &str) -> Result<AddressRange, String> {
        if text.contains('/') {
            return cidr::parse_ipv4_setting(text).map(AddressRange::from);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let address = |text: &str| {
            let wrong = || {
                format!(
                    "invalid IPv4 address {text:?}; use a range such as 192.0.2.10-192.0.2.20, or a CIDR such as \
                 192.0.2.16/28"
                )
            };
            text.trim().parse::<Ipv4Addr>().map_err(|_| wrong())
        };
        let range = AddressRange { first: address(first)?, last: address(last)? };
        match range.first <= range.last {
            true => Ok(range),
            false => Err(format!("the range {text:?} is reversed; use {}-{}", range.last, range.first)),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => self.first.fmt(f),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> AddressRange {
        text.parse().unwrap()
    }

    #[test]
    fn ranges_are_read_as_people_write_them() {
        for (text, read) in [
            ("192.0.2.10-192.0.2.20", "192.0.2.10-192.0.2.20"),
            (" 192.0.2.10 - 192.0.2.20 ", "192.0.2.10-192.0.2.20"),
            ("192.0.2.16/28", "192.0.2.16-192.0.2.31"),
            ("192.0.2.7", "192.0.2.7"),
        ] {
            assert_eq!(range(text).to_string(), read);
        }
        for (text, why) in [
            ("192.0.2.20-192.0.2.10", "use 192.0.2.10-192.0.2.20"),
            ("192.0.2.17/28", "use 192.0.2.16/28"),
            ("192.0.2.10-20", "invalid IPv4 address \"20\""),
            ("2001:db8::1", "invalid IPv4 address"),
            ("", "invalid IPv4 address"),
        ] {
            let error = text.parse::<AddressRange>().unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_of_whole_networks_are_left_out_and_not_counted() {
        for text in ["192.0.2.240/28", "192.0.2.0/23", "192.0.2.0-192.0.2.1", "192.0.2.255", "192.0.2.250-192.0.3.7"] {
            assert_eq!(range(text).offered().count() as u64, range(text).count_offered(), "{text}");
        }
        assert_eq!(range("192.0.2.240/28").offered().last(), Some(Ipv4Addr::new(192, 0, 2, 254)));
        assert_eq!(range("0.0.0.0-255.255.255.255").count_offered(), (1 << 32) / 256 * 254);
    }
}
