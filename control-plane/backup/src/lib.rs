//! Backups of a cluster with the data of its volumes: into one stream, or into a repository that holds many backups and
//! stores each chunk once.
//!
//! The command line and the leader's schedules use the same code, each with a `BackupSource` of its own. Everything here
//! blocks, and so runs on a thread beside the async runtime.

mod cipher;
mod claims;
mod repository;
mod restore;
mod save;
mod store;
mod stream;
#[cfg(test)]
mod tests;

pub use cipher::BackupCipher;
pub use claims::{ClaimSelector, SavedVolume};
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

/// A size for people: `12.3 MiB`.
pub fn size_for_people(n_bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|(_, bits)| n_bytes >> bits > 0) {
        Some((unit, bits)) => format!("{:.1} {unit}", n_bytes as f64 / (1_u64 << bits) as f64),
        None => format!("{n_bytes} bytes"),
    }
}
