//! Tells repositories of backups from files, and opens them.

use std::{
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_api::backups::S3_SCHEME;
use copepod_backup::{BackupDestination, BackupRepository};
use copepod_base::lock;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os,
    verbs::admin::backups::RepositoryArgs,
};
use tokio::runtime::Handle;

/// How often the user is reminded that a command waits for its store.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Whether a place is a repository, and not a file.
pub fn is_repository(place: &Path) -> bool {
    let text = place.to_string_lossy();
    text.starts_with(S3_SCHEME) || text.ends_with('/') || text != "-" && place.is_dir()
}

/// Returns whether a repository already exists at a place. It writes nothing.
pub fn has_repository(flags: &RepositoryArgs, place: &Path, runtime: Handle) -> CliResult<bool> {
    if !is_repository(place) {
        return Ok(false);
    }

    let place = text_of(place)?;
    Ok(BackupDestination { place, access: &flags.access(place)?, runtime }.inspect().context(place)?.is_some())
}

pub fn open(flags: &RepositoryArgs, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
    let place = text_of(place)?;
    BackupDestination { place, access: &flags.access(place)?, runtime }.open().inspect(report_retries).context(place)
}

pub fn open_or_create(flags: &RepositoryArgs, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
    let place = text_of(place)?;
    let destination = BackupDestination { place, access: &flags.access(place)?, runtime };
    let repository = destination.open_or_create().inspect(report_retries).context(place)?;
    match os::cache_directory("backup-cache") {
        Some(directory) => Ok(repository.with_cache(directory)),
        None => Ok(repository),
    }
}

fn report_retries(repository: &BackupRepository) {
    let reported = Mutex::new(None::<Instant>);
    repository.watch_retries(move |error| {
        let mut reported = lock(&reported);
        if reported.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
            *reported = Some(Instant::now());
            eprintln!("warning: a request to S3 failed, and is being retried: {error}");
        }
        true
    });
}

fn text_of(place: &Path) -> CliResult<&str> {
    place.to_str().ok_or_else(|| CliError::new(format!("{}: the name of a repository must be UTF-8", place.display())))
}
