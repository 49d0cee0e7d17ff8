//! Starts a cluster from what another one left: a snapshot of it, or the disk of its last server.
//!
//! A cluster that has lost its majority can decide nothing, not even who its members are. What is left of it becomes
//! the first state of a cluster of one, as if that server had founded it. Two things must not follow from that. Old
//! servers that come back must not count for anything: so the generation is raised, and the founder gets an id that none of
//! them knows. And a client that saw a lost transaction must not find an older state under the same revision: so revisions
//! jump.

mod last_state;
#[cfg(test)]
mod tests;

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::atomic::AtomicBool,
};

use copepod_api::{ClusterGeneration, Revision, Timestamp};
use copepod_encryption::DataKeys;
use copepod_store::View;
use raft::prelude::HardState;

use crate::{
    OpenError, RaftHalt, RaftMember, SnapshotError,
    disk::{ReplicaDirectory, ReplicaDisk},
    encrypted_files::snapshots_of,
    log::DiskLog,
    membership::RaftMembership,
    raft_node::write_snapshot,
    replica,
    snapshot::SnapshotState,
};

pub use last_state::RecoveryLoss;
use last_state::{LastState, last_state};

/// How far ids jump: beyond that of every server that may have joined since.
const ID_JUMP: u64 = 1000;

/// Revisions also follow the clock, at a million a second since 2026. Two restores of one backup then use different ones.
const REVISION_EPOCH_SECONDS: i64 = 1_767_225_600;
const REVISIONS_A_SECOND: u64 = 1_000_000;

/// A clock that is centuries ahead must leave room below 2^53, the largest integer that JSON holds exactly.
const REVISION_OF_CLOCK_MAX: u64 = 1 << 51;

/// The only member of the new cluster.
pub struct Founder {
    pub name: String,
    /// `host:port`.
    pub address: String,
}

/// What a recovery does if damage to the log has cost writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamagePolicy {
    Refuse,
    /// Go on from the last good record.
    AcceptLoss,
}

