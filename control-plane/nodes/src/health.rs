//! Node health: heartbeats, how long a node may be silent, leases, and connections that the kernel gave up.

pub(crate) mod connection_loss;
pub(crate) mod heartbeats;
pub(crate) mod lag;
pub(crate) mod leases;
pub(crate) mod monitor;
