//! Commands of administrators about a whole cluster: its backups, users, signing keys and join tokens.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod ca;
pub(crate) mod encryption;
pub(crate) mod keys;
pub(crate) mod restore;
pub(crate) mod revoke;
pub(crate) mod token;
pub(crate) mod user;
