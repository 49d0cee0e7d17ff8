//! The repository's part in the orders of volume operations. They were authorized when they were created.

use std::{
    io::{self, ErrorKind},
    time::{Duration, Instant},
};

use copepod_api::{CollectMap, Key, resource::PERSISTENT_VOLUMES, volume_operations::OperationSource};
use copepod_archive::{ArchiveRecord, DiskSpace, RecordSource, VolumeLink, size_for_people};
use copepod_backup::{BackupManifest, BackupRepository, ClaimCopy};
use copepod_store::View;
use copepod_volume_operations::{FoundBackup, OrderFailure, RestoreOrder};
use tokio_util::sync::CancellationToken;

use super::{error::SavedVolumeError, repository::ScheduleRepository};
use crate::{backup_schedules::repositories::lineage, backups::ClusterBackups};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Finds, for each group of PV names, the newest backup with a good copy of all of them. With `id`, only that backup counts.
pub(crate) fn find_backups(
    backups: &ClusterBackups,
    schedule: &str,
    id: Option<&str>,
    groups: &[Vec<String>],
) -> Result<Vec<Option<FoundBackup>>, OrderFailure> {
    let view = backups.store.view();
    // A search without an id is for an administrator's plan. Other failures end up in the status of an operation.
    let opened = ScheduleRepository::open(backups, &view, schedule).map_err(|error| error.failure(id.is_none()))?;

    let cluster = lineage(&view);
    let mut candidates = Vec::from_iter(&opened.catalog.manifests);
    candidates.retain(|backup| id.is_none_or(|id| backup.id == id));
    candidates.sort_by_key(|backup| backup.lineage.is_side_branch_of(&cluster));
    Ok(groups.iter().map(|group| candidates.iter().find_map(|backup| group_in(&view, backup, group))).collect())
}

/// A saved volume that is ready to be sent to a node.
pub(crate) struct BackupFill {
    schedule: String,
    repository: BackupRepository,
    /// The backup, with this volume only.
    manifest: BackupManifest,
    size: DiskSpace,
    stop: CancellationToken,
}

impl BackupFill {
    /// If the order discards the old files, this first reads and verifies all data: a later failure would leave nothing.
    pub(crate) fn open(
        backups: &ClusterBackups,
        order: &RestoreOrder,
        stop: CancellationToken,
    ) -> Result<BackupFill, OrderFailure> {
        let OperationSource::Backup { schedule, id } = &order.source else {
            return Err(OrderFailure::Refused("the source of the restore is not a scheduled backup".to_owned()));
        };
        let view = backups.store.view();
        let opened = ScheduleRepository::open(backups, &view, schedule)?;
        let copy = ordered_copy(&view, &opened, id, order)?;

        let stops_retries = stop.clone();
        let mut fill = BackupFill {
            schedule: schedule.clone(),
            repository: opened.for_transfer(move || !stops_retries.is_cancelled())?,
            manifest: copy.backup.with_volumes(&[copy]),
            size: copy.volume().totals.estimated_space(),
            stop,
        };
        if order.discards {
            (_, fill.size) = fill.read(&mut |_| (), copepod_backup::check_and_measure_records)?;
        }
        Ok(fill)
    }

    /// Returns what the volume takes of a disk. It is exact if the order discards the old files.
    pub(crate) fn size(&self) -> DiskSpace {
        self.size
    }

    /// Sends the volume to a node that has greeted, except for the `End` that makes the node replace its files.
    pub(crate) fn send(
        &self,
        link: &mut VolumeLink,
        progress: &mut (dyn FnMut(String) + Send),
    ) -> Result<(), OrderFailure> {
        self.read(progress, |records| copepod_backup::send_records(records, link)).map(drop)
    }

    /// Gives the volume's records to `consume`, and distinguishes the repository's failures from those of the consumer.
    fn read<T>(
        &self,
        progress: &mut (dyn FnMut(String) + Send),
        consume: impl FnOnce(RecordSource<'_>) -> io::Result<T>,
    ) -> Result<T, OrderFailure> {
        let mut reader = self.repository.reader(self.manifest.clone());
        let unreadable = |cause| SavedVolumeError::reading(&self.schedule, &self.manifest.id, cause);
        let saved = reader.next_volume().map_err(unreadable)?;
        let total = size_for_people(saved.map_or(0, |saved| saved.totals.n_bytes));

        let mut n_bytes = 0;
        let mut reported = Instant::now();
        let mut has_repository_failed = false;
        let consumed = consume(&mut || {
            if self.stop.is_cancelled() {
                return Err(io::Error::other("the restore was stopped"));
            }
            let record = reader.next_record().inspect_err(|_| has_repository_failed = true)?;

            if let ArchiveRecord::Chunk(chunk) = &record {
                n_bytes += u64::from(chunk.length);
            }
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                progress(format!("{} of {total}", size_for_people(n_bytes)));
            }
            Ok(record)
        });

        consumed.map_err(|error| match error.kind() {
            _ if has_repository_failed => unreadable(error).into(),
            ErrorKind::ConnectionAborted | ErrorKind::BrokenPipe | ErrorKind::TimedOut | ErrorKind::UnexpectedEof => {
                OrderFailure::Interrupted(error.to_string())
            }
            _ => OrderFailure::Refused(error.to_string()),
        })
    }
}

fn ordered_copy<'a>(
    view: &View,
    opened: &'a ScheduleRepository<'_>,
    id: &str,
    order: &RestoreOrder,
) -> Result<ClaimCopy<'a>, SavedVolumeError> {
    if let Some((namespace, claim)) = &order.saved_as {
        return opened.find(id, namespace, claim, true);
    }

    let found = opened.catalog.find(id).zip(view.bound_volume(&order.namespace, &order.claim));
    let copy = found.and_then(|(backup, volume)| good_copy(view, backup, volume.object().key.name()));
    copy.ok_or_else(|| SavedVolumeError::NoCopy { id: id.to_owned(), claim: order.claim.clone() })
}

fn group_in(view: &View, backup: &BackupManifest, volumes: &[String]) -> Option<FoundBackup> {
    let copies = volumes.iter().map(|volume| good_copy(view, backup, volume)).collect::<Option<Vec<_>>>()?;
    let sizes = copies.iter().map(|copy| copy.volume().totals.estimated_space());
    Some(FoundBackup {
        id: backup.id.clone(),
        taken: copies.iter().map(ClaimCopy::taken).min()?,
        sizes: volumes.iter().cloned().zip(sizes).collect_map(),
    })
}

/// Finds a good copy of the files of the PV with this name.
fn good_copy<'a>(view: &View, backup: &'a BackupManifest, volume: &str) -> Option<ClaimCopy<'a>> {
    let volume = view.object(&Key::new(PERSISTENT_VOLUMES, "", volume))?;
    backup.copies().find(|copy| copy.volume().is_backup_of(volume.value()) && copy.is_good())
}
