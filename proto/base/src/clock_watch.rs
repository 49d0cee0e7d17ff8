//! Notices steps of the time of day, by comparing it with the monotonic clock.
//!
//! After a step ahead, everything that is stored looks older than it is. Nobody can tell at that moment whether the
//! clock has become wrong or right, so whatever deletes by age asks here first.

use std::time::{Duration, Instant, SystemTime};

/// Smaller steps are the routine of time synchronization.
const STEP_MIN_SECONDS: f64 = 10.0;

/// A clock may be wrong from the start, which shows as no step. This long is left to correct it.
const PROBATION: Duration = Duration::from_secs(3600);

pub struct ClockWatch {
    began: Instant,
    began_at: SystemTime,
    /// The sum of all steps at the last reading, in seconds.
    stepped: f64,
    /// The same before the steps ahead that have not been taken back.
    lowest: f64,
    /// When the last step ahead was noticed, since `began`.
    stepped_ahead: Option<Duration>,
}

impl Default for ClockWatch {
    fn default() -> ClockWatch {
        ClockWatch {
            began: Instant::now(),
            began_at: SystemTime::now(),
            stepped: 0.0,
            lowest: 0.0,
            stepped_ahead: None,
        }
    }
}

impl ClockWatch {
    /// By how many seconds the clock has stepped since the last call of any method; negative if it went back.
    pub fn step(&mut self) -> Option<f64> {
        let by_clock = match self.began_at.elapsed() {
            Ok(passed) => passed.as_secs_f64(),
            Err(earlier) => -earlier.duration().as_secs_f64(),
        };
        self.note(self.began.elapsed(), by_clock)
    }

    /// The sum of all steps, in seconds.
    pub fn stepped(&mut self) -> f64 {
        self.step();
        self.stepped
    }

    /// Whether the clock has stepped ahead within this time, and has not gone back since.
    pub fn has_stepped_ahead_within(&mut self, time: Duration) -> bool {
        self.step();
        self.is_ahead(self.began.elapsed(), time)
    }

    /// Whether the clock may be believed that something is older than `keep`. Once that much time has really passed
    /// since a step, it is true of everything that was stored before the step.
    pub fn may_expire(&mut self, keep: Duration) -> bool {
        self.step();
        self.is_believed(self.began.elapsed(), keep)
    }

    fn note(&mut self, running: Duration, by_clock: f64) -> Option<f64> {
        let stepped = by_clock - running.as_secs_f64();
        let step = stepped - std::mem::replace(&mut self.stepped, stepped);
        self.lowest = self.lowest.min(stepped);
        if step >= STEP_MIN_SECONDS {
            self.stepped_ahead = Some(running);
        } else if stepped - self.lowest < STEP_MIN_SECONDS {
            self.stepped_ahead = None;
        }
        (step.abs() >= STEP_MIN_SECONDS).then_some(step)
    }

    fn is_ahead(&self, running: Duration, time: Duration) -> bool {
        self.stepped_ahead.is_some_and(|at| running.saturating_sub(at) < time)
    }

    fn is_believed(&self, running: Duration, keep: Duration) -> bool {
        running >= PROBATION.min(keep) && !self.is_ahead(running, keep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;
    const MONTH: f64 = 30.0 * 86_400.0;

    /// Reads a clock at these hours, with these errors in seconds. Returns each time whether a day may expire.
    fn believed<const N: usize>(readings: [(u64, f64); N]) -> [bool; N] {
        let mut watch = ClockWatch::default();
        readings.map(|(hours, error)| {
            let running = Duration::from_secs(hours * HOUR);
            watch.note(running, running.as_secs_f64() + error);
            watch.is_believed(running, Duration::from_secs(24 * HOUR))
        })
    }

    #[test]
    fn a_steady_clock_is_believed_after_an_hour() {
        assert_eq!(believed([(0, 0.0), (1, 0.0), (2, 3.0)]), [false, true, true]);
    }

    #[test]
    fn a_step_ahead_is_believed_when_the_time_has_really_passed() {
        assert_eq!(believed([(2, MONTH), (25, MONTH), (26, MONTH)]), [false, false, true]);
    }

    #[test]
    fn a_step_that_is_taken_back_holds_nothing_up() {
        assert_eq!(believed([(2, MONTH), (3, 0.0)]), [false, true]);
    }

    #[test]
    fn what_was_stored_while_the_clock_was_behind_gets_its_time() {
        assert_eq!(believed([(2, -MONTH), (3, 0.0), (27, 0.0)]), [true, false, true]);
    }
}
