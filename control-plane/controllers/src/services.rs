//! Controllers of Services and of what leads to them from outside.

pub mod address_pools;
pub mod certificates;
pub mod compose_isolation;
pub mod compose_networks;
pub mod endpoints;
pub mod endpointslice;
pub mod endpointslicemirroring;
pub mod ingress;
pub mod load_balancer;
pub mod port_conflicts;
pub mod service_cidrs;
