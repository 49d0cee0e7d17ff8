//! Connects the history to this server's replica.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use copepod_api::{Timestamp, request::txn::TxnOrigin};
use copepod_base::{ClockWatch, task};
use copepod_encryption::DataKeys;
use copepod_history::{ChangeHistory, HistoryLimits};
use copepod_membership::DiskError;
use copepod_replica::{ReplicaConfig, ReplicaStart, TxnObserver};
use copepod_store::{View, WatchEvent};

use crate::ServerError;

/// How often what is queued is written. A question writes it at once.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);

/// Opens the history of a server; `None` if it is to keep none.
pub fn open(
    directory: &Path,
    replica: &ReplicaConfig,
    limits: HistoryLimits,
    keys: &DataKeys,
) -> Result<Option<Arc<ChangeHistory>>, ServerError> {
    let failed = |error: io::Error| DiskError::new(directory, error);
    // A history from before the log may be of another cluster, or have changes that the cluster has lost.
    let is_before_log = replica.start != ReplicaStart::Resume && !replica.data_dir.exists();
    if directory.exists() && (limits.keep.is_zero() || is_before_log) {
        fs::remove_dir_all(directory).map_err(failed)?;
    }
    if limits.keep.is_zero() {
        return Ok(None);
    }
    let history = Arc::new(ChangeHistory::open_with_keys(directory, limits, keys).map_err(failed)?);
    let weak = Arc::downgrade(&history);
    let write = move || {
        let mut clock = ClockWatch::default();
        while let Some(history) = weak.upgrade() {
            match clock.may_expire(limits.keep) {
                true => history.expire(Timestamp::now()),
                false => history.flush(),
            }
            drop(history);
            std::thread::sleep(FLUSH_INTERVAL);
        }
    };
    task::essential_thread("history", write).map_err(failed)?;
    Ok(Some(history))
}

pub struct HistoryRecorder(pub Arc<ChangeHistory>);

impl TxnObserver for HistoryRecorder {
    fn applied(&self, before: &View, after: &View, origin: Option<TxnOrigin>, events: &[WatchEvent]) {
        self.0.record(before, after, origin, events);
    }

    fn before_snapshot(&self) -> io::Result<()> {
        match self.0.sync() {
            // After a restart, only the log has the changes that wait for free space.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => Err(error),
            // A history that is broken for good must not let the log grow without end.
            _ => Ok(()),
        }
    }
}
