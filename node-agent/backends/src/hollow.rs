//! Hollow nodes: the real agent with simulated backends.
//!
//! Tests run one such agent and check the calls that its backends get. Benchmarks run thousands of them in one process,
//! each with its own identity, session and disk, to measure the load on a server. `copepod up --simulated` runs one in
//! each node's process.

mod images;
mod network;
mod pod_addresses;
mod runtime;

use std::sync::Arc;

use copepod_host::AgentBackends;

pub use self::{
    images::HollowImages,
    network::{DataPathObserver, HollowNetwork},
    runtime::HollowRuntime,
};

/// Backends for one node. Its pods have addresses from `first` on, and `told` is called for each change of the data
/// path.
pub fn backends(first: std::net::Ipv4Addr, told: Option<DataPathObserver>) -> AgentBackends {
    let runtime = Arc::new(HollowRuntime::default());
    AgentBackends {
        host: runtime.clone(),
        runtime,
        network: Arc::new(HollowNetwork::new(first, told)),
        images: Arc::new(HollowImages),
    }
}

/// Backends for a node of a simulated local cluster. People read its addresses and its usage, so these are not made up.
pub fn simulated_backends() -> AgentBackends {
    let runtime = Arc::new(HollowRuntime::for_local_cluster());
    AgentBackends {
        host: runtime.clone(),
        runtime,
        network: Arc::new(pod_addresses::PodCidrAddresses::default()),
        images: Arc::new(HollowImages),
    }
}
