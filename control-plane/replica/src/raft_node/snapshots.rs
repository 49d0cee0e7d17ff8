//! Snapshots: when they are written, sent and installed, and how much of the log is kept behind them.

use std::{
    io::Read,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use copepod_api::{ClusterGeneration, Revision};
use copepod_encryption::DataKey;
use copepod_store::View;
use raft::{
    SnapshotStatus,
    prelude::{HardState, Message, Snapshot},
};

use super::{GenerationFence, IncomingSnapshot, RaftInput, RaftNode, RaftRng};
use crate::{
    OpenError, RaftHalt, RaftMember,
    disk::{ReplicaDisk, SnapshotStore, is_log_file},
    encrypted_files::{self, snapshots_of},
    interface::{ReplicaConfig, ReplicaStart, SnapshotDelivery},
    log::LogError,
    membership::RaftMembership,
    snapshot::{SnapshotFile, SnapshotState, is_snapshot_file},
    synced_position::SyncedPosition,
};

/// A snapshot is written when the log has become half as large as the last one. Then all snapshots together cost twice
/// as much as the log, whatever the size of the state. Below the minimum they would cost more than they save. The
/// maximum is for restarts, which read and apply the log: this much takes two seconds.
const SNAPSHOT_AFTER_BYTES_MIN: usize = 8 * 1024 * 1024;
const SNAPSHOT_AFTER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// How long the next snapshot waits after one that could not be written. On a full disk each attempt takes the space
/// that the log needs to go on. Ten seconds are long enough to serve requests in between.
const SNAPSHOT_RETRY_TICKS: u32 = 200;

/// The same after a receiver refused a snapshot as damaged. The receiver may be what is broken, and would refuse the
/// next one as well.
const SNAPSHOT_REFUSED_TICKS: u32 = 20;

/// The part of `snapshot_after` that stays in the log behind a snapshot: a quarter. Followers that are a little behind
/// get these entries, which are less to send than the snapshot.
const LOG_KEPT: usize = 4;

impl<D: ReplicaDisk> RaftNode<D> {
    pub(super) fn send_snapshot(&mut self, message: Message) {
        let to = message.to;
        let index = message.get_snapshot().get_metadata().index;
        let ready = self.shared.borrow().ready.clone().filter(|ready| ready.metadata.index == index);
        let (Some(ready), Some(member)) = (ready, self.member(to).cloned()) else {
            return self.snapshot_sent(to, SnapshotDelivery::Lost);
        };
        match self.snapshot_store.open(&ready.name) {
            Ok(data) => self.effects.send_snapshot(&member, self.fence.encode(&message), data),
            Err(error) => {
                tracing::warn!(file = ready.name, %error, "failed to read a snapshot");
                self.snapshot_sent(to, SnapshotDelivery::Damaged);
            }
        }
    }

    /// Keeps the data only if Raft accepts this very snapshot: an older one may arrive after a newer one.
    pub(super) fn receive_snapshot(&mut self, message: Message, incoming: IncomingSnapshot) {
        let index = incoming.state.index;
        let told = message.get_snapshot().get_metadata().index;
        if told != index {
            return tracing::warn!(
                told,
                index,
                "a snapshot does not match the metadata of its Raft message; ignoring it"
            );
        }
        self.step(message);
        if self.accepted_snapshot() == Some(index) {
            self.incoming = Some(incoming);
        }
    }

    /// The index of the snapshot that Raft has accepted and that is not installed yet.
    fn accepted_snapshot(&self) -> Option<u64> {
        let accepted = self.raw.raft.raft_log.unstable.snapshot.as_ref();
        accepted.map(|snapshot| snapshot.get_metadata().index)
    }

    /// Replaces log and state by the leader's snapshot.
    pub(super) fn install_snapshot(
        &mut self,
        snapshot: Snapshot,
        hard_state: Option<HardState>,
    ) -> Result<(), LogError> {
        let metadata = snapshot.get_metadata();
        let incoming = self.incoming.take().filter(|incoming| incoming.state.index == metadata.index);
        let Some(IncomingSnapshot { state, draft, n_bytes }) = incoming else {
            let error = std::io::Error::other("the accepted snapshot is missing");
            return Err(LogError::Io { path: self.shared.borrow_mut().log.disk().place(""), error });
        };
        (self.snapshot_bytes, self.files_key) = (n_bytes, DataKey::NONE);
        let mut shared = self.shared.borrow_mut();
        let name = state.file_name();
        // The data was written and synchronised while it arrived, so this is quick.
        draft.persist(&name).map_err(|error| LogError::Io { path: shared.log.disk().place(&name), error })?;
        let hard_state = hard_state.unwrap_or_else(|| shared.log.hard_state.clone());
        shared.log.reset((state.index, state.term), hard_state)?;
        remove_older(shared.log.disk(), &name);
        shared.conf_state = state.conf_state();
        shared.ready = Some(state.ready());
        drop(shared);
        tracing::info!(index = state.index, revision = state.view.revision().0, "installed a snapshot from the leader");
        let replaced = std::mem::replace(&mut self.view, state.view.clone());
        self.effects.drop_in_background(Box::new(replaced));
        self.applied = (state.index, state.term);
        self.fence = GenerationFence::of(state.generation());
        self.membership = state.membership;
        self.cluster = state.cluster_id.clone();
        let ended = self.published.restart(state.view);
        // After the view, because the generation may follow from its revision.
        self.cluster_id.send_replace(state.cluster_id);
        self.effects.drop_in_background(Box::new(ended));
        self.publish_members();
        Ok(())
    }

    /// Starts to write a snapshot if the log has grown enough, or a follower needs one.
    pub(super) fn snapshot_if_due(&mut self) {
        self.snapshot_pause = self.snapshot_pause.saturating_sub(1);
        if self.is_writing || self.snapshot_pause > 0 || self.applied.0 == 0 {
            return;
        }
        let requested_index = self.shared.borrow_mut().requested_index.take();
        let is_due = self.shared.borrow().log.bytes > self.snapshot_after();
        if !is_due && requested_index.is_none() && !self.is_due_for_key() {
            return;
        }
        let conf_state = self.shared.borrow().conf_state.clone();
        let state = SnapshotState {
            view: self.view.clone(),
            index: self.applied.0,
            term: self.applied.1,
            voters: conf_state.voters,
            learners: conf_state.learners,
            membership: self.membership.clone(),
            cluster_id: self.cluster.clone(),
        };
        self.is_writing = true;
        self.effects.write_snapshot(SnapshotWork { state, snapshot_store: self.snapshot_store.clone() });
    }

    /// Whether a snapshot would replace files that lack the current data key. This depends on the files alone, so it
    /// goes on after a crash.
    fn is_due_for_key(&mut self) -> bool {
        let current = self.keys.current_id();
        if self.files_key == current {
            return false;
        }
        let log = &mut self.shared.borrow_mut().log;
        if let Err(error) = log.follow_key() {
            tracing::warn!(%error, "failed to begin a Raft log file with the current data key");
            self.snapshot_pause = SNAPSHOT_RETRY_TICKS;
            return false;
        }
        if let Some(last) = log.last_with_former_key() {
            return last <= self.applied.0;
        }
        let Some(newest) = log.disk().list().ok().and_then(|names| names.into_iter().rfind(|it| is_snapshot_file(it)))
        else {
            return false;
        };
        let beginning = log.disk().read_at(&newest, 0, encrypted_files::HEADER_BYTES).unwrap_or_default();
        if encrypted_files::key_named(&beginning) != current {
            return true;
        }
        remove_older(log.disk(), &newest);
        self.files_key = current;
        false
    }

    /// Tells Raft whether a snapshot has arrived. If its file is damaged, every receiver refuses it. The state in
    /// memory is intact, so a new snapshot is written.
    pub(super) fn snapshot_sent(&mut self, to: u64, sent: SnapshotDelivery) {
        let status = if sent == SnapshotDelivery::Arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw.report_snapshot(to, status);
        if sent == SnapshotDelivery::Damaged {
            self.shared.borrow_mut().ready = None;
            self.snapshot_pause = self.snapshot_pause.max(SNAPSHOT_REFUSED_TICKS);
        }
    }

    /// The size of the log at which a snapshot is due, in bytes.
    fn snapshot_after(&self) -> usize {
        let half = usize::try_from(self.snapshot_bytes / 2).unwrap_or(usize::MAX);
        half.clamp(SNAPSHOT_AFTER_BYTES_MIN, SNAPSHOT_AFTER_BYTES_MAX)
    }

    /// Takes over a snapshot that was written in the background, and removes older ones and the log behind it.
    pub(super) fn written(&mut self, written: std::io::Result<(SnapshotFile, u64)>) {
        (self.is_writing, self.files_key) = (false, DataKey::NONE);
        let (ready, n_bytes) = match written {
            Ok(written) => written,
            // This does no harm but that the log stays longer.
            Err(error) => {
                self.snapshot_pause = SNAPSHOT_RETRY_TICKS;
                return tracing::warn!(%error, "failed to write a snapshot");
            }
        };
        let mut shared = self.shared.borrow_mut();
        let index = ready.metadata.index;
        if index < shared.log.before.0 {
            return;
        }
        remove_older(shared.log.disk(), &ready.name);
        // A new member rejects a snapshot whose members do not include it.
        if ready.metadata.get_conf_state() == &shared.conf_state {
            shared.ready = Some(ready);
        }
        self.snapshot_bytes = n_bytes;
        let kept = shared.log.index_of_last(self.snapshot_after() / LOG_KEPT);
        let outdated = shared.log.last_with_former_key().unwrap_or_default();
        if let Err(error) = shared.log.compact(index.min(outdated.max(kept - 1))) {
            tracing::warn!(%error, "failed to compact the Raft log");
        }
    }
}

/// The snapshot that a replica starts from, and its size. `None` on a server that joins.
pub fn snapshot_to_start_from(
    config: &ReplicaConfig,
    disk: &mut impl ReplicaDisk,
    rng: &mut RaftRng,
) -> Result<Option<(SnapshotState, u64)>, OpenError> {
    if let Some(halt) = RaftHalt::read(disk).map_err(|error| OpenError::Io { path: disk.place(""), error })? {
        return Err(OpenError::Halted(halt));
    }
    match config.start {
        ReplicaStart::Found => {
            newest_snapshot(disk)?.map_or_else(|| create_first_snapshot(config, disk, rng()), Ok).map(Some)
        }
        ReplicaStart::Join => newest_snapshot(disk),
        ReplicaStart::Resume => {
            let (state, n_bytes) = required_snapshot(disk)?;
            require_log(disk, &state)?;
            Ok(Some((state, n_bytes)))
        }
    }
}

/// The newest snapshot of a server that has had a log, and its size.
pub fn required_snapshot(disk: &impl ReplicaDisk) -> Result<(SnapshotState, u64), OpenError> {
    if let Some(newest) = newest_snapshot(disk)? {
        return Ok(newest);
    }
    let what = if has_log(disk)? { "snapshot" } else { "Raft log and no snapshot" };
    Err(OpenError::Missing { path: disk.place(""), what })
}

/// Fails if nothing is left of the log behind a snapshot. If the synced position is, the log names the file that it lacks.
pub fn require_log(disk: &impl ReplicaDisk, snapshot: &SnapshotState) -> Result<(), OpenError> {
    // Up to version 0.2.0, a recovery and a restore left the log to the first start.
    let is_unnumbered = snapshot.cluster_id.parse::<ClusterGeneration>().is_err();
    let is_just_recovered = is_unnumbered && snapshot.index == 1 && snapshot.view.revision() > Revision::ZERO;
    let has_position = SyncedPosition::read(disk).is_ok_and(|synced| synced.segment > 0);
    if is_just_recovered || has_position || has_log(disk)? {
        return Ok(());
    }
    Err(OpenError::Missing { path: disk.place(""), what: "Raft log" })
}

fn has_log(disk: &impl ReplicaDisk) -> Result<bool, OpenError> {
    let names = disk.list().map_err(|error| OpenError::Io { path: disk.place(""), error })?;
    Ok(names.iter().any(|name| is_log_file(name)))
}

/// The newest snapshot, and its size.
fn newest_snapshot(disk: &impl ReplicaDisk) -> Result<Option<(SnapshotState, u64)>, OpenError> {
    let names = disk.list().map_err(|error| OpenError::Io { path: disk.place(""), error })?;
    let Some(name) = names.iter().rfind(|name| is_snapshot_file(name)) else { return Ok(None) };
    let file = snapshots_of(disk).open(name).map_err(|error| match error.kind() {
        std::io::ErrorKind::InvalidData => OpenError::Log(LogError::Key { path: disk.place(name) }),
        _ => OpenError::Io { path: disk.place(name), error },
    })?;
    let mut file = CountingReader { file, n_bytes: 0 };
    let state =
        SnapshotState::read(&mut file).map_err(|error| OpenError::Snapshot { path: disk.place(name), error })?;
    Ok(Some((state, file.n_bytes)))
}

struct CountingReader {
    file: Box<dyn Read + Send>,
    n_bytes: u64,
}

impl Read for CountingReader {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let n_read = self.file.read(into)?;
        self.n_bytes += n_read as u64;
        Ok(n_read)
    }
}

