//! When probes run, and what their results mean.
//!
//! Kubernetes probes once every `periodSeconds`, so a container that is up after 200 ms becomes ready ten seconds
//! later. Here a container that has not passed yet is probed more often, at intervals that grow with its age up to the
//! period. These extra probes can only make it ready earlier: failures are counted at most once a period.
//!
//! A Compose service that writes to a volume keeps Docker's schedule instead, because its check may pass against a
//! temporary server that initializes the data.

use copepod_api::{
    compose::lifecycle::START_PERIOD_ANNOTATION_PREFIX,
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::api::core::v1::{Container, Pod, Probe};

use crate::time::later;

/// The shortest interval between two probes of a container that has not passed yet. Most servers listen some
/// milliseconds after their start.
const EAGER_MIN: SignedDuration = SignedDuration::from_millis(20);

/// The same for exec probes, each of which is a process in the container.
const EAGER_EXEC_MIN: SignedDuration = SignedDuration::from_millis(100);

/// A result may come this much earlier than a whole period and still count: timers are not exact.
const COUNT_SLACK: SignedDuration = SignedDuration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeKind {
    pub const ALL: [ProbeKind; 3] = [ProbeKind::Startup, ProbeKind::Readiness, ProbeKind::Liveness];

    pub fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            ProbeKind::Startup => container.startup_probe.as_ref(),
            ProbeKind::Readiness => container.readiness_probe.as_ref(),
            ProbeKind::Liveness => container.liveness_probe.as_ref(),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            ProbeKind::Startup => "Startup",
            ProbeKind::Readiness => "Readiness",
            ProbeKind::Liveness => "Liveness",
        }
    }
}

/// The results of one probe during one run of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeRecord {
    /// The time of the last result.
    pub last_at: Option<Timestamp>,
    /// The time of the last failure that counted.
    pub counted_at: Option<Timestamp>,
    pub successes: u32,
    pub failures: u32,
    /// The state that the results amount to, once a threshold was reached.
    pub verdict: Option<bool>,
    pub message: String,
}

impl ProbeRecord {
    /// Adds a result.
    pub fn record(&mut self, probe: &Probe, passed: bool, message: String, now: Timestamp) {
        self.last_at = Some(now);
        self.message = message;
        if passed {
            self.failures = 0;
            self.counted_at = None;
            self.successes = self.successes.saturating_add(1);
            if self.successes >= threshold(probe.success_threshold, 1) {
                self.verdict = Some(true);
            }
            return;
        }
        self.successes = 0;
        let counts = self.counted_at.is_none_or(|at| now.duration_since(at) + COUNT_SLACK >= period(probe));
        if counts {
            self.counted_at = Some(now);
            self.failures = self.failures.saturating_add(1);
            if self.failures >= threshold(probe.failure_threshold, 3) {
                self.verdict = Some(false);
            }
        }
    }

    /// When to probe next, for a container that has been running since `since`.
    pub fn due(&self, kind: ProbeKind, probe: &Probe, since: Timestamp) -> Timestamp {
        let first = later(since, seconds(probe.initial_delay_seconds, 0));
        let Some(last) = self.last_at else { return first };
        let eager = kind != ProbeKind::Liveness && self.verdict.is_none() && self.successes == 0;
        if !eager {
            return later(last, period(probe));
        }
        let min = if probe.exec.is_some() { EAGER_EXEC_MIN } else { EAGER_MIN };
        let soon = later(last, (last.duration_since(first) / 2).clamp(min, period(probe)));
        // The results that count come at the same times as without the extra probes.
        match self.counted_at.map(|at| later(at, period(probe))) {
            Some(counting) if counting > last => soon.min(counting),
            _ => soon,
        }
    }

    /// Returns when to probe next on Docker's schedule, where the initial delay is also the interval of the start period.
    pub(crate) fn due_with_start_period(
        &self,
        probe: &Probe,
        since: Timestamp,
        start_period: SignedDuration,
    ) -> Timestamp {
        let start_interval = seconds(probe.initial_delay_seconds, 0).max(SignedDuration::from_secs(1));
        let Some(last) = self.last_at else { return later(since, start_interval) };

        let end = later(since, start_period);
        if last < end && self.verdict != Some(true) {
            later(last, start_interval).min(end)
        } else {
            later(last, period(probe))
        }
    }
}

/// Returns the start period of a container that is checked on Docker's schedule.
pub(crate) fn start_period(pod: &Pod, container: &Container) -> Option<SignedDuration> {
    let text =
        pod.metadata.annotations.as_ref()?.get(&format!("{START_PERIOD_ANNOTATION_PREFIX}{}", container.name))?;
    Some(SignedDuration::from_secs(text.parse::<u32>().ok()?.into()))
}

/// The time limit of one probe.
pub fn timeout(probe: &Probe) -> SignedDuration {
    seconds(probe.timeout_seconds, 1).max(SignedDuration::from_secs(1))
}

fn period(probe: &Probe) -> SignedDuration {
    seconds(probe.period_seconds.filter(|seconds| *seconds > 0), 10)
}

fn seconds(value: Option<i32>, default: i64) -> SignedDuration {
    SignedDuration::from_secs(value.map_or(default, i64::from).max(0))
}

fn threshold(value: Option<i32>, default: u32) -> u32 {
    value.and_then(|value| u32::try_from(value).ok()).filter(|value| *value > 0).unwrap_or(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the first five checks, with an interval of 30 seconds.
    fn schedule(first_delay: i32, start_period: i64, healthy_at: i64) -> [i64; 5] {
        let probe = Probe { initial_delay_seconds: Some(first_delay), period_seconds: Some(30), ..Probe::default() };
        let mut record = ProbeRecord::default();
        std::array::from_fn(|_| {
            let now =
                record.due_with_start_period(&probe, Timestamp::UNIX_EPOCH, SignedDuration::from_secs(start_period));
            record.record(&probe, now.as_second() >= healthy_at, String::new(), now);
            now.as_second()
        })
    }

    #[test]
    fn the_start_interval_ends_with_the_start_period_or_the_first_success() {
        assert_eq!(schedule(30, 0, 1000), [30, 60, 90, 120, 150]);
        assert_eq!(schedule(5, 15, 1000), [5, 10, 15, 45, 75]);
        assert_eq!(schedule(5, 300, 7), [5, 10, 40, 70, 100]);
    }
}
