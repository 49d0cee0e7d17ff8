//! The ways in which packets get to the pods of another node.

use std::fmt;

use crate::{routing::vxlan, wireguard};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodPathKind {
    Routed,
    Vxlan,
    Wireguard,
}

impl PodPathKind {
    /// IPv6 is never routed.
    pub fn for_ipv6(self) -> PodPathKind {
        if self == PodPathKind::Routed { PodPathKind::Vxlan } else { self }
    }

    pub(crate) fn overhead(self) -> u32 {
        match self {
            PodPathKind::Routed => 0,
            PodPathKind::Vxlan => vxlan::VXLAN_OVERHEAD,
            PodPathKind::Wireguard => wireguard::OVERHEAD,
        }
    }
}

impl fmt::Display for PodPathKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PodPathKind::Routed => "routed",
            PodPathKind::Vxlan => "VXLAN",
            PodPathKind::Wireguard => "WireGuard",
        })
    }
}