/// What the new cluster begins with.
#[derive(Debug)]
pub struct RecoveredCluster {
    /// The founder's Raft id.
    pub id: u64,
    pub generation: ClusterGeneration,
    pub n_objects: u64,
    /// The revision of the newest transaction that was found, and the one at which the new cluster goes on.
    pub found: Revision,
    pub revision: Revision,
    pub loss: Option<RecoveryLoss>,
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{0}")]
    Snapshot(#[from] SnapshotError),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error("the Raft log is damaged. Recovery {0}")]
    WouldLose(RecoveryLoss),
    #[error("{path} contains no cluster state", path = path.display())]
    Nothing { path: PathBuf },
    #[error("{path}: {error}", path = path.display())]
    Io { path: PathBuf, error: std::io::Error },
}

fn failed_at(path: &Path) -> impl FnOnce(std::io::Error) -> RecoveryError + use<> {
    let path = path.to_owned();
    move |error| RecoveryError::Io { path, error }
}

fn open_directory(directory: &Path, keys: &DataKeys) -> Result<ReplicaDirectory, RecoveryError> {
    Ok(ReplicaDirectory::open(directory).map_err(failed_at(directory))?.with_keys(keys))
}

/// Creates a Raft directory from a snapshot. Nothing is written before the whole snapshot is read and found intact.
/// `amend` makes the state that the cluster begins with of the one that was found, or refuses it. It also gets the
/// servers of that state.
pub fn restore<E: From<RecoveryError>>(
    directory: &Path,
    source: &mut dyn Read,
    founder: Founder,
    keys: &DataKeys,
    amend: impl FnOnce(View, Vec<RaftMember>) -> Result<View, E>,
) -> Result<RecoveredCluster, E> {
    let state = SnapshotState::read(source).map_err(RecoveryError::from)?;
    let found = state.view.revision();
    let now = Timestamp::now();
    let mut generation = state.generation().next(now);
    let members = state.membership.members.values().cloned().collect();
    let state = SnapshotState { view: amend(state.view, members)?, ..state };
    if state.view.is_rehearsal() {
        // As a later generation, it would supersede production. As another cluster, production's servers, nodes and
        // repositories all refuse it.
        generation.cluster_id = format!("rehearsal-{:x}", now.as_microsecond());
    }
    let recovered = create_cluster(open_directory(directory, keys)?, state, founder, generation, now)?;
    Ok(RecoveredCluster { found, ..recovered })
}

/// The state that a recovery of this directory would begin with, and what it would lose. This changes no file.
pub fn inspect(directory: &Path, keys: &DataKeys) -> Result<(View, Option<RecoveryLoss>), RecoveryError> {
    if !directory.exists() {
        return Err(RecoveryError::Nothing { path: directory.to_owned() });
    }
    let LastState { state, loss } = last_state(&open_directory(directory, keys)?)?;
    Ok((state.view, loss))
}

/// Turns the Raft directory of a server whose cluster lost its majority into that of a cluster of one. Every entry in
/// its log counts, committed or not. So all acknowledged writes are kept, except those that only lost servers had. The
/// old directory is kept beside the new one, and so are those of earlier recoveries.
pub fn recover(
    directory: &Path,
    founder: Founder,
    keys: &DataKeys,
    damage: DamagePolicy,
) -> Result<RecoveredCluster, RecoveryError> {
    let before = directory.with_extension("before-recovery");
    let beside = directory.with_extension("recovered");
    if before.exists() && beside.exists() && !directory.exists() {
        // An earlier recovery was interrupted between its two renames.
        fs::rename(&before, directory).map_err(failed_at(&before))?;
    }
    if !directory.exists() {
        return Err(RecoveryError::Nothing { path: directory.to_owned() });
    }
    let lock = replica::lock(directory)?;
    if beside.exists() {
        fs::remove_dir_all(&beside).map_err(failed_at(&beside))?;
    }
    let recovered = recover_on_disk(
        &open_directory(directory, keys)?,
        || open_directory(&beside, keys),
        founder,
        damage,
        Timestamp::now(),
    )?;
    if before.exists() {
        fs::rename(&before, first_free_name(&before)).map_err(failed_at(&before))?;
    }
    fs::rename(directory, &before).map_err(failed_at(directory))?;
    fs::rename(&beside, directory).map_err(failed_at(directory))?;
    copepod_base::sync_parent(directory).map_err(failed_at(directory))?;
    drop(lock);
    Ok(recovered)
}

/// `path` with a number appended.
fn first_free_name(path: &Path) -> PathBuf {
    let mut number = 1;
    while path.with_added_extension(number.to_string()).exists() {
        number += 1;
    }
    path.with_added_extension(number.to_string())
}

/// Recovers from any disk to an empty one.
pub fn recover_on_disk<D: ReplicaDisk>(
    from: &D,
    to: impl FnOnce() -> Result<D, RecoveryError>,
    founder: Founder,
    damage: DamagePolicy,
    now: Timestamp,
) -> Result<RecoveredCluster, RecoveryError> {
    let LastState { state, loss } = last_state(from)?;
    if let (Some(loss), DamagePolicy::Refuse) = (&loss, damage) {
        return Err(RecoveryError::WouldLose(loss.clone()));
    }
    // Whoever recovers a superseded server wants it to supersede the other in turn, whatever the clocks say.
    let latest = match RaftHalt::read(from).map_err(failed_at(&from.place("")))? {
        Some(RaftHalt::Superseded { by, .. }) => by,
        _ => state.generation(),
    };
    let recovered = create_cluster(to()?, state, founder, latest.next(now), now)?;
    Ok(RecoveredCluster { loss, ..recovered })
}

fn first_revision(found: Revision, now: Timestamp) -> Revision {
    let seconds = u64::try_from(now.as_second() - REVISION_EPOCH_SECONDS).unwrap_or(0);
    let of_clock = (seconds * REVISIONS_A_SECOND).min(REVISION_OF_CLOCK_MAX);
    Revision(of_clock.max(found.0 + ClusterGeneration::REVISION_JUMP))
}

fn create_cluster(
    disk: impl ReplicaDisk,
    state: SnapshotState,
    founder: Founder,
    generation: ClusterGeneration,
    now: Timestamp,
) -> Result<RecoveredCluster, RecoveryError> {
    let id = state.membership.last_id + ID_JUMP;
    let member = RaftMember { id, name: founder.name, address: founder.address, learner: false };
    let found = state.view.revision();
    let revision = first_revision(found, now);
    let state = SnapshotState {
        view: state.view.skip_to(revision),
        index: 1,
        term: 1,
        voters: vec![id],
        learners: Vec::new(),
        membership: RaftMembership::of_founder(member),
        cluster_id: generation.to_string(),
    };
    write_snapshot(&state, &*snapshots_of(&disk), &AtomicBool::new(false)).map_err(failed_at(&disk.place("")))?;
    // With a log from the beginning, a missing one is known to be lost.
    let hard_state = HardState { term: state.term, commit: state.index, ..HardState::default() };
    let before = (state.index, state.term);
    DiskLog::open(disk, before).and_then(|mut log| log.reset(before, hard_state)).map_err(OpenError::from)?;
    let n_objects = state.view.resources().map(|resource| state.view.count(resource) as u64).sum();
    Ok(RecoveredCluster { id, generation, n_objects, found, revision, loss: None })
}
