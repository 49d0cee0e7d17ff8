//! Forecasts when a disk will be full.
//!
//! A line through recent readings is a poor forecast. An image pull is a single step, and backups and logs are a
//! saw-tooth, so such a line would raise an alert every night. This forecast differs in three ways:
//!
//! - It keeps only the lowest use of each period, which leaves out every file that is deleted within a period.
//! - The growth is the smaller of the median and the mean change between periods. The median ignores single steps, and
//!   the mean ignores a slow rise that was followed by a drop.
//! - It looks only as far ahead as it has looked back. A week of growth warns a week ahead, and some hours of fast
//!   growth warn some hours ahead.

use std::collections::BTreeMap;

use copepod_api::Timestamp;
use serde::{Deserialize, Serialize};

const DAY: u64 = 24 * 3600;

/// The lengths of the periods in seconds, the shortest first.
const PERIODS: [u64; 3] = [3600, 6 * 3600, DAY];

/// How many complete periods of each length are kept, and how many an alert looks ahead.
const N_PERIODS: u64 = 7;

/// How many changes a growth needs. A step that spans the end of a period causes two, which must not be most of them.
const CHANGES_MIN: usize = 4;

/// An alert that fires looks this many times as far ahead, so that it does not flap.
const FIRING_FACTOR: u64 = 2;

/// The past use of one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskTrend {
    /// For each length in `PERIODS`: the lowest use in bytes, by the number of the period since 1970.
    lows: [BTreeMap<u64, u64>; 3],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskForecast {
    pub bytes_per_day: u64,
    /// This is `None` if the use does not grow.
    pub seconds_until_full: Option<u64>,
    /// Whether the disk will be full soon enough for an alert.
    pub is_alarming: bool,
}

impl DiskTrend {
    pub fn record(&mut self, used: u64, now: Timestamp) {
        for (lows, period) in self.lows.iter_mut().zip(PERIODS) {
            let current = period_number(now, period);
            // Periods in the future are left from a clock that was ahead.
            lows.retain(|number, _| (current.saturating_sub(N_PERIODS)..=current).contains(number));
            lows.entry(current).and_modify(|low| *low = used.min(*low)).or_insert(used);
        }
    }

    /// Returns the forecast for a disk that is full after `room` more bytes, or `None` if too little is known.
    ///
    /// It is that of the longest period, unless only a shorter one is alarming.
    pub fn forecast(&self, room: u64, is_firing: bool, now: Timestamp) -> Option<DiskForecast> {
        let periods_ahead = if is_firing { FIRING_FACTOR * N_PERIODS } else { N_PERIODS };
        let forecasts = self.lows.iter().zip(PERIODS).filter_map(|(lows, period)| {
            let growth = growth_per_period(lows, period_number(now, period))?;
            let seconds_until_full = room.saturating_mul(period).checked_div(growth);

            Some(DiskForecast {
                bytes_per_day: growth.saturating_mul(DAY / period),
                seconds_until_full,
                is_alarming: seconds_until_full.is_some_and(|seconds| seconds < periods_ahead * period),
            })
        });

        // Among equal elements, this returns the last.
        forecasts.max_by_key(|forecast| forecast.is_alarming)
    }
}

fn period_number(now: Timestamp, period: u64) -> u64 {
    u64::try_from(now.as_second()).unwrap_or(0) / period
}

/// Returns the growth in bytes per period. The current period does not count, because its lowest use may still come.
fn growth_per_period(lows: &BTreeMap<u64, u64>, current: u64) -> Option<u64> {
    let complete: Vec<(u64, u64)> =
        lows.range(current.saturating_sub(N_PERIODS)..current).map(|(number, low)| (*number, *low)).collect();
    let mut changes: Vec<u64> = complete.windows(2).map(|pair| rise_per_period(pair[0], pair[1])).collect();
    if changes.len() < CHANGES_MIN {
        return None;
    }

    changes.sort_unstable();
    let median = changes[(changes.len() - 1) / 2];
    let mean = rise_per_period(*complete.first()?, *complete.last()?);

    Some(median.min(mean))
}

