//! Finds out which backups need a pack that is missing or corrupt.
//!
//! A listing shows what is missing. Corruption shows only to whoever reads the piece, so that reader leaves a damage record
//! for everybody else. A record is only a hint where to look: the piece is read again each time, so a pack that has been
//! put back counts as intact at once.

use std::{
    collections::{BTreeMap, HashMap},
    io,
};

use copepod_api::{Timestamp, join_first};
use copepod_archive::{PackId, PackRange};

use super::{BackupCatalog, BackupManifest, BackupRepository, DAMAGE, IMAGE_PACKS, PACKS, parse_pack};
use crate::hex;

/// How many of the newest backups are checked after each backup. A repository that is never pruned may have thousands.
const BACKUPS_CHECKED_MAX: usize = 200;

/// How many ids a message lists.
const IDS_SHOWN_MAX: usize = 3;

/// The files in both folders of packs, each with its folder, name and size. A large repository needs several requests for it.
pub(super) struct PackListing(pub Vec<(&'static str, String, u64)>);

impl BackupRepository {
    /// Describes the known damage, and says what to do about it.
    pub fn damage(&self) -> io::Result<Option<String>> {
        Ok(self.damage_in(&self.catalog_of_newest(BACKUPS_CHECKED_MAX)?))
    }

    /// Does the same for a catalog that has been read already.
    pub fn damage_in(&self, catalog: &BackupCatalog) -> Option<String> {
        let sentences: Vec<String> = self.keys.damage().into_iter().chain(describe(catalog)).collect();
        if sentences.is_empty() { None } else { Some(sentences.join("; ")) }
    }

    pub(super) fn list_packs(&self) -> io::Result<PackListing> {
        let folders = self.request_each(&[PACKS, IMAGE_PACKS], |folder| {
            Ok(self.store.list(folder)?.into_iter().map(|(name, size)| (*folder, name, size)).collect::<Vec<_>>())
        })?;
        Ok(PackListing(folders.concat()))
    }

    /// Sets the damage of each manifest. The packs must have been listed after the manifests.
    pub(super) fn mark_damage(&self, manifests: &mut Vec<BackupManifest>, listing: &PackListing) -> io::Result<()> {
        let mut intact: HashMap<PackId, &'static str> =
            listing.0.iter().filter_map(|(folder, name, _)| Some((parse_pack(name)?, *folder))).collect();
        for (_, range) in self.damage_records()? {
            if let Some(&folder) = intact.get(&range.pack)
                && !(BackupRepository { folder, ..self.clone() }).is_intact(range)?
            {
                intact.remove(&range.pack);
            }
        }

        for manifest in manifests.iter_mut() {
            let packs = manifest.packs().chain(manifest.image_packs());
            manifest.damaged_packs = packs.filter(|pack| !intact.contains_key(*pack)).copied().collect();
        }

        // A backup that was pruned since its manifest was read is not damaged.
        if manifests.iter().any(BackupManifest::is_damaged) {
            let ids = self.ids()?;
            manifests.retain(|manifest| ids.binary_search(&manifest.id).is_ok());
        }
        Ok(())
    }

    /// Returns the sizes of the packs in this folder that are not known to be corrupt.
    pub(super) fn intact_packs(&self) -> io::Result<BTreeMap<PackId, u64>> {
        let listed = self.store.list(self.folder)?;
        let mut sizes: BTreeMap<PackId, u64> =
            listed.iter().filter_map(|(name, size)| Some((parse_pack(name)?, *size))).collect();

        for (_, range) in self.damage_records()? {
            if sizes.contains_key(&range.pack) && !self.is_intact(range)? {
                sizes.remove(&range.pack);
            }
        }
        Ok(sizes)
    }

    /// Records that a piece has failed its integrity check. A reader without write access can only report that itself.
    pub(super) fn record_damage(&self, range: PackRange) {
        let name = format!("{DAMAGE}/{}-{}-{}", hex(&range.pack), range.offset, range.length);
        let _ = self.store.put_if_absent(&name, Timestamp::now().to_string().into_bytes());
    }

    /// Lists the damage records, each with its name.
    pub(super) fn damage_records(&self) -> io::Result<Vec<(String, PackRange)>> {
        let listed = self.store.list(DAMAGE)?;
        Ok(listed.iter().filter_map(|(name, _)| Some((format!("{DAMAGE}/{name}"), parse_record(name)?))).collect())
    }
}

impl BackupCatalog {
    /// Says which backup to use instead of this one, if its state is known to be damaged.
    pub fn state_damage(&self, backup: &BackupManifest) -> Option<String> {
        if !backup.has_damage_in(backup.state.packs()) {
            return None;
        }

        let mut own = self.manifests.iter().filter(|other| other.lineage == backup.lineage);
        let advice = match own.find(|other| !other.has_damage_in(other.state.packs())) {
            Some(intact) => format!("for the newest state without known damage, pass --id {}", intact.id),
            None => "see `copepod backup list`".to_owned(),
        };
        Some(format!("the state in backup {} is damaged; {advice}", backup.id))
    }
}

impl BackupManifest {
    /// Whether it needs a pack that is known to be missing or corrupt.
    pub fn is_damaged(&self) -> bool {
        !self.damaged_packs.is_empty()
    }

    /// Lists what is damaged besides volumes: the state, and images.
    pub fn other_damaged_parts(&self) -> Vec<String> {
        let mut parts = Vec::new();
        if self.has_damage_in(self.state.packs()) {
            parts.push("the state".to_owned());
        }
        for stored in self.images.iter().filter(|stored| self.has_damage_in(stored.packs())) {
            parts.push(format!("{}/{}", stored.image.namespace, stored.image.image));
        }
        parts
    }

    pub(super) fn has_damage_in<'a>(&self, mut packs: impl Iterator<Item = &'a PackId>) -> bool {
        self.is_damaged() && packs.any(|pack| self.damaged_packs.contains(pack))
    }
}

fn parse_record(name: &str) -> Option<PackRange> {
    let (pack, rest) = name.split_once('-')?;
    let (offset, length) = rest.split_once('-')?;
    Some(PackRange { pack: parse_pack(pack)?, offset: offset.parse().ok()?, length: length.parse().ok()? })
}

fn describe(catalog: &BackupCatalog) -> Option<String> {
    let affected = catalog.manifests.iter().filter(|manifest| manifest.is_damaged());
    let ids: Vec<&str> = affected.map(|manifest| &manifest.id).chain(&catalog.damaged).map(String::as_str).collect();
    let subject = match ids.len() {
        0 => return None,
        1 => format!("backup {} is", ids[0]),
        _ => format!("backups {} are", join_first(&ids, IDS_SHOWN_MAX)),
    };

    let pack = catalog.manifests.iter().find_map(|manifest| manifest.damaged_packs.first());
    let object = pack.map_or_else(|| "a manifest".to_owned(), |pack| format!("pack {}", hex(pack)));
    Some(format!(
        "{subject} damaged: objects are missing or corrupt, such as {object}. Put them back, or take a backup with \
         --full and remove the damaged ones with `copepod backup delete`"
    ))
}
