//! Decides which copy of a volume is the newest.

use k8s_openapi::api::core::v1::PersistentVolume;

use super::{CopyRole, StoredCopy, VolumeStanding, next_generation};
use crate::{Timestamp, persistent_volumes, volume_state::VolumeMarks};

/// What a PV says about its copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeRecord<'a> {
    pub node: &'a str,
    pub handle: &'a str,
    pub generation: u64,
    /// Since this generation the PV is that of a backup, so any node may have a newer copy.
    pub unverified_since: Option<u64>,
}

/// The nodes of the cluster, as far as they have not reported their copies.
#[derive(Clone, Copy)]
pub struct NodeRoll<'a> {
    /// Those that do not answer.
    pub silent: &'a [String],
    /// Whether the state has never heard of a node. It may have joined after the backup.
    pub is_unknown: &'a dyn Fn(&str) -> bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyVerdict<'a> {
    /// The PV's own copy is the newest.
    Current { generation: u64 },
    /// This copy is the newest, and the PV does not name it.
    Elsewhere(&'a StoredCopy),
    /// This copy has the generation of another one. Versions without generations leave such pairs.
    Tied(&'a StoredCopy),
    /// These nodes may have the newest copy.
    Awaited(Vec<String>),
    /// No node has the newest copy.
    Lost,
}

impl<'a> VolumeRecord<'a> {
    /// `None` for a volume that is not local.
    pub fn of(volume: &'a PersistentVolume) -> Option<VolumeRecord<'a>> {
        let (node, handle) = persistent_volumes::local(volume.spec.as_ref()?)?;
        let VolumeMarks { generation, unverified_since, .. } = VolumeMarks::of(volume);
        Some(VolumeRecord { node, handle, generation, unverified_since })
    }

    /// The generation of a copy that is to supersede all others.
    pub fn next_generation(&self, now: Timestamp) -> u64 {
        next_generation(self.generation.max(self.unverified_since.unwrap_or(0)), now)
    }

    /// Whether the PV names this copy.
    pub fn names(&self, copy: &StoredCopy) -> bool {
        copy.node == self.node && copy.handle == self.handle && !copy.marker.role.is_set_aside()
    }

    /// The generation of a copy that may have the latest writes.
    fn rank(&self, copy: &StoredCopy) -> Option<u64> {
        match copy.marker.role {
            _ if copy.marker.successor.is_some() => None,
            _ if self.names(copy) => Some(copy.marker.generation.unwrap_or(self.generation)),
            CopyRole::Live | CopyRole::Deleted => Some(copy.marker.generation.unwrap_or(0)),
            CopyRole::Arriving | CopyRole::Moved | CopyRole::Replaced | CopyRole::Abandoned | CopyRole::Standby => None,
        }
    }
}

/// `copies` are those of this volume on the nodes that have answered.
pub fn judge<'a>(record: &VolumeRecord<'_>, copies: &[&'a StoredCopy], nodes: NodeRoll<'_>) -> CopyVerdict<'a> {
    let ranked = || copies.iter().filter_map(|copy| Some((record.rank(copy)?, *copy)));
    let best = ranked().max_by_key(|(rank, copy)| (*rank, record.names(copy), copy.marker.role == CopyRole::Live));
    let is_silent = |node: &str| nodes.silent.iter().any(|silent| silent == node);
    // Somebody has restored or adopted this copy since the restore of the state, and so has given up all others.
    let is_chosen =
        |since: u64| best.is_some_and(|(rank, copy)| record.names(copy) && rank > since.max(record.generation));
    if record.unverified_since.is_some_and(|since| !is_chosen(since)) && !nodes.silent.is_empty() {
        return CopyVerdict::Awaited(nodes.silent.to_vec());
    }
    let successors = copies.iter().filter_map(|copy| copy.marker.successor.as_ref());
    let successor = successors.max_by_key(|it| it.generation).filter(|it| it.generation > record.generation);
    if let Some(successor) = successor.filter(|it| best.is_none_or(|(rank, _)| rank < it.generation)) {
        return match is_silent(&successor.node) || (nodes.is_unknown)(&successor.node) {
            true => CopyVerdict::Awaited(vec![successor.node.clone()]),
            false => CopyVerdict::Lost,
        };
    }
    if is_silent(record.node) && best.is_none_or(|(rank, _)| rank <= record.generation) {
        return CopyVerdict::Awaited(vec![record.node.to_owned()]);
    }
    let Some((generation, best)) = best.filter(|(rank, _)| *rank >= record.generation) else {
        return CopyVerdict::Lost;
    };
    let mut peers = ranked().filter(|(rank, copy)| *rank == generation && copy.marker.role == CopyRole::Live);
    let rival = peers.find(|(_, copy)| copy.id != best.id && record.unverified_since.is_some());
    match rival {
        Some((_, rival)) => CopyVerdict::Tied(rival),
        None if record.names(best) => CopyVerdict::Current { generation },
        None => CopyVerdict::Elsewhere(best),
    }
}

impl CopyVerdict<'_> {
    pub fn standing(&self) -> VolumeStanding {
        match self {
            CopyVerdict::Current { .. } => VolumeStanding::Intact,
            CopyVerdict::Elsewhere(copy) | CopyVerdict::Tied(copy) => {
                VolumeStanding::Elsewhere { node: copy.node.clone(), id: copy.id.clone() }
            }
            CopyVerdict::Awaited(nodes) => VolumeStanding::Awaited { nodes: nodes.clone() },
            CopyVerdict::Lost => VolumeStanding::Lost,
        }
    }
}

#[cfg(test)]
mod tests;
