//! How servers and nodes become part of the cluster, and the files in which a server keeps its keys and its identity.

pub(crate) mod admin_renewal;
pub(crate) mod authority_state;
pub(crate) mod join_service;
pub(crate) mod key_directory;
mod key_vault;
pub(crate) mod live_authority;
pub(crate) mod pinned_connection;
pub(crate) mod recovery;
pub(crate) mod rejoin;
pub(crate) mod server_identity;
