//! Reads committed entries of the log, for a running server and for recovery. An unreadable entry is never skipped.

use copepod_api::request::txn::TxnOrigin;
use copepod_store::{TxnError, View, WatchEvent};
use prost::Message as _;
use raft::prelude::{ConfChangeV2, Entry};

use crate::{codec, log::LogError};

/// The state after a transaction, who made it, and its events.
type AppliedTxn = (View, Option<TxnOrigin>, Vec<WatchEvent>);

/// Applies the transaction in `entry`. The inner error is a failed precondition, which fails on every server alike.
pub fn apply_txn(view: &View, entry: Entry) -> Result<Result<AppliedTxn, TxnError>, LogError> {
    let index = entry.index;
    let (txn, at) = codec::read_txn(entry.data.into()).map_err(|error| LogError::unreadable(index, error))?;
    match view.apply(&txn, at) {
        Ok((view, events)) => Ok(Ok((view, txn.origin(), events))),
        // The leader stored this object before it proposed the entry.
        Err(error @ TxnError::Malformed { .. }) => Err(LogError::unreadable(index, error)),
        Err(refusal) => Ok(Err(refusal)),
    }
}

pub fn read_change(entry: &Entry) -> Result<ConfChangeV2, LogError> {
    ConfChangeV2::decode(&entry.data[..]).map_err(|error| LogError::unreadable(entry.index, error))
}
