//! Links, addresses and routes of the node, and the tunnel to other nodes.

pub(crate) mod links;
pub(crate) mod probe;
pub(crate) mod routes;
pub(crate) mod vxlan;
