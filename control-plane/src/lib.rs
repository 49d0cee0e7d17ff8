//! The control plane: assembles the control plane's crates into a server.

mod admin_api;
mod alerting;
mod audit;
mod backups;
mod caller_authorization;
mod client_pace;
mod clocks;
mod config;
mod encryption;
mod error;
mod exposition;
mod fair_queue;
mod grpc;
mod history;
mod key_management;
mod key_source;
mod leader;
mod membership;
mod packing;
mod panics;
mod peer_connections;
mod raft_cluster_store;
mod readiness;
mod server;
mod state_hashes;
mod upgrades;
mod usage;
mod volume_forecast;
mod volume_moves;

pub use admin_api::{BackupError, BackupSummary, VOLUME_PROTOCOL, check_backup, check_vacant, restore};
pub use alerting::check_receiver;
pub use backups::{
    destination::{RepositoryAccess, S3_SCHEME},
    schedule::BackupScheduleSpec,
    volumes::VolumeRequest,
};
pub use config::{JoinTarget, ServerConfig};
pub use copepod_apiserver::{OidcIssuers, accept_websocket_token};
pub use copepod_controllers::services::certificates::AcmeDirectory;
pub use copepod_history::HistoryLimits;
pub use copepod_replica::{DamagePolicy, Founder, RecoveredCluster, RecoveryError};
pub use error::ServerError;
pub use key_management::AuthorityStatus;
pub use key_source::EncryptionKeySource;
pub use leader::certificates::acme::{AcmeSettings, DnsProvider, DnsSolver, ExternalAccount};
pub use membership::authority_state::{RotationGoal, RotationPhase};
pub use membership::key_directory::password_of_upgrade_backup;
pub use membership::recovery::{ServerRecoveryError, recover};
pub use membership::server_identity::{LastStart, last_start};
pub use raft_cluster_store::RaftClusterStore;
pub use server::{run, run_and_notify};
pub use volume_moves::{MOVED_ANNOTATION, MoveReport, MoveRequest, PlannedMove};
