//! Commands of administrators about a whole cluster: its backups, signing keys and join tokens.

pub(crate) mod backup;
pub(crate) mod keys;
pub(crate) mod restore;
pub(crate) mod token;
