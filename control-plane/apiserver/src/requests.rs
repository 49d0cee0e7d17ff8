//! What all handlers need of a request: its query, body and user, content negotiation, forwarding to the leader, and the response.

pub(crate) mod body;
pub(crate) mod compression;
pub(crate) mod leader_forwarding;
pub(crate) mod negotiation;
pub(crate) mod path_aliases;
pub(crate) mod query;
pub(crate) mod request_info;
pub(crate) mod response;
pub(crate) mod stalls;
pub(crate) mod timeout;
pub(crate) mod users;
