//! Lists the copies of this node, records their generations, and gives them to claims.

use std::{fs, io, os::unix::fs::MetadataExt, path::PathBuf};

use copepod_api::{
    Timestamp,
    volume_copies::{COPIES_PER_PAGE, CopyClaim, CopyMarker, CopyRole, CopySuccessor, StoredCopy},
};
use copepod_archive::{ProgressCheck, is_vacant};
use copepod_base::lock;

use super::{
    LocalVolumes,
    markers::{CopyPlace, CopyRecord, DirectoryIdentity},
    old_copies::expiry,
};

/// Short enough to type. Two copies of a cluster with the same one are refused, not confused.
fn copy_id(node: &str, inode: DirectoryIdentity) -> String {
    let text = format!("{node} {} {}", inode.number, inode.born);
    copepod_api::schema::openapi::hash(text.as_bytes())[..10].to_ascii_lowercase()
}

impl LocalVolumes {
    /// That of the volume's directory; `None` if there is no directory.
    pub(super) fn marker(&self, name: &str) -> io::Result<Option<CopyMarker>> {
        self.path(name)?;
        Ok(CopyPlace::Live(name.to_owned()).read(&self.dir)?.map(|record| record.marker))
    }

    /// Whether the directory of a volume is known to be an obsolete copy.
    pub fn is_superseded(&self, name: &str) -> bool {
        self.marker(name).is_ok_and(|marker| marker.is_some_and(|marker| marker.successor.is_some()))
    }

    /// A page of the copies, by their ids and without their sizes.
    pub fn list(&self, node: &str, after: &str) -> io::Result<Vec<StoredCopy>> {
        let mut found = self.places(node)?;
        found.retain(|(_, copy)| copy.id.as_str() > after);
        found.sort_by(|(_, one), (_, other)| one.id.cmp(&other.id));
        found.truncate(COPIES_PER_PAGE);
        Ok(found.into_iter().map(|(_, copy)| copy).collect())
    }

    /// Returns each copy with its directory. A copy whose marker cannot be read is left out.
    pub fn directories(&self, node: &str) -> io::Result<Vec<(PathBuf, StoredCopy)>> {
        let _renames = lock(&self.renames);
        let places = CopyPlace::all(&self.dir)?.into_iter();

        Ok(places.filter_map(|place| Some((place.directory(&self.dir), self.describe(node, &place).ok()??))).collect())
    }

    fn places(&self, node: &str) -> io::Result<Vec<(CopyPlace, StoredCopy)>> {
        let _renames = lock(&self.renames);
        let mut found = Vec::new();
        for place in CopyPlace::all(&self.dir)? {
            found.extend(self.describe(node, &place)?.map(|copy| (place, copy)));
        }
        Ok(found)
    }

    pub(super) fn describe(&self, node: &str, place: &CopyPlace) -> io::Result<Option<StoredCopy>> {
        let path = place.directory(&self.dir);
        let (Some(record), Ok(inode), Ok(attributes)) =
            (place.read(&self.dir)?, DirectoryIdentity::of(&path), fs::symlink_metadata(&path))
        else {
            return Ok(None);
        };
        let born = Some(inode.born).filter(|born| *born > 0 && !record.marker.role.is_set_aside());
        let since = record.left_at.or(born.map(|born| (born / 1_000_000_000) as i64));
        let expires = expiry(record.marker.role, &attributes);
        let covers_until = match record.marker.role {
            CopyRole::Live => Some(self.covers_until(&record.handle, &record.marker)),
            _ => record.covers_until,
        };
        Ok(Some(StoredCopy {
            id: copy_id(node, inode),
            node: node.to_owned(),
            handle: record.handle,
            marker: record.marker,
            since: Timestamp::from_second(since.unwrap_or(attributes.ctime())).ok(),
            expires: expires.and_then(|second| Timestamp::from_second(second).ok()),
            n_bytes: None,
            earlier_size: None,
            is_empty: is_vacant(&path).unwrap_or(false),
            covers_until,
        }))
    }

    pub fn find(&self, node: &str, id: &str) -> io::Result<StoredCopy> {
        self.locate(node, id).map(|(_, copy)| copy)
    }

