//! How servers and nodes become part of the cluster, how servers speak to each other, and the keys that a server keeps.

pub mod admin_api;
pub mod admin_kubeconfig;
pub mod admin_renewal;
pub mod authority_state;
pub mod clocks;
pub mod encryption;
mod error;
pub mod generation_check;
pub mod join_service;
pub mod key_directory;
pub mod key_management;
pub mod key_source;
mod key_vault;
pub mod level_check;
pub mod live_authority;
pub mod original_servers;
pub mod peers;
pub mod pinned_connection;
pub mod recovery;
pub mod rejoin;
pub mod server_identity;
mod settings;
pub mod start_check;
pub mod state_hashes;

pub use error::{DiskError, MembershipError};
pub use settings::{JoinTarget, MemberSettings};
