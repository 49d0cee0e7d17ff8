//! Removes old backups, and the packs that no backup needs any more.
//!
//! There is no lock. A backup sets its mark before it reads any manifest or upload record, and takes it away after it has
//! written its own manifest. Pruning lists the packs, removes manifests and records, and reads what is left. It removes packs
//! only if it finds no mark before or after that reading, and no manifest that it has not read. So a backup that it does not
//! see either has its manifest read, or began too late to refer to anything that goes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use copepod_api::{Timestamp, time::SignedDuration};
use copepod_archive::{PackId, malformed};

use super::{
    BACKUPS, BackupCatalog, BackupManifest, BackupRepository, BackupRetention,
    damage::PackListing,
    id_after, parse_pack, time_of,
    uploads::{PackOwner, UploadRecord},
};
use crate::{size_for_people, store::is_protected};

/// How long the uploads of an unfinished backup wait for the next attempt. This covers a weekly schedule.
const UPLOAD_LIFETIME: SignedDuration = SignedDuration::from_hours(8 * 24);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct PruneSummary {
    pub n_backups: usize,
    pub n_bytes: u64,
    /// The selector has matched no claim, which is probably a mistake, so nothing was deleted.
    pub is_skipped: bool,
    /// Another backup is being written, so packs stay until the next time.
    pub is_put_off: bool,
    /// The repository was checked for damage, and has none.
    pub is_intact: bool,
    is_versioned: bool,
    /// A lock of the bucket has protected something that has expired.
    is_locked: bool,
    /// Backups that stay beyond their time, each with the claims whose last copy it has.
    last_copies: BTreeMap<String, BTreeSet<String>>,
    n_foreign: usize,
}

impl PruneSummary {
    /// What was deleted, and then what stays and why.
    pub fn lines(&self) -> Vec<String> {
        let size = size_for_people(self.n_bytes);
        let freed = match self {
            PruneSummary { is_skipped: true, .. } => {
                return vec!["no old backup was deleted, because the selector matches no PVC".to_owned()];
            }
            PruneSummary { is_put_off: true, .. } => "their data stays until no other backup is running".to_owned(),
            PruneSummary { is_versioned: true, n_bytes: 1.., .. } => {
                format!("until a lifecycle rule expires them, the bucket keeps {size} as noncurrent versions")
            }
            _ => format!("{size} freed"),
        };
        let backups = |n: usize| if n == 1 { "backup" } else { "backups" };
        let mut lines = vec![format!("deleted {} old {}; {freed}", self.n_backups, backups(self.n_backups))];
        if self.is_locked {
            lines.push("kept expired data that the bucket has locked; a later backup deletes it".to_owned());
        }
        lines.extend(self.last_copies.iter().map(|(id, claims)| {
            let claims = claims.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            format!(
                "kept backup {id}: it has the last copy of {claims} (PVC deleted, replaced, emptied or not selected)"
            )
        }));
        if self.n_foreign > 0 {
            let n = self.n_foreign;
            lines.push(format!("kept {n} {} from before a restore, or of a restored copy", backups(n)));
        }
        lines
    }
}

