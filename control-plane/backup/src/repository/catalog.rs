//! What a repository has of each claim, and which backups retention may delete.
//!
//! A good copy of a claim has all its files, and is neither inconsistent nor damaged. Restore looks claims up by name.
//! Retention goes by uid: a claim that was deleted and created again has other data, and its backups replace
//! none of the earlier one's.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
};

use copepod_api::{CollectMap, Timestamp};
use copepod_archive::TreeTotals;

use super::{
    BackupManifest, BackupRepository, BackupRetention, ClusterLineage, StoredVolume, manifest_cache::UNCACHED_MANIFESTS,
};
use crate::{SavedImage, SavedVolume};

/// All backups of a repository.
#[derive(Default)]
pub struct BackupCatalog {
    /// The newest first.
    pub manifests: Vec<BackupManifest>,
    /// The ids of those whose manifest is damaged, the newest first.
    pub damaged: Vec<String>,
}

/// A claim in one backup.
#[derive(Clone, Copy)]
pub struct ClaimCopy<'a> {
    pub backup: &'a BackupManifest,
    pub(super) stored: &'a StoredVolume,
}

impl<'a> ClaimCopy<'a> {
    pub fn volume(&self) -> &'a SavedVolume {
        &self.stored.claim
    }

    /// Returns when its files were captured.
    pub fn taken(&self) -> Timestamp {
        self.volume().taken.unwrap_or(self.backup.taken)
    }

    pub fn is_good(&self) -> bool {
        self.was_saved_well() && !self.is_damaged()
    }

    /// Whether it needs a pack that is known to be missing or corrupt.
    pub fn is_damaged(&self) -> bool {
        self.backup.has_damage_in(self.stored.all_packs())
    }

    fn was_saved_well(&self) -> bool {
        self.volume().problem().is_none()
    }

    pub fn has_data(&self) -> bool {
        self.volume().failure.is_none()
    }

    /// Its consistency, or what it lacks.
    pub fn mark(&self) -> &'static str {
        match &self.volume().totals {
            _ if !self.has_data() => "not saved",
            _ if self.is_damaged() => "damaged",
            totals if !totals.losses.is_empty() => "incomplete",
            totals => totals.consistency().level.as_str(),
        }
    }
}

impl BackupManifest {
    pub fn copies(&self) -> impl Iterator<Item = ClaimCopy<'_>> {
        self.volumes.iter().map(|stored| ClaimCopy { backup: self, stored })
    }

    fn has_good_copy_of(&self, image: &SavedImage) -> bool {
        self.images.iter().any(|own| {
            let is_same = own.image.namespace == image.namespace && own.image.manifest == image.manifest;
            is_same && own.image.failure.is_none() && !self.has_damage_in(own.packs())
        })
    }

    /// Whether it has images, or the data of other claims than those with these labels.
    pub(super) fn has_more_than(&self, claims: &BTreeSet<String>) -> bool {
        !self.images.is_empty() || self.copies().any(|copy| copy.has_data() && !claims.contains(&copy.volume().label()))
    }

    pub(super) fn has_idle_selector(&self) -> bool {
        !["", "all"].contains(&self.selector.as_str()) && self.volumes.is_empty() && self.pending.is_empty()
    }

    /// This backup with a copy of every image that the repository has, an intact one if possible.
    /// An image is known by its digest.
    pub fn with_images_of(self, catalog: &BackupCatalog) -> BackupManifest {
        let mut seen = BTreeSet::new();
        let manifests = catalog.manifests.iter();
        let intact = manifests.clone().flat_map(|it| it.images.iter().filter(|image| !it.has_damage_in(image.packs())));
        let images = intact.chain(manifests.flat_map(|manifest| &manifest.images));
        let images =
            images.filter(|it| it.image.failure.is_none() && seen.insert((&it.image.namespace, &it.image.manifest)));
        BackupManifest { images: images.cloned().collect(), ..self }
    }

    /// This backup's state with volumes from any backups, to be read as one.
    pub fn with_volumes(&self, copies: &[ClaimCopy<'_>]) -> BackupManifest {
        BackupManifest { volumes: copies.iter().map(|copy| copy.stored.clone()).collect(), ..self.clone() }
    }
}

impl BackupRepository {
    /// Fails if the store does: a backup that may be fine must not be passed over.
    pub fn catalog(&self) -> io::Result<BackupCatalog> {
        self.catalog_of_newest(usize::MAX)
    }

    pub(super) fn catalog_of_newest(&self, n_backups: usize) -> io::Result<BackupCatalog> {
        let mut catalog = self.read_manifests(n_backups)?;
        self.mark_damage(&mut catalog.manifests, &self.list_packs()?)?;
        Ok(catalog)
    }

