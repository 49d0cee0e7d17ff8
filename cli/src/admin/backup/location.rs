//! Tells repositories of backups from files, and opens them.

use std::path::Path;

use copepod_api::backups::S3_SCHEME;
use copepod_backup::{BackupDestination, BackupRepository};
use copepod_client::{
    admin::backups::RepositoryArgs,
    error::{CliError, CliResult, ErrorContext},
};
use tokio::runtime::Handle;

/// Whether a place is a repository, and not a file.
pub fn is_repository(place: &Path) -> bool {
    let text = place.to_string_lossy();
    text.starts_with(S3_SCHEME) || text.ends_with('/') || text != "-" && place.is_dir()
}

pub fn open(flags: &RepositoryArgs, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
    let place = text_of(place)?;
    BackupDestination { place, access: &flags.access(place)?, runtime }.open().context(place)
}

pub fn open_or_create(flags: &RepositoryArgs, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
    let place = text_of(place)?;
    BackupDestination { place, access: &flags.access(place)?, runtime }.open_or_create().context(place)
}

fn text_of(place: &Path) -> CliResult<&str> {
    place.to_str().ok_or_else(|| CliError::new(format!("{}: the name of a repository must be UTF-8", place.display())))
}
