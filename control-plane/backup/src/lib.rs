//! Backups of a cluster with the data of its volumes and its pushed images: into one stream, or into a repository that holds many backups and
//! stores each chunk once.
//!
//! The command line and the leader's schedules use the same code, each with a `BackupSource` of its own. Everything here
//! blocks, and so runs on a thread beside the async runtime.

use copepod_api::hex;
pub use copepod_archive::size_for_people;

mod claims;
mod destination;
mod encrypted_file;
mod images;
mod left_out;
mod needs;
mod objects;
mod password;
mod repository;
mod restore;
mod save;
mod store;
mod stream;
#[cfg(test)]
mod tests;

pub use claims::SavedVolume;
pub use destination::BackupDestination;
pub use encrypted_file::{ENCRYPTED_BEGINNING, decrypt_backup_file, write_backup_file};
pub use images::{SavedImage, check_image, images_in_use};
pub use left_out::left_out;
pub use needs::unmet_needs;
pub use objects::ObjectSource;
pub use repository::{
    BackupCatalog, BackupManifest, BackupRepository, BackupRetention, ClaimCopy, ClusterLineage, PruneSummary,
    SelectedFiles,
};
pub use restore::{
    BackupReader, check_and_measure_records, check_and_measure_volume, check_volume, extract_volume, measure_volume,
    send_records, send_volume,
};
pub use save::{
    BackupReport, BackupScope, BackupSource,
    host_paths::{host_data_of, inspect_host_path, unsaved_host_data},
};
pub use store::{BackupStore, DirectoryStore, S3Store};
pub use stream::{BackupStreamReader, STREAM_BEGINNING, save_to_stream};
