//! Separates a pod's CPU load from its spikes.
//!
//! A measurement is the mean of a few seconds, so one second of garbage collection can be many times a small request.
//! A longer window would not fix that, because the request can always be smaller, and it would delay every real rise.
//! Instead, usage counts only as far as an earlier measurement of the same pod confirms it. The two windows must be
//! further apart than a spike is long, or a spike on their boundary would confirm itself.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use copepod_api::Timestamp;

/// The least time between two windows that confirm each other: a second for the spike, and a second by which a
/// heartbeat can be late.
const GAP_MIN: Duration = Duration::from_secs(2);

/// How long a measurement can confirm later ones. Work that recurs within this time is load: metrics-server, which
/// measures every 15 seconds, would find it in each of its windows.
const CONFIRMATION_PERIOD: Duration = Duration::from_secs(15);

/// The mean CPU usage over a window that ended at `end`.
#[derive(Clone, Copy, Debug)]
pub struct CpuMeasurement {
    pub end: Timestamp,
    pub window: Duration,
    pub millicores: u64,
}

/// The recent CPU measurements of a target's pods, by pod UID and, for a metric of one container, its name.
#[derive(Debug, Default)]
pub struct CpuHistory {
    series: BTreeMap<(String, Option<String>), Series>,
}

#[derive(Debug, Default)]
struct Series {
    /// The oldest is first.
    measurements: VecDeque<CpuMeasurement>,
    is_used: bool,
}

impl CpuHistory {
    /// Records a measurement, and returns how much of it earlier ones confirm. Returns `None` if none is old enough.
    pub fn confirm(&mut self, pod_uid: &str, container: Option<&str>, newest: CpuMeasurement) -> Option<u64> {
        let series = self.series.entry((pod_uid.to_owned(), container.map(str::to_owned))).or_default();
        series.is_used = true;

        // The same measurement can be read twice, and the clock can go back.
        let measurements = &mut series.measurements;
        measurements.retain(|earlier| earlier.end < newest.end);
        measurements.push_back(newest);

        let age = |earlier: &CpuMeasurement| newest.end.duration_since(earlier.end).unsigned_abs();
        let is_separate = |earlier: &CpuMeasurement| age(earlier) >= newest.window.saturating_add(GAP_MIN);

        // The last separate measurement is kept whatever its age, because heartbeats are rare in a large cluster.
        while age(&measurements[0]) > CONFIRMATION_PERIOD && measurements.get(1).is_some_and(is_separate) {
            measurements.pop_front();
        }

        let separate = measurements.iter().filter(|earlier| is_separate(earlier));
        let highest = separate.map(|earlier| earlier.millicores).max()?;
        Some(highest.min(newest.millicores))
    }

    /// Forgets the pods that were not measured since the last call.
    pub fn forget_unused(&mut self) {
        self.series.retain(|_, series| std::mem::take(&mut series.is_used));
    }
}
