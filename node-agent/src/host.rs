//! The machine as a node: its resources, its status, evictions, and its shutdown.

pub(crate) mod eviction;
pub(crate) mod eviction_manager;
pub(crate) mod handover;
pub(crate) mod node_allocatable;
pub(crate) mod node_conditions;
pub(crate) mod node_info;
pub(crate) mod node_shutdown;
pub(crate) mod stalls;
pub(crate) mod taint;
