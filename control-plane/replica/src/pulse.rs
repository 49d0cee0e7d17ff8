//! When the Raft thread last began a round, and when the log was last current.
//!
//! The thread only publishes these two moments, and each reader compares them with the clock. So a thread that hangs
//! need not say so.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_base::lock;

/// Moments are durations since its creation.
pub struct Pulse {
    began: Instant,
    moments: Mutex<Moments>,
}

#[derive(Clone, Copy, Default)]
pub struct Moments {
    pub round_at: Duration,
    pub current_at: Option<Duration>,
}

impl Default for Pulse {
    fn default() -> Pulse {
        Pulse { began: Instant::now(), moments: Mutex::default() }
    }
}

impl Pulse {
    /// For the thread and for readers. A `RaftNode` is told the time.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn moments(&self) -> Moments {
        *lock(&self.moments)
    }

    pub fn begin_round(&self, at: Duration) {
        lock(&self.moments).round_at = at;
    }

    pub fn was_current(&self, at: Duration) {
        let mut moments = lock(&self.moments);
        moments.current_at = moments.current_at.max(Some(at));
    }
}