/// A snapshot to be written.
pub struct SnapshotWork {
    state: SnapshotState,
    snapshot_store: Arc<dyn SnapshotStore>,
}

impl SnapshotWork {
    /// Writes the snapshot, unless `stop` is set meanwhile. Hand the result to `RaftNode::take`.
    pub fn carry_out(&self, stop: &AtomicBool) -> RaftInput {
        RaftInput::Written { written: write_snapshot(&self.state, &*self.snapshot_store, stop) }
    }
}

pub fn write_snapshot(
    state: &SnapshotState,
    snapshot_store: &dyn SnapshotStore,
    stop: &AtomicBool,
) -> std::io::Result<(SnapshotFile, u64)> {
    let mut draft = snapshot_store.draft()?;
    let n_bytes = state.write(&mut |piece| match stop.load(Ordering::Relaxed) {
        true => Err(std::io::ErrorKind::Interrupted.into()),
        false => draft.write(piece),
    })?;
    let ready = state.ready();
    draft.persist(&ready.name)?;
    Ok((ready, n_bytes))
}

/// The first state of a new cluster: empty, with one voter. Its index is 1, so every server that joins later lacks that
/// entry, and gets a snapshot with the members.
fn create_first_snapshot(
    config: &ReplicaConfig,
    disk: &mut impl ReplicaDisk,
    random: u64,
) -> Result<(SnapshotState, u64), OpenError> {
    let member =
        RaftMember { id: config.id, name: config.name.clone(), address: config.address.clone(), learner: false };
    let state = SnapshotState {
        view: View::default(),
        index: 1,
        term: 1,
        voters: vec![config.id],
        learners: Vec::new(),
        membership: RaftMembership::of_founder(member),
        cluster_id: format!("{:016x}", random),
    };
    let written = write_snapshot(&state, &*snapshots_of(&*disk), &AtomicBool::new(false));
    let (_, n_bytes) = written.map_err(|error| OpenError::Io { path: disk.place(&state.file_name()), error })?;
    Ok((state, n_bytes))
}

fn remove_older(disk: &mut impl ReplicaDisk, newest: &str) {
    for name in disk.list().unwrap_or_default().iter().filter(|name| is_snapshot_file(name) && name.as_str() < newest) {
        if let Err(error) = disk.remove(name) {
            tracing::warn!(%error, "failed to remove an old snapshot");
        }
    }
}
