//! The log and the snapshot as Raft reads them.

use std::{cell::RefCell, rc::Rc};

use raft::{
    Error, GetEntriesContext, RaftState, Result, StorageError,
    prelude::{ConfState, Entry, Snapshot},
};

use crate::{disk::ReplicaDisk, log::DiskLog, snapshot::SnapshotFile};

/// What `RaftNode` and Raft's `Storage` share; both live on one thread.
pub struct RaftStorageState<D> {
    pub log: DiskLog<D>,
    pub conf_state: ConfState,
    /// The newest snapshot that can be sent.
    pub ready: Option<SnapshotFile>,
    /// A follower needs a snapshot of at least this index, and none is ready.
    pub requested_index: Option<u64>,
}

pub struct RaftStorage<D>(pub Rc<RefCell<RaftStorageState<D>>>);

impl<D> Clone for RaftStorage<D> {
    fn clone(&self) -> Self {
        RaftStorage(self.0.clone())
    }
}

impl<D: ReplicaDisk> raft::Storage for RaftStorage<D> {
    fn initial_state(&self) -> Result<RaftState> {
        let shared = self.0.borrow();
        Ok(RaftState { hard_state: shared.log.hard_state.clone(), conf_state: shared.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let log = &self.0.borrow().log;
        let max_bytes = max_size.into().unwrap_or(u64::MAX);
        if low < log.first_index() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > log.last_index() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        log.entries(low, high, max_bytes).map_err(|error| {
            // Entries that are not applied yet are in memory, so these are for a follower. It gets a snapshot instead.
            tracing::error!(%error, "failed to read entries from the Raft log");
            Error::Store(StorageError::Compacted)
        })
    }

    fn term(&self, index: u64) -> Result<u64> {
        let log = &self.0.borrow().log;
        match log.term(index) {
            Some(term) => Ok(term),
            None if index < log.first_index() => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.0.borrow().log.first_index())
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.0.borrow().log.last_index())
    }

    /// The metadata only: the data is sent beside the message.
    fn snapshot(&self, request_index: u64, _: u64) -> Result<Snapshot> {
        let mut shared = self.0.borrow_mut();
        let needed = request_index.max(shared.log.before.0);
        match &shared.ready {
            Some(ready) if ready.metadata.index >= needed => {
                Ok(Snapshot { data: Vec::new(), metadata: Some((*ready.metadata).clone()) })
            }
            _ => {
                shared.requested_index = Some(needed);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}