impl BackupRepository {
    /// Applies a retention to the series that the backup `id` belongs to: the backups of this copy of the cluster with
    /// its schedule and selector.
    pub fn prune(&self, id: &str, retention: BackupRetention, now: Timestamp) -> io::Result<PruneSummary> {
        let mut catalog = with_all_manifests(self.read_manifests(usize::MAX)?)?;
        let packs = self.list_packs()?;
        self.mark_damage(&mut catalog.manifests, &packs)?;

        // The prune of a later backup may have deleted it already.
        let Some(own) = catalog.find(id) else { return Ok(PruneSummary::default()) };
        if own.has_idle_selector() {
            return Ok(PruneSummary { is_skipped: true, ..PruneSummary::default() });
        }

        let plan = catalog.retention(own, retention);
        let is_intact = self.damage_in(&catalog).is_none();
        let mut summary = PruneSummary { is_intact, n_foreign: plan.n_foreign, ..PruneSummary::default() };
        let mut expired = plan.expired;
        for (mut id, claims) in plan.last_copies {
            if let Some(backup) = catalog.find(&id).filter(|backup| backup.has_more_than(&claims))
                && let Some(trimmed) = self.write_trimmed(backup, &claims)?
            {
                expired.push(std::mem::replace(&mut id, trimmed));
            }
            summary.last_copies.insert(id, claims);
        }
        expired.sort();

        match self.remove(&expired, &packs, now, &mut summary) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => summary.is_locked = true,
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                let advice = "if deleting is forbidden on purpose, keep all backups: pass --keep 0 to \
                              `copepod backup schedule`, or no --keep flag to `copepod backup`";
                return Err(io::Error::new(error.kind(), format!("{error}; {advice}")));
            }
            removed => removed?,
        }
        Ok(summary)
    }

    /// Deletes backups, and then all packs that no backup needs.
    pub fn delete(&self, ids: &[String], now: Timestamp) -> io::Result<PruneSummary> {
        let mut summary = PruneSummary::default();
        self.remove(ids, &self.list_packs()?, now, &mut summary)?;
        Ok(summary)
    }

    /// Writes a backup that has only the state and these claims of another, and returns its id. That id directly follows
    /// the original's, so every pruner takes the new backup for the last copy, even while the original is locked.
    fn write_trimmed(&self, original: &BackupManifest, claims: &BTreeSet<String>) -> io::Result<Option<String>> {
        let Some(id) = id_after(&original.id) else { return Ok(None) };
        let mut trimmed = BackupManifest { id, is_trimmed: true, ..original.clone() };
        trimmed.volumes.retain(|stored| claims.contains(&stored.claim.label()));
        trimmed.images.clear();
        trimmed.pending.clear();

        let name = format!("{BACKUPS}/{}", trimmed.id);
        let json = serde_json::to_vec(&trimmed)?;
        self.store.put_if_absent(&name, self.keys.seal(name.as_bytes(), json.clone())?)?;

        // Another pruner may have used the id for other claims.
        if self.read_sealed(&name)? == json { Ok(Some(trimmed.id)) } else { Ok(None) }
    }

    /// Deletes manifests and obsolete upload records, and then packs. If the store protects a manifest, the later ones stay.
    fn remove(
        &self,
        ids: &[String],
        packs: &PackListing,
        now: Timestamp,
        summary: &mut PruneSummary,
    ) -> io::Result<()> {
        self.try_to_delete(self.obsolete_uploads(now)?.iter().map(UploadRecord::name));
        let deleted = ids
            .iter()
            .try_for_each(|id| self.store.delete(&format!("{BACKUPS}/{id}")).map(|()| summary.n_backups += 1));

        let swept = self.sweep(&ids[..summary.n_backups], packs, now, summary);
        summary.is_versioned = self.store.is_versioned();
        deleted.and(swept)
    }

    /// Lists the upload records that have expired, and those that a finished backup was not allowed to delete.
    fn obsolete_uploads(&self, now: Timestamp) -> io::Result<Vec<UploadRecord>> {
        let mut records = self.upload_records()?;
        if records.is_empty() {
            return Ok(records);
        }

        let mut last_saved = BTreeMap::new();
        for manifest in self.read_manifests(usize::MAX)?.manifests.iter().rev() {
            last_saved.extend(PackOwner::saved_by(manifest).into_iter().map(|owner| (owner, manifest.id.clone())));
        }

        records.retain(|record| {
            last_saved.get(&record.owner).is_some_and(|id| record.attempt <= *id)
                || time_of(&record.attempt).is_none_or(|at| now.duration_since(at) > UPLOAD_LIFETIME)
        });
        Ok(records)
    }

    /// Deletes the packs that nothing refers to, unless a backup is running. `deleted` are the backups just deleted, whose
    /// marks a lock may have kept.
    fn sweep(
        &self,
        deleted: &[String],
        packs: &PackListing,
        now: Timestamp,
        summary: &mut PruneSummary,
    ) -> io::Result<()> {
        let Some((ids, needed)) = self.needed_packs(deleted, now)? else {
            summary.is_put_off = true;
            return Ok(());
        };

        // This includes what a crash has left of a pack, but nothing that somebody else has put there.
        let is_unneeded =
            |name: &str| parse_pack(name.strip_suffix(".new").unwrap_or(name)).is_some_and(|it| !needed.contains(&it));
        let unneeded: Vec<_> = packs.0.iter().filter(|(_, name, _)| is_unneeded(name)).collect();
        let outcomes = self.request_each(&unneeded, |(folder, name, size)| {
            match self.store.delete(&format!("{folder}/{name}")) {
                Ok(()) => Ok(Ok(*size)),
                // The locks of other packs may have expired.
                Err(error) if is_protected(&error) => Ok(Err(error)),
                Err(error) => Err(error),
            }
        })?;

        let mut refusal = None;
        for outcome in outcomes {
            match outcome {
                Ok(size) => summary.n_bytes += size,
                Err(error) => refusal = Some(error),
            }
        }

        let records = self.damage_records()?;
        self.try_to_delete(records.iter().filter(|(_, range)| !needed.contains(&range.pack)).map(|(name, _)| name));
        self.try_to_delete(self.unneeded_key_copies(&ids)?);
        refusal.map_or(Ok(()), Err)
    }

    /// Returns the sorted ids of all backups, and the packs that must stay. Returns `None` if a backup is running.
    fn needed_packs(&self, deleted: &[String], now: Timestamp) -> io::Result<Option<(Vec<String>, BTreeSet<PackId>)>> {
        let mut finished = [&self.ids()?, deleted].concat();
        finished.sort();
        if self.is_being_written(&finished, now)? {
            return Ok(None);
        }

        let mut needed: BTreeSet<PackId> = self.upload_records()?.iter().map(|record| record.pack).collect();
        let manifests = with_all_manifests(self.read_manifests(usize::MAX)?)?.manifests;
        let read: Vec<String> = manifests.iter().rev().map(|manifest| manifest.id.clone()).collect();
        if self.is_being_written(&finished, now)? || self.ids()?.iter().any(|id| read.binary_search(id).is_err()) {
            return Ok(None);
        }

        needed.extend(manifests.iter().flat_map(|manifest| manifest.packs().chain(manifest.image_packs())));
        Ok(Some((read, needed)))
    }
}

/// Fails if a manifest cannot be read, because nobody knows which packs it needs.
fn with_all_manifests(catalog: BackupCatalog) -> io::Result<BackupCatalog> {
    match catalog.damaged.first() {
        Some(id) => Err(malformed(format!("backup {id} is damaged: delete it with `copepod backup delete`"))),
        None => Ok(catalog),
    }
}
