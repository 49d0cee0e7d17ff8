//! What the scheduler knows of nodes.

pub(crate) mod candidates;
pub(crate) mod table;
pub(crate) mod topology;
