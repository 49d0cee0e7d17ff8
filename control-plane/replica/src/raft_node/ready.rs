//! Carries out what Raft has decided (its `Ready`): the steps before the write to the log, the write, and those after it.

use raft::prelude::{Entry, HardState};

use super::{RaftNode, ReadyOutcome};
use crate::{disk::ReplicaDisk, log::LogError};

/// What must be on disk before Raft goes on.
pub(super) struct LogWrite {
    ready: raft::Ready,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
    sync: bool,
}

impl<D: ReplicaDisk> RaftNode<D> {
    /// Does everything that Raft asks for, until it asks for nothing more. After an error the content of the disk is
    /// unknown, except to a new node that reads it again.
    pub fn process_ready(&mut self) -> Result<ReadyOutcome, LogError> {
        if self.is_halted {
            return Ok(ReadyOutcome::Done);
        }
        loop {
            let mut step = match self.blocked_write.take() {
                Some((step, _)) => step,
                None => {
                    for input in std::mem::take(&mut self.deferred) {
                        self.handle_input(input);
                    }
                    self.propose();
                    self.request_read_index();
                    if !self.raw.has_ready() {
                        break;
                    }
                    self.prepare_write()?
                }
            };
            let written = self.shared.borrow_mut().log.append(&mut step.entries, step.hard_state.as_ref(), step.sync);
            self.publish_reserve();
            if let Err(error) = written {
                self.refuse_proposals(&error);
                if !error.is_full() {
                    return Err(error);
                }
                self.blocked_write = Some((step, error));
                return Ok(ReadyOutcome::DiskFull);
            }
            self.note_sync_time();
            self.complete_write(step.ready)?;
        }
        self.persist_membership()?;
        self.answer_reads();
        self.fail_lost_proposals();
        self.publish_role();
        self.published.full_disk.send_if_modified(|why| why.take().is_some());
        self.probe_idle_device()?;
        Ok(ReadyOutcome::Done)
    }

    /// The steps before the write. Messages go out first, so that followers write at the same time as the leader.
    fn prepare_write(&mut self) -> Result<LogWrite, LogError> {
        let mut ready = self.raw.ready();
        self.send(ready.take_messages());
        if !ready.snapshot().is_empty() {
            self.install_snapshot(ready.snapshot().clone(), ready.hs().cloned())?;
        }
        self.apply(ready.take_committed_entries())?;
        let (entries, hard_state, sync) = (ready.take_entries(), ready.hs().cloned(), ready.must_sync());
        Ok(LogWrite { ready, entries, hard_state, sync })
    }

    /// The steps that need a durable write, such as votes, acknowledgements and the answers to reads.
    fn complete_write(&mut self, mut ready: raft::Ready) -> Result<(), LogError> {
        self.send(ready.take_persisted_messages());
        for read in ready.take_read_states() {
            self.confirm_reads(&read.request_ctx, read.index);
        }
        let mut light = self.raw.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.shared.borrow_mut().log.commit(commit);
        }
        self.send(light.take_messages());
        self.apply(light.take_committed_entries())?;
        self.raw.advance_apply();
        self.answer_reads();
        Ok(())
    }
}
