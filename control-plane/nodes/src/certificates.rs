//! Certificates for nodes: a client certificate in exchange for a join token, and one for the API that each node
//! serves.

pub(crate) mod join;
pub(crate) mod node_key;
pub(crate) mod serving;
