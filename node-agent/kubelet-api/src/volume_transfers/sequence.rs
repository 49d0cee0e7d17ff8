//! Refuses an order that a later one for the same volume has overtaken.
//!
//! Each order has its own connection, so one that was cancelled, or whose leader is gone, can arrive late. It could
//! then set aside a copy that is in use by now. But the requests for these connections come in order, over the node's
//! only session. No order survives the agent, so nothing has to be stored.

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
    /// The latest order that has begun, by the handle of its volume.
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
}

#[cfg(test)]
mod tests {
    use super::*;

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
