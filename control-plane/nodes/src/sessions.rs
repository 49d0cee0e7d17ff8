//! The sessions that agents hold with the leader, and the tunnels that are opened through them.

pub(crate) mod duplicates;
pub(crate) mod hub;
pub(crate) mod reader;
pub(crate) mod tunnel;
