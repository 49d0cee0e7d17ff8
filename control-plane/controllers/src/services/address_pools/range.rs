//! The ranges of an AddressPool.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use copepod_api::cidr::{self, IpFamily, IpNet};

const EXAMPLES: &str =
    "use a range such as 192.0.2.10-192.0.2.20, or a CIDR such as 192.0.2.16/28 or 2001:db8::100/120";

/// Addresses of one family, from the first to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    first: IpAddr,
    last: IpAddr,
}

impl AddressRange {
    pub fn family(self) -> IpFamily {
        IpFamily::of(self.first)
    }

    pub fn meets(self, other: AddressRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Whether a Service may get the address. One that stands for a whole subnet is left out, unless it is the whole range.
    pub fn offers(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address) && (self.first == self.last || !stands_for_subnet(address))
    }

    /// The addresses that Services may get, in order.
    pub fn offered(self) -> impl Iterator<Item = IpAddr> {
        let address = move |bits: u128| match self.family() {
            IpFamily::V4 => IpAddr::V4(Ipv4Addr::from_bits(bits as u32)),
            IpFamily::V6 => IpAddr::V6(Ipv6Addr::from_bits(bits)),
        };
        (cidr::to_bits(self.first)..=cidr::to_bits(self.last)).map(address).filter(move |it| self.offers(*it))
    }

    /// The number of these addresses.
    pub fn count_offered(self) -> u128 {
        // Of the addresses after the lowest of the family, up to and including this one.
        let offered_up_to = |address: IpAddr| {
            let bits = cidr::to_bits(address);
            bits - if address.is_ipv4() { bits / 256 + (bits + 1) / 256 } else { bits >> 64 }
        };
        offered_up_to(self.last) - offered_up_to(self.first) + u128::from(self.offers(self.first))
    }
}

/// The network and broadcast addresses of a /24, and the anycast address of the routers of a /64 (RFC 4291, 2.6.1).
fn stands_for_subnet(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => matches!(address.octets()[3], 0 | 255),
        IpAddr::V6(address) => address.to_bits() as u64 == 0,
    }
}

impl From<IpNet> for AddressRange {
    fn from(net: IpNet) -> AddressRange {
        AddressRange { first: net.network(), last: net.broadcast() }
    }
}

impl FromStr for AddressRange {
    type Err = String;

    /// Reads `192.0.2.10-192.0.2.20`, `192.0.2.16/28` or a single address, and the same in IPv6.
    fn from_str(text: &str) -> Result<AddressRange, String> {
        if text.contains('/') {
            return match cidr::parse(text.trim()).filter(|net| net.prefix_len() > 0) {
                Some(net) if net == net.trunc() => Ok(net.into()),
                Some(net) => Err(format!("{text:?} has host bits set; use {}", net.trunc())),
                None => Err(format!("invalid CIDR {text:?}; {EXAMPLES}")),
            };
        }
        let address = |text: &str| text.trim().parse().map_err(|_| format!("invalid IP address {text:?}; {EXAMPLES}"));
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let range = AddressRange { first: address(first)?, last: address(last)? };
        if !range.family().has(range.last) {
            return Err(format!("the range {text:?} mixes IPv4 and IPv6; write one range for each family"));
        }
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
            ("2001:DB8::100/120", "2001:db8::100-2001:db8::1ff"),
            ("2001:db8:0::a - 2001:db8::f", "2001:db8::a-2001:db8::f"),
        ] {
            assert_eq!(range(text).to_string(), read);
        }
        for (text, why) in [
            ("192.0.2.20-192.0.2.10", "use 192.0.2.10-192.0.2.20"),
            ("192.0.2.17/28", "use 192.0.2.16/28"),
            ("2001:db8::1/64", "use 2001:db8::/64"),
            ("192.0.2.10-20", "invalid IP address \"20\""),
            ("192.0.2.10-2001:db8::1", "mixes IPv4 and IPv6"),
            ("::/0", "invalid CIDR"),
            ("", "invalid IP address"),
        ] {
            let error = text.parse::<AddressRange>().unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_of_whole_subnets_are_left_out_and_not_counted() {
        let ipv4 = ["192.0.2.240/28", "192.0.2.0/23", "192.0.2.0-192.0.2.1", "192.0.2.255", "192.0.2.255-192.0.3.7"];
        let ipv6 = ["2001:db8::/120", "2001:db8::", "2001:db8::ffff:ffff:ffff:fff0-2001:db8:0:1::7"];
        for text in ipv4.into_iter().chain(ipv6) {
            assert_eq!(range(text).offered().count() as u128, range(text).count_offered(), "{text}");
        }
        assert_eq!(range("192.0.2.240/28").offered().last(), "192.0.2.254".parse().ok());
        assert_eq!(range("2001:db8::/64").offered().next(), "2001:db8::1".parse().ok());
        assert_eq!(range("0.0.0.0-255.255.255.255").count_offered(), (1 << 32) / 256 * 254);
        assert_eq!(range("2001:db8::/63").count_offered(), (1 << 65) - 2);
    }

    #[test]
    fn ranges_of_two_families_never_meet() {
        assert!(!range("0.0.0.0-255.255.255.255").meets(range("::/8")));
        assert!(!range("::/8").offers("0.0.0.1".parse().unwrap()));
    }
}
