//! Stored objects of all kinds: get, list, watch and write.

pub(crate) mod continue_token;
pub(crate) mod list;
pub(crate) mod list_at_revision;
pub(crate) mod list_body;
pub(crate) mod list_options;
pub(crate) mod node_leases;
pub(crate) mod read;
pub(crate) mod review;
pub(crate) mod selection;
pub(crate) mod shape;
pub(crate) mod watch;
pub(crate) mod watch_encoder;
pub(crate) mod watch_websocket;
pub(crate) mod write;
