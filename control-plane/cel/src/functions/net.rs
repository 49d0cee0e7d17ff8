//! IP addresses and CIDR ranges.

use std::net::IpAddr;

use copepod_api::cidr::{self, IpNet};

use super::CallResult;
use crate::{Budget, CelValue, EvalError};

/// An address without a zone, and not an IPv4-mapped IPv6 address.
fn address(text: &str) -> Option<IpAddr> {
    let ip: IpAddr = text.parse().ok()?;
    let is_mapped = matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some());
    (!is_mapped).then_some(ip)
}

fn parsed(text: &str) -> Result<IpAddr, EvalError> {
    address(text)
        .ok_or_else(|| EvalError::new(format!("IP Address {text:?} parse error during conversion from string")))
}

fn range(text: &str) -> Result<IpNet, EvalError> {
    cidr::parse_unambiguous(text)
        .ok_or_else(|| EvalError::new(format!("network address parse error during conversion from string: {text:?}")))
}

pub fn call(name: &str, args: &[CelValue], _: &mut Budget) -> CallResult {
    let outcome = match (name, args) {
        ("ip", [CelValue::String(text)]) => parsed(text).map(CelValue::Ip),
        ("isIP", [CelValue::String(text)]) => Ok(address(text).is_some().into()),
        ("ip.isCanonical", [CelValue::String(text)]) => parsed(text).map(|ip| (ip.to_string() == **text).into()),
        ("family", [CelValue::Ip(ip)]) => Ok(CelValue::Int(if ip.is_ipv4() { 4 } else { 6 })),
        ("isUnspecified", [CelValue::Ip(ip)]) => Ok(ip.is_unspecified().into()),
        ("isLoopback", [CelValue::Ip(ip)]) => Ok(ip.is_loopback().into()),
        ("isLinkLocalMulticast", [CelValue::Ip(ip)]) => Ok(is_link_local_multicast(ip).into()),
        ("isLinkLocalUnicast", [CelValue::Ip(ip)]) => Ok(is_link_local(ip).into()),
        ("isGlobalUnicast", [CelValue::Ip(ip)]) => {
            let is_broadcast = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
            let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || is_link_local(ip);
            Ok((!is_special && !is_broadcast).into())
        }
        ("cidr", [CelValue::String(text)]) => range(text).map(CelValue::Cidr),
        ("isCIDR", [CelValue::String(text)]) => Ok(cidr::parse_unambiguous(text).is_some().into()),
        ("containsIP", [CelValue::Cidr(own), CelValue::Ip(ip)]) => Ok(own.contains(ip).into()),
        ("containsIP", [CelValue::Cidr(own), CelValue::String(text)]) => {
            parsed(text).map(|ip| own.contains(&ip).into())
        }
        ("containsCIDR", [CelValue::Cidr(own), CelValue::Cidr(other)]) => Ok(own.contains(other).into()),
        ("containsCIDR", [CelValue::Cidr(own), CelValue::String(text)]) => {
            range(text).map(|other| own.contains(&other).into())
        }
        ("ip", [CelValue::Cidr(own)]) => Ok(CelValue::Ip(own.addr())),
        ("masked", [CelValue::Cidr(own)]) => Ok(CelValue::Cidr(own.trunc())),
        ("prefixLength", [CelValue::Cidr(own)]) => Ok(CelValue::Int(own.prefix_len().into())),
        _ => return None,
    };
    Some(outcome)
}

fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_link_local_multicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}
