//! Decides whether a request that has failed is sent again.
//!
//! A store that has responded before is probably just unreachable, and is waited for. One that has never responded is more
//! likely a mistyped endpoint, which has to fail while somebody is still watching.

use std::time::Duration;

use copepod_api::Backoff;

/// How long a request is retried after its first failure. Nodes wait longer than that for a stalled transfer.
const RETRY_TIME: Duration = Duration::from_secs(15 * 60);
const FIRST_CONTACT_RETRY_TIME: Duration = Duration::from_secs(8);

/// How long a connection may move no bytes. The last buffered bytes of an upload have this long to reach the store.
const IDLE_MAX: Duration = Duration::from_secs(120);
const FIRST_CONTACT_IDLE_MAX: Duration = Duration::from_secs(10);

/// The limit is also how late a transfer may continue after an outage.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

#[derive(Clone, Copy)]
pub(super) struct S3RetryPolicy {
    pub has_responded: bool,
    /// The value of `AWS_MAX_ATTEMPTS`, which replaces the time limits.
    pub max_attempts: Option<u32>,
}

impl S3RetryPolicy {
    pub fn idle_max(self) -> Duration {
        if self.has_responded { IDLE_MAX } else { FIRST_CONTACT_IDLE_MAX }
    }

    /// Returns the delay before the next attempt, or `None` to give up. `random` is uniform from 0 to 1.
    pub fn delay(self, n_failures: u32, since_first_failure: Duration, random: f64) -> Option<Duration> {
        let continues = match self.max_attempts {
            Some(max_attempts) => n_failures < max_attempts,
            None if self.has_responded => since_first_failure < RETRY_TIME,
            None => since_first_failure < FIRST_CONTACT_RETRY_TIME,
        };
        if continues { Some(BACKOFF.jittered(n_failures, random)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds_until_last_attempt(has_responded: bool, random: f64) -> u64 {
        let policy = S3RetryPolicy { has_responded, max_attempts: None };
        let mut elapsed = Duration::ZERO;
        let mut n_failures = 1;
        while let Some(delay) = policy.delay(n_failures, elapsed, random) {
            elapsed += delay;
            n_failures += 1;
        }
        elapsed.as_secs()
    }

    #[test]
    fn an_outage_is_retried_for_fifteen_minutes_and_a_wrong_endpoint_for_seconds() {
        for random in [0.0, 0.5, 1.0] {
            assert!((900..=910).contains(&seconds_until_last_attempt(true, random)));
            assert!((8..=18).contains(&seconds_until_last_attempt(false, random)));
        }
    }
}
