//! Commands of administrators about a whole cluster: its servers, users, keys and join tokens.

pub mod audit;
pub mod backups;
pub mod ca;
pub mod encryption;
pub mod keys;
pub mod letsencrypt;
pub mod log_level;
pub mod revoke;
pub mod servers;
pub mod token;
pub mod user;
