//! The history of a cluster: who changed what and when, how objects were before, and how to take a change back.
//!
//! Each server writes a history of the transactions that it applies. For every change it holds the object as it was
//! *before*. The object after a change is the one before its next change, or the live one; so a creation costs a name,
//! and the past is read backwards from a view. Beside it lies the usage history (`usage.rs`).

mod change_history;
mod churn;
mod fields;
mod incidents;
mod past;
mod resolved_alerts;
mod ring;
#[cfg(test)]
mod tests;
mod undo;
mod usage;

pub use change_history::{ChangeHistory, HistoryLimits, is_recorded};
pub use churn::is_churn;
pub use fields::{APPLY_SET, FieldChange, changed_fields};
pub use incidents::{PastIncident, is_of_outages, is_of_reboots, workload_of};
pub use past::{ObjectState, PastChange, PastPoint, PastReader, PastTxn};
pub use resolved_alerts::{ResolvedAlert, is_alert_ledger};
pub use ring::{HistoryHorizon, PastChangeKind, share_of};
pub use undo::{UndoAction, UndoStep, undo};
pub use usage::{UsageAnswer, UsageHistory, UsagePoint, UsageQuery, UsageRow, UsageSeries};
