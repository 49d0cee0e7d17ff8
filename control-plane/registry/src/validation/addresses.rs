//! Rules for IP addresses and ranges. Forms that programs read differently are refused (KEP-4858): leading zeros, IPv4
//! written as IPv6, and a range with bits beyond its prefix.

use std::net::IpAddr;

pub fn ip(text: &str) -> Result<(), String> {
    parse_ip(text).map(drop)
}

pub fn parse_ip(text: &str) -> Result<IpAddr, String> {
    match text.parse::<IpAddr>() {
        Ok(address) if address == address.to_canonical() => Ok(address),
        Ok(_) => Err("must not be an IPv4-mapped IPv6 address".to_owned()),
        Err(_) => Err("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)".to_owned()),
    }
}

/// A range of addresses: `10.0.0.0/8`.
pub struct IpRange {
    /// The first address, at the left end of the number.
    base: u128,
    prefix: u32,
    is_ipv4: bool,
}

impl IpRange {
    pub fn parse(text: &str) -> Result<IpRange, String> {
        let malformed = || "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned();
        let (address, length) = text.split_once('/').ok_or_else(malformed)?;
        let (base, width) = match parse_ip(address).map_err(|_| malformed())? {
            IpAddr::V4(address) => (u128::from(u32::from(address)) << 96, 32),
            IpAddr::V6(address) => (u128::from(address), 128),
        };
        let prefix = length.parse::<u32>().ok().filter(|bits| *bits <= width && bits.to_string() == length);
        let range = IpRange { base, prefix: prefix.ok_or_else(malformed)?, is_ipv4: width == 32 };
        match base & !range.mask() {
            0 => Ok(range),
            _ => Err("must not have bits set beyond the prefix length".to_owned()),
        }
    }

    /// Whether `inner` is a smaller range inside this one.
    pub fn encloses(&self, inner: &IpRange) -> bool {
        self.is_ipv4 == inner.is_ipv4 && inner.prefix > self.prefix && inner.base & self.mask() == self.base
    }

    fn mask(&self) -> u128 {
        !u128::MAX.checked_shr(self.prefix).unwrap_or(0)
    }
}
