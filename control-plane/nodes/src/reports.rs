//! What agents report: the status of pods and nodes, events, what containers use, and what gateways are asked.

pub(crate) mod backlog;
pub(crate) mod demand;
pub(crate) mod events;
pub(crate) mod mesh;
pub(crate) mod ports;
pub(crate) mod seen_at;
pub(crate) mod status;
pub(crate) mod submit;
pub(crate) mod usage;
