//! Exponential backoff. It only computes delays, because most callers set a deadline and do not wrap a call.

use std::time::Duration;

/// Delays that double from `first` up to `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max }
    }

    /// The delay after so many failures in a row: `first` after one, and also after none.
    pub fn delay(self, n_failures: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(n_failures.saturating_sub(1))).min(self.max)
    }

    /// The delay after `previous`, for a loop that keeps its last delay and no count.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }

    /// From half of `delay` to all of it, so that clients that failed together do not retry together. `random` is
    /// uniform from 0 to 1.
    pub fn jittered(self, n_failures: u32, random: f64) -> Duration {
        self.delay(n_failures).mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(20));

    #[test]
    fn delays_double_up_to_the_limit_and_never_overflow() {
        let delays = [0, 1, 2, 3, 4, 5, 33, u32::MAX].map(|n_failures| BACKOFF.delay(n_failures).as_secs());
        assert_eq!(delays, [2, 2, 4, 8, 16, 20, 20, 20]);
        let delays = [0, 2, 16, u64::MAX].map(|previous| BACKOFF.after(Duration::from_secs(previous)).as_secs());
        assert_eq!(delays, [2, 4, 20, 20]);
    }

    #[test]
    fn jitter_takes_off_up_to_half() {
        assert_eq!([0.0, 0.5, 1.0, 7.0].map(|random| BACKOFF.jittered(3, random).as_secs()), [4, 6, 8, 8]);
    }
}
