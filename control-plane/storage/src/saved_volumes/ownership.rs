//! Decides whether a saved PVC belongs to a namespace.
//!
//! A backup records only the namespace's name, and a new tenant may have got that name after a deletion. Comparing dates
//! would trust the clock of whoever took the backup. But a PVC never changes its namespace, so its UID decides: either the
//! PVC still exists, or the cluster state in the same backup has both the PVC and the namespace's UID.

use std::io::{self, Read};

use copepod_api::{
    Key,
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_backup::{BackupManifest, BackupRepository, ClaimCopy};
use copepod_base::lock;
use copepod_store::View;

use super::error::is_damage;
use crate::{
    backups::repository_cache::{RepositoryCache, SavedClaimOwners},
    state_backup::read_backup,
};

/// The cache is emptied when it has more PVCs than this.
const CACHED_CLAIMS_MAX: usize = 100_000;

/// Returns false also if the backup's state is needed and damaged.
pub(super) fn is_of_current_namespace(
    view: &View,
    cache: &RepositoryCache,
    repository: &BackupRepository,
    copy: ClaimCopy<'_>,
) -> io::Result<bool> {
    let saved = copy.volume();
    let Some(current) = namespace_uid(view, &saved.namespace) else { return Ok(false) };
    let claim = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, &*saved.namespace, &*saved.name));
    if claim.is_some_and(|claim| claim.meta.uid == saved.uid) {
        return Ok(true);
    }

    let mut owners = lock(&cache.owners);
    if !owners.namespaces.contains_key(&saved.uid) && !owners.backups.contains(&copy.backup.id) {
        match read_state(repository, copy.backup) {
            Ok(state) => record_owners(&mut owners, &copy.backup.id, &state),
            Err(error) if is_damage(&error) => tracing::warn!(id = copy.backup.id, %error, "a backup is damaged"),
            Err(error) => return Err(error),
        }
    }
    Ok(owners.namespaces.get(&saved.uid) == Some(&current))
}

fn read_state(repository: &BackupRepository, backup: &BackupManifest) -> io::Result<View> {
    let mut bytes = Vec::new();
    repository.reader(backup.clone()).state().read_to_end(&mut bytes)?;

    let state = read_backup(&mut &bytes[..]).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(state.objects.0)
}

fn record_owners(owners: &mut SavedClaimOwners, id: &str, state: &View) {
    if owners.namespaces.len() > CACHED_CLAIMS_MAX {
        *owners = SavedClaimOwners::default();
    }

    owners.backups.insert(id.to_owned());
    for claim in state.objects(&PERSISTENT_VOLUME_CLAIMS, None) {
        if let Some(uid) = namespace_uid(state, claim.key.namespace()) {
            owners.namespaces.insert(claim.meta.uid.clone(), uid);
        }
    }
}

pub(crate) fn namespace_uid(view: &View, name: &str) -> Option<String> {
    view.object(&Key::new(NAMESPACES, "", name)).map(|namespace| namespace.meta.uid.clone())
}
