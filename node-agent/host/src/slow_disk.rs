//! Times the agent's own writes and syncs, and names those that are slow.

use std::{
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_base::lock;

/// An operation that takes this long is logged. On a healthy disk it takes milliseconds.
const LOGGED_MIN: Duration = Duration::from_secs(1);

/// One that takes this long delays pods noticeably, and makes the disk count as slow.
pub const SLOW_MIN: Duration = Duration::from_secs(5);

/// For how long it then does. The agent syncs rarely, and the alert waits two minutes.
const SLOW_FOR: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct DiskTimer(Mutex<DiskTimes>);

#[derive(Default)]
struct DiskTimes {
    /// When each operation that is under way began.
    running: Vec<Instant>,
    last_slow_end: Option<Instant>,
}

impl DiskTimer {
    pub fn time<T>(&self, operation: &'static str, path: &Path, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        lock(&self.0).running.push(began);
        let outcome = work();
        self.end(began, Instant::now());
        let took = began.elapsed();
        if took >= LOGGED_MIN {
            tracing::warn!(path = %path.display(), ?took, "slow {operation}: this node's disk is overloaded or failing, and pods may start and end late");
        }
        outcome
    }

    fn end(&self, began: Instant, now: Instant) {
        let mut times = lock(&self.0);
        if let Some(place) = times.running.iter().position(|running| *running == began) {
            times.running.swap_remove(place);
        }
        if now - began >= SLOW_MIN {
            times.last_slow_end = Some(now);
        }
    }

    /// Also true while an operation hangs.
    pub fn is_slow(&self, now: Instant) -> bool {
        let times = lock(&self.0);
        times.running.iter().any(|began| now - *began >= SLOW_MIN)
            || times.last_slow_end.is_some_and(|ended| now - ended < SLOW_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_while_an_operation_hangs_and_for_a_while_after_it() {
        let timer = DiskTimer::default();
        let began = Instant::now();
        lock(&timer.0).running.extend([began, began]);
        timer.end(began, began + LOGGED_MIN);
        assert!(!timer.is_slow(began + LOGGED_MIN));
        assert!(timer.is_slow(began + SLOW_MIN));
        let ended = began + SLOW_MIN * 3;
        timer.end(began, ended);
        assert!(timer.is_slow(ended + SLOW_FOR / 2));
        assert!(!timer.is_slow(ended + SLOW_FOR));
    }
}
