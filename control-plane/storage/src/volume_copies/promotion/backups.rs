//! Finds volumes in the repositories of the backup schedules, and restores them from there. All of it blocks.

use std::{collections::BTreeMap, io};

use copepod_api::{
    Key, Object, Timestamp,
    backups::{BackupScheduleSpec, RESTORES_NAMESPACE},
    json::text_at,
    resource::{BACKUP_SCHEDULES, NAMESPACES},
};
use copepod_archive::{
    ArchiveRecord, DiskSpace, NodeGreeting, RestoreOptions, TreeTotals, VolumeLink, VolumeOperation, VolumePlace,
    VolumeTransfer,
};
use copepod_backup::{BackupDestination, BackupManifest, BackupRepository, ClaimCopy, ClusterLineage};
use copepod_forecast::{VolumeGroup, local_place};
use serde::Deserialize;
use tokio::runtime::Handle;

use crate::{backups::seal, volume_moves::VolumeMoves};

/// A backup with a good copy of each volume of a group.
pub(super) struct SavedGroup {
    pub schedule: String,
    pub id: String,
    /// When the first of those volumes was captured.
    pub taken: Timestamp,
    /// By `NAMESPACE/CLAIM`.
    pub sizes: BTreeMap<String, DiskSpace>,
}

/// Whether a schedule may have saved volumes later than `taken`.
pub(super) fn may_be_newer(schedule: &Object, taken: Option<Timestamp>) -> bool {
    // Earlier versions report only the start of a backup.
    let times = ["status.lastScheduleTime", "status.lastDataTime"].into_iter();
    let last = times.filter_map(|field| text_at(schedule.value(), field).parse::<Timestamp>().ok()).max();
    !text_at(schedule.value(), "spec.volumes").is_empty() && last > taken
}

fn open(moves: &VolumeMoves, schedule: &str) -> io::Result<BackupRepository> {
    let view = moves.store().view();
    let object = view.object(&Key::new(BACKUP_SCHEDULES, "", schedule));
    let object = object.ok_or_else(|| io::Error::other(format!("the schedule {schedule} was deleted")))?;
    let spec = BackupScheduleSpec::deserialize(&object.value()["spec"])?;
    let access = seal::unseal(&spec, schedule, &moves.backups.keys)?;
    BackupDestination { place: &spec.destination, access: &access, runtime: Handle::current() }.open()
}

/// For each group the newest backup in the schedule's repository that has it.
pub(super) fn search(
    moves: &VolumeMoves,
    schedule: &str,
    groups: &[VolumeGroup],
) -> io::Result<Vec<Option<SavedGroup>>> {
    let catalog = open(moves, schedule)?.catalog()?;
    let view = moves.store().view();
    let lineage = view.object(&Key::new(NAMESPACES, "", RESTORES_NAMESPACE)).map(|it| ClusterLineage::of(it.value()));
    let claims = catalog.claims(lineage.as_ref());
    let newest = |group: &VolumeGroup| {
        let candidates = claims.get(&format!("{}/{}", group.namespace, group.volumes.keys().next()?))?;
        let (backup, copies) = candidates.iter().find_map(|it| Some((it.backup, copies_in(it.backup, group)?)))?;
        let sizes = copies.iter().map(ClaimCopy::volume).map(|saved| (saved.label(), saved.totals.estimated_space()));
        Some(SavedGroup {
            schedule: schedule.to_owned(),
            id: backup.id.clone(),
            taken: copies.iter().map(ClaimCopy::taken).min()?,
            sizes: sizes.collect(),
        })
    };
    Ok(groups.iter().map(newest).collect())
}

/// `None` unless it has a good copy of the files of each of these volumes.
fn copies_in<'a>(backup: &'a BackupManifest, group: &VolumeGroup) -> Option<Vec<ClaimCopy<'a>>> {
    let copies = group.volumes.values().map(|volume| {
        backup.copies().find(|copy| copy.volume().is_backup_of(volume.object().value()) && copy.is_good())
    });
    copies.collect()
}

/// Gives `node` a copy of each volume with this generation. The PVs stay as they are.
pub(super) fn restore(
    moves: &VolumeMoves,
    group: &VolumeGroup,
    (schedule, id): &(String, String),
    node: &str,
    generation: u64,
) -> io::Result<()> {
    let repository = open(moves, schedule)?;
    let catalog = repository.catalog()?;
    let backup = catalog.find(id).and_then(|backup| Some(backup.with_volumes(&copies_in(backup, group)?)));
    let mut reader = repository.reader(backup.ok_or_else(|| io::Error::other(format!("backup {id} is gone")))?);
    while let Some(saved) = reader.next_volume()? {
        let place = group.volumes.get(&saved.name).and_then(|volume| local_place(volume));
        let (_, handle) = place.ok_or_else(|| io::Error::other(format!("backup {id} has another PVC")))?;
        let options =
            RestoreOptions { generation, ..RestoreOptions::default() }.with_size(saved.totals.estimated_space());
        let transfer = VolumeTransfer {
            namespace: saved.namespace.clone(),
            claim: saved.name.clone(),
            place: VolumePlace::Local { handle: handle.to_owned() },
            operation: VolumeOperation::Restore(options),
            companions: Vec::new(),
            size: None,
        };
        let opened = Handle::current().block_on(moves.backups.open_tunnel(node, transfer));
        let (from_node, to_node) = opened.map_err(|status| io::Error::other(status.message().to_owned()))?;
        let mut link = VolumeLink::over_messages(Handle::current(), from_node, to_node);
        link.reader.read_document::<NodeGreeting>()?;
        copepod_backup::send_volume(&mut *reader, &mut link)?;
        link.send(&ArchiveRecord::End)?;
        link.reader.read_document::<TreeTotals>()?;
    }
    Ok(())
}