    fn locate(&self, node: &str, id: &str) -> io::Result<(CopyPlace, StoredCopy)> {
        let found = self.places(node)?.into_iter().find(|(_, copy)| copy.id == id);
        found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("there is no copy {id}")))
    }

    /// Records that a PV with this generation names the directory, and returns the generation that it then has.
    pub fn stamp(&self, name: &str, generation: u64, claim: Option<CopyClaim>) -> io::Result<u64> {
        let (path, _renames) = (self.existing(name)?, lock(&self.renames));
        let before = self.marker(name)?.unwrap_or_default();
        if before.is_outdated(generation) {
            return Err(io::Error::other(format!("{} is not the newest copy of its volume", path.display())));
        }
        let generation = before.generation.unwrap_or(generation);
        let claim = claim.map(|claim| claim.replacing(before.claim.as_ref()));
        let marker =
            CopyMarker { generation: Some(generation), claim: claim.or(before.claim.clone()), ..CopyMarker::default() };
        if marker == before {
            return Ok(generation);
        }
        let record = CopyRecord { handle: name.to_owned(), marker, ..CopyRecord::default() };
        match CopyPlace::Live(name.to_owned()).write(&self.dir, &path, record) {
            // A full disk must not keep a pod from a copy whose rank would not change.
            Err(error) if before.role == CopyRole::Live && before.generation.unwrap_or(0) == generation => {
                tracing::warn!(path = %path.display(), %error, "failed to record the claim of a volume");
                Ok(generation)
            }
            written => written.map(|()| generation),
        }
    }

    /// Records that another copy has taken the place of this one, which stays where it is. If it is set aside already,
    /// it stays for another day.
    pub fn supersede(&self, name: &str, successor: CopySuccessor) -> io::Result<()> {
        let (path, _renames) = (self.path(name)?, lock(&self.renames));
        self.check_not_newer(name, &successor)?;
        let place = CopyPlace::Live(name.to_owned());
        let Some(mut record) = place.read(&self.dir)? else { return self.renew_old_copies(name) };
        record.marker.successor = Some(successor);
        record.left_at.get_or_insert_with(|| Timestamp::now().as_second());
        place.write(&self.dir, &path, record)
    }

    /// Makes a copy the directory of the volume `name`, which no pod may be using. Returns its new generation.
    pub fn adopt(
        &self,
        (node, id): (&str, &str),
        name: &str,
        at_least: u64,
        claim: CopyClaim,
        admit: ProgressCheck<'_>,
    ) -> io::Result<u64> {
        let handle = self.find(node, id)?.handle;
        let _busy = self.occupy(&[name, &handle]);
        let _standby = self.settled(&[&handle])?;
        admit()?;

        let (place, copy) = self.locate(node, id)?;
        let generation = at_least.max(self.generation_after(name)?).max(after(&copy.marker));
        if place == CopyPlace::Standby(name.to_owned()) {
            self.make_way(name)?;
        }
        let marker = CopyMarker { generation: Some(generation), claim: Some(claim), ..CopyMarker::default() };
        self.install(DirectoryIdentity::of(&place.directory(&self.dir))?, name, marker).map(|()| generation)
    }

    /// The lowest generation that supersedes what the directory of a volume knows of.
    pub(super) fn generation_after(&self, name: &str) -> io::Result<u64> {
        Ok(self.marker(name)?.as_ref().map_or(0, after))
    }

    /// Deletes a copy for good.
    pub fn delete_copy(&self, node: &str, id: &str, admit: ProgressCheck<'_>) -> io::Result<()> {
        let _busy = self.occupy(&[&self.find(node, id)?.handle]);
        admit()?;

        let (place, copy) = self.locate(node, id)?;
        match place {
            CopyPlace::Live(_) => return self.remove_files(&copy.handle),
            CopyPlace::Standby(_) => return self.delete_standby(&copy.handle, admit),
            CopyPlace::Old(_) => (),
        }
        let renames = lock(&self.renames);
        self.doom(&place)?;
        drop(renames);
        self.remove_doomed()
    }
}

fn after(marker: &CopyMarker) -> u64 {
    let known = marker.generation.max(marker.successor.as_ref().map(|successor| successor.generation));
    known.unwrap_or(0).saturating_add(1)
}
