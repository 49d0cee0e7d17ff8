//! Finds nodes that are connected and do not apply what they are sent.
//!
//! The leader tracks acknowledgements across sessions. So it also finds an agent that reconnects or restarts over and
//! over. A node that was sent nothing owes nothing.

use std::time::{Duration, Instant};

use copepod_api::Revision;

use crate::health::heartbeats;

/// How long a node may take to acknowledge an update: 30 seconds, and more where heartbeats are slower.
pub fn lag_max(heartbeat: Duration) -> Duration {
    heartbeats::silence_max(heartbeat) * 3
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    UpToDate,
    /// The node has owed an acknowledgement for longer than `lag_max`.
    Behind,
}

/// What one node was sent and has acknowledged under this leader.
#[derive(Default)]
pub struct Acknowledgements {
    newest_sent: Revision,
    /// The oldest revision that is not acknowledged, and since when the node owes it.
    owed: Option<(Revision, Instant)>,
    has_acknowledged: bool,
}

impl Acknowledgements {
    pub fn sent(&mut self, revision: Revision, now: Instant) {
        self.newest_sent = revision;
        self.owed.get_or_insert((revision, now));
    }

    pub fn acknowledged(&mut self, revision: Revision, now: Instant) {
        if self.owed.is_some_and(|(owed, _)| revision >= owed) {
            self.owed = (revision < self.newest_sent).then_some((self.newest_sent, now));
            self.has_acknowledged = true;
        }
    }

    /// `None` until the node has shown either, so that a new leader leaves the stored condition as it is.
    pub fn lag(&self, max: Duration, now: Instant) -> Option<Lag> {
        match self.owed {
            Some((_, since)) if now.saturating_duration_since(since) >= max => Some(Lag::Behind),
            _ => self.has_acknowledged.then_some(Lag::UpToDate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays `SECOND sent|ack REVISION` steps, and returns the lag at a second.
    fn lag(steps: &[(u64, &str, u64)], second: u64) -> Option<Lag> {
        let (start, mut node) = (Instant::now(), Acknowledgements::default());
        let at = |second| start + Duration::from_secs(second);
        for (second, step, revision) in steps {
            match *step {
                "sent" => node.sent(Revision(*revision), at(*second)),
                _ => node.acknowledged(Revision(*revision), at(*second)),
            }
        }
        node.lag(lag_max(heartbeats::HEARTBEAT_MIN), at(second))
    }

    #[test]
    fn an_idle_node_and_one_that_keeps_advancing_are_up_to_date() {
        assert_eq!(lag(&[(0, "sent", 5), (1, "ack", 5)], 9_999), Some(Lag::UpToDate));
        let busy = [(0, "sent", 5), (10, "sent", 6), (20, "ack", 5), (30, "sent", 7), (40, "ack", 6)];
        assert_eq!(lag(&busy, 60), Some(Lag::UpToDate));
    }

    #[test]
    fn new_sessions_and_old_acknowledgements_do_not_hide_a_node_that_is_behind() {
        let mut steps = vec![(0, "sent", 5), (10, "sent", 5), (20, "ack", 4), (25, "sent", 6)];
        assert_eq!((lag(&steps, 29), lag(&steps, 30)), (None, Some(Lag::Behind)));
        steps.push((31, "ack", 6));
        assert_eq!(lag(&steps, 99), Some(Lag::UpToDate));
    }
}
