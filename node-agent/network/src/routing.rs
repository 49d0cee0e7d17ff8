//! Links, addresses and routes of the node, and the tunnel to other nodes.

pub(crate) mod events;
pub(crate) mod ipv6;
pub(crate) mod links;
pub(crate) mod presence;
pub(crate) mod probe;
pub(crate) mod routes;
pub(crate) mod rules;
pub(crate) mod vxlan;

/// The WireGuard interface. The name does not begin like those of pods' links, since packets on it leave the node.
pub const WIREGUARD_NAME: &str = "cpwire";

/// WireGuard's port, after that of VXLAN. Its usual one is left to the machine's owner.
pub const WIREGUARD_PORT: u16 = 8473;
