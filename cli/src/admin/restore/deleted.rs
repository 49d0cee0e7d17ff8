//! A repository keeps the last copy of a PVC that was deleted. Only a restore that asks for it brings it back.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use copepod_api::{
    Timestamp,
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_copies::{CopyState, ListedCopy},
};
use copepod_backup::ObjectSource;
use copepod_control_plane::SavedState;

use super::choice::ClaimSource;

/// Of the PVCs that existed when the backup was taken.
pub(super) fn claim_uids(state: &SavedState) -> io::Result<BTreeSet<String>> {
    let claims = state.objects.objects(&PERSISTENT_VOLUME_CLAIMS, None)?;
    Ok(claims.iter().filter_map(|claim| claim["metadata"]["uid"].as_str()).map(str::to_owned).collect())
}

/// For each PVC of which a node has one of these copies from after its backup: the advice to take that.
pub(super) fn newer_copies(copies: &[ListedCopy], sources: &BTreeMap<String, ClaimSource>) -> BTreeMap<String, String> {
    let mut oldest_first: Vec<&ListedCopy> = copies.iter().collect();
    oldest_first.sort_by_key(|copy| copy.since);
    let advice = |copy: &ListedCopy| {
        let label = copy.claim.clone()?;
        // A copy is dated to the second.
        let taken = sources.get(&label).map(|source| source.taken.as_second());
        let ListedCopy { node, id, .. } = copy;
        let what = match copy.state {
            CopyState::Standby => "has files in a standby that is newer than the backup",
            _ => "still has the files from when it was deleted",
        };
        let advice = format!("node {node} {what}; to use those: copepod volume adopt {id}");
        (copy.since.map(Timestamp::as_second) >= taken).then_some((label, advice))
    };
    oldest_first.into_iter().filter_map(advice).collect()
}

/// A saved PVC that the cluster does not have under its uid.
#[derive(Clone, Copy)]
pub(super) struct FormerClaim {
    /// The state in the backup has it.
    pub was_alive: bool,
    /// The cluster has another PVC with its name.
    pub has_successor: bool,
    /// The command is for the whole cluster that the backup is of, and says nothing of new volumes.
    pub is_unasked: bool,
}

impl FormerClaim {
    pub fn reason_to_skip(self) -> Option<&'static str> {
        match self {
            FormerClaim { was_alive: false, has_successor: true, .. } => {
                Some("the backup has only the data of an earlier PVC with this name")
            }
            FormerClaim { was_alive: false, .. } => Some("the PVC was deleted before this backup"),
            FormerClaim { has_successor: false, is_unasked: true, .. } => Some("the PVC was deleted after this backup"),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_claim_comes_back_only_if_the_backup_knows_it_alive_and_somebody_wants_it() {
        let is_restored = |was_alive, has_successor, is_unasked| {
            FormerClaim { was_alive, has_successor, is_unasked }.reason_to_skip().is_none()
        };
        assert!(!is_restored(false, false, false) && !is_restored(false, true, false));
        assert!(!is_restored(true, false, true), "it was deleted from this cluster");
        assert!(is_restored(true, false, false), "into another cluster, or a named namespace");
        assert!(is_restored(true, true, true), "its manifests were applied again");
    }
}