    /// Reads the newest manifests, without looking at their packs.
    pub(super) fn read_manifests(&self, n_backups: usize) -> io::Result<BackupCatalog> {
        let listed: Vec<_> = self.manifest_sizes()?.into_iter().rev().take(n_backups).enumerate().collect();
        let read = self.request_each(&listed, |(age, (id, size))| {
            let manifest = if *age < UNCACHED_MANIFESTS { self.manifest(id) } else { self.cached_manifest(id, *size) };
            match manifest.map_err(|error| (error.kind(), error)) {
                Ok(manifest) => Ok(ListedManifest::Intact(Box::new(manifest))),
                Err((io::ErrorKind::NotFound, _)) => Ok(ListedManifest::Pruned),
                Err((io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof, _)) => Ok(ListedManifest::Damaged),
                Err((_, error)) => Err(error),
            }
        })?;

        let mut catalog = BackupCatalog::default();
        for ((_, (id, _)), manifest) in listed.into_iter().zip(read) {
            match manifest {
                ListedManifest::Intact(manifest) => catalog.manifests.push(*manifest),
                ListedManifest::Pruned => (),
                ListedManifest::Damaged => catalog.damaged.push(id),
            }
        }
        Ok(catalog)
    }
}

/// What became of a manifest between its listing and its download.
enum ListedManifest {
    Intact(Box<BackupManifest>),
    Pruned,
    Damaged,
}

/// What retention decides about the backups that are older than those to keep.
#[derive(Default)]
pub(super) struct RetentionPlan {
    /// The oldest first.
    pub expired: Vec<String>,
    /// The ids of those that stay, each with the claims whose last copy it has.
    pub last_copies: BTreeMap<String, BTreeSet<String>>,
    /// Backups of the same series that another copy of the cluster took.
    pub n_foreign: usize,
}

impl BackupCatalog {
    pub fn find(&self, id: &str) -> Option<&BackupManifest> {
        self.manifests.iter().find(|manifest| manifest.id == id)
    }

    /// Whether this copy of the cluster has written any backup.
    pub fn has_backups_of(&self, cluster: &ClusterLineage) -> bool {
        self.manifests.iter().any(|backup| backup.lineage == *cluster)
    }

    /// Whether a restore into `cluster` needs `--id` for this backup, because another cluster wrote it. A restored
    /// cluster without backups of its own may use all of its original's.
    pub fn is_of_rival(&self, backup: &BackupManifest, cluster: &ClusterLineage) -> bool {
        !cluster.has_in_history(&backup.id, &backup.lineage) && self.has_backups_of(cluster)
    }

