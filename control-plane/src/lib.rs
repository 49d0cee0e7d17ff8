//! The control plane: assembles the control plane's crates into a server.

mod assembly;
mod audit;
mod config;
mod conversion;
mod error;
mod grpc;
mod history;
mod leader;
mod lease_readers;
mod readiness;
mod server;
mod server_flags;

pub use config::ServerConfig;
pub use copepod_apiserver::{OidcIssuers, PROJECT_CHANGE_COMMAND};
pub use copepod_certificates::acme::{AcmeSettings, DnsProvider, DnsSolver, ExternalAccount};
pub use copepod_controllers::{server_flags::RebalancingDelay, services::certificates::AcmeDirectory};
pub use copepod_history::HistoryLimits;
pub use copepod_membership::{
    JoinTarget, MemberSettings,
    key_directory::password_of_upgrade_backup,
    key_source::EncryptionKeySource,
    original_servers::OriginalServers,
    recovery::{ServerRecoveryError, recover},
    server_identity::{LastStart, last_start},
};
pub use copepod_replica::{DamagePolicy, Founder, OpenError, RecoveredCluster, RecoveryError};
pub use copepod_storage::{
    backup_sites::backup_site_warning,
    backups::volumes::VolumeRequest,
    state_backup::{
        BackupError, BackupSummary, RestorePurpose, SavedState, check_backup, check_vacant, read_backup, restore,
    },
    volume_api::VOLUME_PROTOCOL,
};
pub use error::ServerError;
pub use server::{run, run_and_notify};
