//! Node health: heartbeats, how long a node may be silent, and connections that the kernel gave up.
//!
//! The kernels at both ends of a session probe each other every second. A connection without a response for four
//! seconds is closed, whatever is sent on it meanwhile, and the node is dead at once. After an orderly close it has four
//! seconds to reconnect.
//!
//! All nodes share about 650 heartbeats a second: up to 650 nodes send one every second, 10,000 nodes one every sixteen
//! seconds. A node is unreachable after three missed heartbeats and at least ten seconds.

pub(crate) mod address_conflicts;
pub(crate) mod connection_loss;
pub(crate) mod heartbeats;
pub(crate) mod lag;
