//! Backups of a cluster with the data of its volumes: into one stream, or into a repository that holds many backups and
//! stores each chunk once.
//!
//! The command line and the leader's schedules use the same code, each with a `BackupSource` of its own. Everything here
//! blocks, and so runs on a thread beside the async runtime.

pub use copepod_archive::size_for_people;

mod claims;
mod encrypted_file;
mod repository;
mod restore;
mod save;
mod store;
mod stream;
#[cfg(test)]
mod tests;

pub use claims::{ClaimSelector, SavedVolume};
pub use encrypted_file::{ENCRYPTED_BEGINNING, decrypt_backup_file, write_backup_file};
pub use repository::{
    BackupCatalog, BackupManifest, BackupRepository, ClaimCopy, ClusterLineage, LINEAGE_NAMESPACE, PruneSummary,
};
pub use restore::{BackupReader, check_volume, extract_volume, send_volume};
pub use save::{BackupReport, BackupSource};
pub use store::{BackupStore, DirectoryStore, S3AddressingStyle, S3Settings, S3Store, amazon_endpoint};
pub use stream::{BackupStreamReader, STREAM_BEGINNING, save_to_stream};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
