//! What the scheduler knows of nodes.

pub(crate) mod candidates;
mod pressure;
pub(crate) mod table;
pub(crate) mod topology;
