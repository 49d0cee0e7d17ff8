//! What each node is sent: its own objects, and the data that the data paths of all nodes need, as differences to what
//! was sent before.

pub(crate) mod dispatcher;
pub(crate) mod echo;
pub(crate) mod endpoint_slices;
pub(crate) mod gateway_secrets;
pub(crate) mod history_mark;
pub(crate) mod neighbours;
pub(crate) mod node_feed;
pub(crate) mod peers;
pub(crate) mod planner;
pub(crate) mod references;
pub(crate) mod shared_changes;
pub(crate) mod termination;
pub(crate) mod topology;