fn rise_per_period((earlier, earlier_low): (u64, u64), (later, later_low): (u64, u64)) -> u64 {
    later_low.saturating_sub(earlier_low) / (later - earlier)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;
    const GIB: u64 = 1 << 30;
    const CAPACITY: u64 = 100 * GIB;
    const SEEDS: std::ops::Range<u64> = 0..12;

    /// A number in a range that depends only on the seed and a name for the number (SplitMix64).
    fn draw(seed: u64, name: u64, range: std::ops::Range<u64>) -> u64 {
        let mut mixed = (seed << 32 | name).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        range.start + (mixed ^ mixed >> 31) % (range.end - range.start)
    }

    /// Watches a disk from a random time of day, and returns the seconds at which its alert starts or ends.
    fn transitions(seed: u64, seconds: u64, used_at: impl Fn(u64) -> u64) -> Vec<u64> {
        let start = 20_000 * DAY + draw(seed, 0, 0..DAY);
        let mut trend = DiskTrend::default();
        let mut transitions = Vec::new();

        for second in (0..seconds).step_by(600).take_while(|second| used_at(*second) < CAPACITY) {
            let now = Timestamp::from_second((start + second) as i64).unwrap();
            let used = used_at(second) + draw(seed, second, 0..20 << 20);
            trend.record(used, now);

            let was_firing = transitions.len() % 2 == 1;
            let forecast = trend.forecast(CAPACITY.saturating_sub(used), was_firing, now);
            if forecast.is_some_and(|forecast| forecast.is_alarming) != was_firing {
                transitions.push(second);
            }
        }
        transitions
    }

    /// The size of a file that grows to `size` during `rise`, and is deleted after `life`, once in each `period`.
    fn tooth(second: u64, size: u64, [rise, life, period]: [u64; 3]) -> u64 {
        let age = second % period;
        if age < life { size * age.min(rise) / rise } else { 0 }
    }

    #[test]
    fn steady_growth_fires_once_about_a_week_ahead() {
        for seed in SEEDS {
            let full_at = draw(seed, 1, 15 * DAY..40 * DAY);
            let backup = draw(seed, 2, 0..2 * GIB);
            let used_at =
                |second| 50 * GIB + 50 * GIB / full_at * second + tooth(second, backup, [HOUR, 2 * HOUR, DAY]);

            let found = transitions(seed, full_at, used_at);
            assert_eq!(found.len(), 1, "seed {seed}: {found:?}");
            assert!((6 * DAY..9 * DAY).contains(&(full_at - found[0])), "seed {seed}: {found:?} of {full_at}");
        }
    }

    #[test]
    fn uneven_growth_on_working_days_does_not_flap() {
        for seed in SEEDS {
            let of_day = |day: u64| if day % 7 < 5 { draw(seed, 100 + day, 3 * GIB / 2..5 * GIB / 2) } else { 0 };
            let used_at = |second: u64| {
                let today = tooth(second, of_day(second / DAY), [8 * HOUR, DAY, DAY]);
                50 * GIB + (0..second / DAY).map(of_day).sum::<u64>() + today
            };

            let found = transitions(seed, 60 * DAY, used_at);
            assert_eq!(found.len(), 1, "seed {seed}: {found:?}");
            assert!(used_at(found[0] + 3 * DAY) < CAPACITY, "seed {seed}: it fires days ahead");
        }
    }

    #[test]
    fn sudden_fast_growth_fires_hours_ahead() {
        for seed in SEEDS {
            let onset = draw(seed, 1, DAY..10 * DAY);
            let used_at = |second: u64| 40 * GIB + 60 * GIB / DAY * second.saturating_sub(onset);

            let found = transitions(seed, onset + DAY, used_at);
            assert_eq!(found.len(), 1, "seed {seed}: {found:?}");
            assert!(onset + DAY - found[0] > 6 * HOUR, "seed {seed}");
        }
    }

    #[test]
    fn a_single_step_never_fires() {
        for seed in SEEDS {
            let begin = draw(seed, 1, 0..8 * DAY);
            let duration = draw(seed, 2, 1..HOUR);
            let used_at = |second: u64| 20 * GIB + 58 * GIB * second.saturating_sub(begin).min(duration) / duration;

            assert_eq!(transitions(seed, 16 * DAY, used_at), [0_u64; 0], "seed {seed}");
        }
    }

    #[test]
    fn backups_and_rotated_logs_never_fire() {
        for seed in SEEDS {
            let rise = draw(seed, 1, 600..3 * HOUR);
            let size = draw(seed, 2, GIB..10 * GIB);
            let shapes = [[rise, 2 * rise, DAY], [rise, DAY, DAY], [HOUR; 3], [DAY; 3], [7 * DAY; 3]];

            for shape in shapes {
                let used_at = |second| 70 * GIB + tooth(second, size, shape);
                assert_eq!(transitions(seed, 22 * DAY, used_at), [0_u64; 0], "seed {seed}: {shape:?}");
            }
        }
    }

    #[test]
    fn the_alert_ends_as_soon_as_enough_is_deleted() {
        let used_at = |second: u64| 50 * GIB + 3 * GIB / DAY * second - if second >= 12 * DAY { 40 * GIB } else { 0 };
        let found = transitions(1, 16 * DAY, used_at);

        assert!(matches!(found[..], [start, end] if start < 10 * DAY && end == 12 * DAY), "{found:?}");
    }

    #[test]
    fn the_growth_is_unknown_at_first_and_after_the_clock_was_set_back() {
        let at = |hour: u64| Timestamp::from_second(((480_000 + hour) * HOUR) as i64).unwrap();
        let mut trend = DiskTrend::default();
        for hour in 0..5 {
            trend.record(hour * GIB, at(1000 + hour));
            assert_eq!(trend.forecast(48 * GIB, false, at(1000 + hour)), None);
        }

        let expected = DiskForecast { bytes_per_day: 24 * GIB, seconds_until_full: Some(2 * DAY), is_alarming: false };
        assert_eq!(trend.forecast(48 * GIB, false, at(1005)), Some(expected));

        trend.record(GIB, at(0));
        assert_eq!(trend.forecast(48 * GIB, false, at(1005)), None);
    }
}
