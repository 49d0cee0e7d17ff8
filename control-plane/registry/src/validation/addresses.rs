//! Rules for IP addresses. Forms that programs read differently are refused (KEP-4858): leading zeros, and IPv4 written
//! as IPv6.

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
