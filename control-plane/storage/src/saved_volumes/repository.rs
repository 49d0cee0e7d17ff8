//! Opens the repository of a schedule, and finds the copies that a namespace may read.

use std::{
    io,
    time::{Duration, Instant},
};

use copepod_api::{Key, backups::BackupScheduleSpec, resource::BACKUP_SCHEDULES};
use copepod_backup::{BackupCatalog, BackupDestination, BackupRepository, ClaimCopy};
use copepod_base::lock;
use copepod_store::View;
use serde::Deserialize;
use tokio::runtime::Handle;

use super::{error::SavedVolumeError, ownership};
use crate::backups::{ClusterBackups, repository_cache::OpenedRepository, seal};

/// How long an opened repository is reused. Its backups are listed again for every request.
const REUSE_TIME: Duration = Duration::from_secs(60);

pub(crate) struct ScheduleRepository<'a> {
    backups: &'a ClusterBackups,
    view: &'a View,
    schedule: &'a str,
    spec: BackupScheduleSpec,
    /// It does not retry requests, because somebody is waiting for the answer.
    pub repository: BackupRepository,
    pub catalog: BackupCatalog,
}

impl<'a> ScheduleRepository<'a> {
    pub fn open(
        backups: &'a ClusterBackups,
        view: &'a View,
        schedule: &'a str,
    ) -> Result<ScheduleRepository<'a>, SavedVolumeError> {
        let failed = |cause| SavedVolumeError::repository(schedule, cause);
        let object = view.object(&Key::new(BACKUP_SCHEDULES, "", schedule));
        let object = object.ok_or_else(|| SavedVolumeError::NoSchedule(schedule.to_owned()))?;
        let spec = BackupScheduleSpec::deserialize(&object.value()["spec"]).map_err(io::Error::from).map_err(failed)?;

        let repository = reuse_or_connect(backups, schedule, &spec).map_err(failed)?;
        let catalog = repository.catalog().map_err(failed)?;
        Ok(ScheduleRepository { backups, view, schedule, spec, repository, catalog })
    }

    /// Opens the repository again for a long transfer, which waits through outages while `is_wanted` returns true.
    pub fn for_transfer(
        &self,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<BackupRepository, SavedVolumeError> {
        let repository = connect(self.backups, self.schedule, &self.spec).map_err(|cause| self.error(cause))?;
        repository.watch_retries(move |error: &io::Error| {
            tracing::warn!(%error, "a request to the backup repository failed; retrying");
            is_wanted()
        });
        Ok(repository)
    }

    /// Finds the data of a PVC in one backup. That of a deleted namespace is found only with `is_cluster_wide`.
    pub fn find(
        &self,
        id: &str,
        namespace: &str,
        claim: &str,
        is_cluster_wide: bool,
    ) -> Result<ClaimCopy<'_>, SavedVolumeError> {
        let mut copies = self.catalog.find(id).into_iter().flat_map(|backup| backup.copies());
        match copies.find(|copy| copy.volume().namespace == namespace && copy.volume().name == claim) {
            Some(copy) if copy.has_data() && (is_cluster_wide || self.is_of_current_namespace(copy)?) => Ok(copy),
            _ => Err(SavedVolumeError::NoCopy { id: id.to_owned(), claim: format!("{namespace}/{claim}") }),
        }
    }

    /// Whether a copy is of the namespace that has its namespace's name today.
    pub fn is_of_current_namespace(&self, copy: ClaimCopy<'_>) -> Result<bool, SavedVolumeError> {
        ownership::is_of_current_namespace(self.view, &self.backups.repositories, &self.repository, copy)
            .map_err(|cause| self.error(cause))
    }

    pub fn error(&self, cause: io::Error) -> SavedVolumeError {
        SavedVolumeError::repository(self.schedule, cause)
    }
}

fn reuse_or_connect(
    backups: &ClusterBackups,
    schedule: &str,
    spec: &BackupScheduleSpec,
) -> io::Result<BackupRepository> {
    let mut cache = lock(&backups.repositories.opened);
    cache.retain(|_, opened| opened.since.elapsed() < REUSE_TIME);
    if let Some(opened) = cache.get(schedule).filter(|opened| opened.spec == *spec) {
        return Ok(opened.repository.clone());
    }
    drop(cache);

    let repository = connect(backups, schedule, spec)?.with_cache(backups.cache_dir.clone());
    repository.watch_retries(|_| false);
    let opened = OpenedRepository { spec: spec.clone(), repository: repository.clone(), since: Instant::now() };
    lock(&backups.repositories.opened).insert(schedule.to_owned(), opened);
    Ok(repository)
}

fn connect(backups: &ClusterBackups, schedule: &str, spec: &BackupScheduleSpec) -> io::Result<BackupRepository> {
    let access = seal::unseal(spec, schedule, &backups.keys)?;
    BackupDestination { place: &spec.destination, access: &access, runtime: Handle::current() }.open()
}
