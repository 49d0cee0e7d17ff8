//! Decides when the leader rehearses.

use std::time::{Duration, Instant};

/// Placement has settled when it has not changed for this long.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// A cluster that never settles, for example because a pod keeps crashing, is rehearsed after this time anyway.
/// It is less than the time for which a new leader keeps an alert without a symptom.
const DELAY_MAX: Duration = Duration::from_secs(20);

/// The pause after a rehearsal is this many times its duration, which limits rehearsals to 5 % of a core.
const REST_FACTOR: u32 = 19;

/// The delay before a rehearsal that ran out of time is repeated. It doubles, because a large cluster may never finish.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(120);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

pub struct RehearsalTiming {
    /// The first and the last change since the last rehearsal.
    changes: Option<(Instant, Instant)>,
    rested_at: Instant,
    /// The end of the last rehearsal and the delay of its retry, if it ran out of time.
    retry: Option<(Instant, Duration)>,
}

impl RehearsalTiming {
    /// A new leader has no result yet, which counts as a change.
    pub fn new(now: Instant) -> RehearsalTiming {
        RehearsalTiming { changes: Some((now, now)), rested_at: now, retry: None }
    }

    pub fn note_change(&mut self, now: Instant) {
        self.changes = Some((self.changes.map_or(now, |(first, _)| first), now));
    }

    pub fn note_rehearsal(&mut self, began: Instant, ended: Instant, has_timed_out: bool) {
        self.changes = None;
        self.rested_at = ended + (ended - began) * REST_FACTOR;

        let delay = self.retry.map_or(RETRY_DELAY_MIN, |(_, delay)| RETRY_DELAY_MAX.min(delay * 2));
        self.retry = has_timed_out.then_some((ended, delay));
    }

    pub fn has_changes(&self) -> bool {
        self.changes.is_some()
    }

    /// When the next rehearsal starts; `None` if the last one is complete and nothing has changed.
    pub fn due(&self) -> Option<Instant> {
        let Some((first, last)) = self.changes else {
            return self.retry.map(|(ended, delay)| (ended + delay).max(self.rested_at));
        };
        Some((last + SETTLE_TIME).min(first + DELAY_MAX).max(self.rested_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rehearsal_that_ran_out_of_time_is_repeated_ever_later() {
        let now = Instant::now();
        let mut timing = RehearsalTiming::new(now);
        for minutes in [2, 4, 8, 16, 32, 60, 60] {
            timing.note_rehearsal(now, now, true);
            assert_eq!(timing.due(), Some(now + Duration::from_secs(minutes * 60)));
        }

        timing.note_rehearsal(now, now, false);
        assert_eq!(timing.due(), None);
    }

    #[test]
    fn a_rehearsal_needs_a_change_and_gets_a_twentieth_of_the_time() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);

        let mut timing = RehearsalTiming::new(start);
        timing.note_change(at(2));
        assert_eq!(timing.due(), Some(at(5)));
        timing.note_change(at(19));
        assert_eq!(timing.due(), Some(at(20)));

        timing.note_rehearsal(at(20), at(25), false);
        assert_eq!(timing.due(), None);
        timing.note_change(at(26));
        assert_eq!(timing.due(), Some(at(120)));
    }
}
