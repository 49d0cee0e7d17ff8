//! Refuses an order that a later one for the same volume has overtaken.
//!
//! Each order has its own connection, so one that was cancelled, or whose leader is gone, can arrive late. It could
//! then set aside a copy that is in use by now. But the requests for these connections come in order, over the node's
//! only session. No order survives the agent, so nothing has to be stored.
//!
//! A promotion switches its PVs once the node has reported the standbys, before any order changes them. So that report
//! also overtakes the earlier orders that would remove a standby.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use copepod_base::lock;

/// How many volumes are remembered. The one with the oldest order is forgotten first.
const VOLUMES_MAX: usize = 10_000;

/// The position of a request among all that the agent has received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OrderTicket(u64);

#[derive(Default)]
pub struct OrderSequence {
    n_issued: AtomicU64,
    /// The latest order that has begun, by the handle of its volume or by its `standby_key`.
    latest: Mutex<BTreeMap<String, OrderTicket>>,
}

impl OrderSequence {
    pub fn issue(&self) -> OrderTicket {
        OrderTicket(self.n_issued.fetch_add(1, Ordering::Relaxed))
    }

    /// Records that an order begins to change the copies of these volumes, unless a later one has.
    pub fn admit(&self, ticket: OrderTicket, handles: &[&str]) -> io::Result<()> {
        let mut latest = lock(&self.latest);
        if let Some(handle) = handles.iter().find(|handle| latest.get(**handle) > Some(&ticket)) {
            return Err(io::Error::other(format!("a later order for volume {handle} has begun; try again")));
        }

        latest.extend(handles.iter().map(|handle| ((*handle).to_owned(), ticket)));
        while latest.len() > VOLUMES_MAX {
            let oldest = latest.values().min().copied();
            latest.retain(|_, other| Some(*other) != oldest);
        }
        Ok(())
    }

    /// Records that the standbys of these volumes are about to be reported to the leader.
    pub fn report_standbys(&self, ticket: OrderTicket, handles: &[&str]) {
        for handle in handles {
            // A late report changes nothing, so it is not refused.
            let _ = self.admit(ticket, &[&standby_key(handle)]);
        }
    }

    /// Like `admit`, but also refuses if a later order has reported the standby.
    pub fn admit_standby_removal(&self, ticket: OrderTicket, handle: &str) -> io::Result<()> {
        self.admit(ticket, &[handle, &standby_key(handle)])
    }
}

/// Returns the name under which the reports and removals of a standby are ordered. No handle contains a slash.
fn standby_key(handle: &str) -> String {
    format!("{handle}/standby")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reported_standby_is_not_removed_by_an_earlier_order() {
        let sequence = OrderSequence::default();
        let early = sequence.issue();
        sequence.report_standbys(sequence.issue(), &["data"]);
        sequence.report_standbys(early, &["data"]);

        assert!(sequence.admit_standby_removal(early, "data").is_err());
        assert!(sequence.admit_standby_removal(early, "wal").is_ok());
        assert!(sequence.admit(early, &["data"]).is_ok(), "a dry run must not interrupt a round");
        assert!(sequence.admit_standby_removal(sequence.issue(), "data").is_ok());
    }

    #[test]
    fn an_order_is_refused_only_after_a_later_one_for_the_same_volume() {
        let sequence = OrderSequence::default();
        let early = sequence.issue();
        let late = sequence.issue();
        sequence.admit(late, &["data"]).unwrap();

        assert!(sequence.admit(early, &["wal", "data"]).is_err());
        assert!(sequence.admit(early, &["wal"]).is_ok());
        assert!(sequence.admit(late, &["data"]).is_ok());
    }
}
