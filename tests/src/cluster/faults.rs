//! Failures of machines, networks and disks, and firewalls and cloud networks between nodes.

pub(crate) mod clocks;
pub(crate) mod damage;
pub(crate) mod dns;
pub(crate) mod failures;
pub(crate) mod firewalls;
pub(crate) mod former_nodes;
pub(crate) mod frozen;
pub(crate) mod generations;
pub(crate) mod ipv6;
pub(crate) mod linearizability;
pub(crate) mod machines;
pub(crate) mod members;
pub(crate) mod mesh;
pub(crate) mod networks;
pub(crate) mod node_disks;
pub(crate) mod panics;
pub(crate) mod paths;
pub(crate) mod silences;
pub(crate) mod stories;
pub(crate) mod writers;
