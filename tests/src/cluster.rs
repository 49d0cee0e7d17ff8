//! Scenarios on real clusters, run by the binary under test: servers and nodes in network namespaces of this machine.
//!
//! Each test has a cluster of its own and removes it. Tests wait for conditions, never for a fixed time.

mod api;
mod clients;
mod console;
pub(crate) mod faults;
mod golden;
mod harness;
mod hazards;
mod local_clusters;
mod nodes;
mod operations;
mod released;
mod storage;
mod tenants;
pub(crate) mod workloads;
