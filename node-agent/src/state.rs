//! The state that survives a restart of the agent.

pub(crate) mod assignments;
pub(crate) mod endpoints_and_routes;
pub(crate) mod journal;
pub(crate) mod left_out;
pub(crate) mod pod_checkpoint;
pub(crate) mod secret_store;