    /// The copies of each claim by `NAMESPACE/NAME`, the one to restore first: the newest good one, or else the newest
    /// with any data. For a restore into `cluster`, what its side branches saved comes after its own. Damage does not
    /// change the order: the user decides whether older data will do.
    pub fn claims(&self, cluster: Option<&ClusterLineage>) -> BTreeMap<String, Vec<ClaimCopy<'_>>> {
        let mut claims = BTreeMap::<_, Vec<_>>::new();
        for copy in self.manifests.iter().flat_map(BackupManifest::copies) {
            claims.entry(copy.volume().label()).or_default().push(copy);
        }
        let is_own = |copy: &ClaimCopy<'_>| cluster.is_none_or(|it| !copy.backup.lineage.is_side_branch_of(it));
        for copies in claims.values_mut() {
            copies.sort_by_cached_key(|copy| Reverse((copy.was_saved_well(), copy.has_data(), is_own(copy))));
        }
        claims
    }

    /// Lists the ids of the backups that a prune after the backup `id` deletes or trims, the oldest first.
    pub fn expired_by(&self, id: &str, retention: BackupRetention) -> Vec<String> {
        let Some(own) = self.find(id).filter(|own| !own.has_idle_selector()) else { return Vec::new() };
        let RetentionPlan { mut expired, mut last_copies, .. } = self.retention(own, retention);

        last_copies.retain(|id, claims| self.find(id).is_some_and(|backup| backup.has_more_than(claims)));
        expired.extend(last_copies.into_keys());
        expired.sort();
        expired
    }

    /// Lists the backups that a retention deletes or trims after a complete backup at `now`, the oldest first. It assumes
    /// that this backup has the same claims as the last one of its series.
    pub fn would_expire(
        &self,
        schedule: &str,
        selector: &str,
        lineage: &ClusterLineage,
        retention: BackupRetention,
        now: Timestamp,
    ) -> Vec<&BackupManifest> {
        let own = self.manifests.iter().filter(|backup| backup.lineage.restores == lineage.restores);
        let mut series = own.filter(|backup| backup.schedule == schedule && backup.selector == selector);
        let Some(last) = series.find(|backup| retention.last > 0 && !backup.has_idle_selector()) else {
            return Vec::new();
        };

        let mut next = last.clone();
        next.id = format!("{}+", self.manifests[0].id);
        next.taken = now;
        next.is_trimmed = false;
        next.images.clear();
        next.damaged_packs.clear();
        for StoredVolume { claim, .. } in &mut next.volumes {
            let n_entries = if claim.failure.take().is_some() { 1 } else { claim.totals.n_entries };
            claim.totals = TreeTotals { n_entries, ..TreeTotals::default() };
        }

        let manifests = [next].into_iter().chain(self.manifests.iter().cloned()).collect();
        let future = BackupCatalog { manifests, damaged: Vec::new() };
        future.expired_by(&future.manifests[0].id, retention).iter().filter_map(|id| self.find(id)).collect()
    }

    /// The claims that would be left without a copy, or without a good one, if these backups were deleted.
    pub fn lost_without(&self, ids: &[String]) -> BTreeSet<String> {
        let copies = self.manifests.iter().flat_map(BackupManifest::copies).filter(ClaimCopy::has_data);
        let (mut deleted, left): (Vec<_>, Vec<_>) = copies.partition(|copy| ids.contains(&copy.backup.id));

        let quality = |copy: &ClaimCopy<'_>| (copy.is_good(), !copy.is_damaged());
        deleted
            .retain(|copy| !left.iter().any(|it| it.volume().uid == copy.volume().uid && quality(it) >= quality(copy)));
        deleted.iter().map(|copy| copy.volume().label()).collect()
    }

    /// `own` stays, and so does everything newer. Every pruner spares the same copy of a claim, so two at once cannot
    /// delete one each.
    pub(super) fn retention(&self, own: &BackupManifest, retention: BackupRetention) -> RetentionPlan {
        let is_own = |other: &&BackupManifest| other.lineage.restores == own.lineage.restores;
        let is_of_series = |other: &&BackupManifest| other.schedule == own.schedule && other.selector == own.selector;
        let mut last_copies = BTreeMap::<&str, BTreeSet<String>>::new();
        let copies = || self.manifests.iter().filter(is_own).flat_map(BackupManifest::copies);
        // A volume that is suddenly empty has more likely lost its files than been cleared.
        let with_files = || copies().filter(|copy| copy.volume().totals.n_entries > 0);
        // A damaged copy may be repaired, but replaces no intact one.
        let spared = [
            best_copies(copies()),
            best_copies(with_files()),
            best_copies(with_files().filter(|copy| !copy.is_damaged())),
        ];
        for copy in spared.into_iter().flat_map(BTreeMap::into_values) {
            last_copies.entry(&copy.backup.id).or_default().insert(copy.volume().label());
        }
        let (series, foreign): (Vec<_>, Vec<_>) = self.manifests.iter().filter(is_of_series).partition(is_own);
        let series: Vec<&BackupManifest> = series.into_iter().filter(|other| other.id <= own.id).collect();
        let counted: Vec<&BackupManifest> = series.iter().copied().filter(|backup| !backup.is_trimmed).collect();
        let kept = kept_backups(own, &counted, retention);
        let mut plan = RetentionPlan { n_foreign: foreign.len(), ..RetentionPlan::default() };
        for older in series.into_iter().filter(|other| other.id != own.id && !kept.contains(other.id.as_str())) {
            match last_copies.remove(older.id.as_str()) {
                Some(claims) => drop(plan.last_copies.insert(older.id.clone(), claims)),
                None => plan.expired.push(older.id.clone()),
            }
        }
        plan.expired.reverse();
        plan
    }
}

/// Applies a retention to the state, and separately to the good copies of each claim and image that `own` was to save.
/// One claim that keeps failing therefore neither loses its copies nor makes all backups pile up.
fn kept_backups<'a>(
    own: &BackupManifest,
    series: &[&'a BackupManifest],
    retention: BackupRetention,
) -> BTreeSet<&'a str> {
    let mut of_claims: BTreeMap<&str, Vec<&BackupManifest>> =
        own.volumes().map(|it| (&*it.uid, Vec::new())).collect_map();
    for copy in series.iter().flat_map(|backup| backup.copies()).filter(ClaimCopy::is_good) {
        of_claims.entry(&copy.volume().uid).and_modify(|backups| backups.push(copy.backup));
    }
    let of_claims = of_claims.values().flat_map(|backups| retention.select(backups));

    let of_images = own.images().flat_map(|image| {
        let mut with_image = series.to_vec();
        with_image.retain(|backup| backup.has_good_copy_of(image));
        retention.select(&with_image)
    });

    // A damaged state may be repaired, but replaces no intact one.
    let mut intact = series.to_vec();
    intact.retain(|backup| !backup.has_damage_in(backup.state.packs()));
    of_claims.chain(of_images).chain(retention.select(series)).chain(retention.select(&intact)).collect()
}

/// By the claim's uid, from backups that come newest first: the newest that was saved well, or else the newest with any data.
fn best_copies<'a>(copies: impl Iterator<Item = ClaimCopy<'a>>) -> BTreeMap<&'a str, ClaimCopy<'a>> {
    let mut best = BTreeMap::new();
    for copy in copies.filter(ClaimCopy::has_data) {
        let found = best.entry(copy.volume().uid.as_str()).or_insert(copy);
        if !found.was_saved_well() && copy.was_saved_well() {
            *found = copy;
        }
    }
    best
}

#[cfg(test)]
mod tests;
