//! How many backups of a series stay, and how far back they reach.
//!
//! A tier keeps the newest backup of each of its last so many hours, days or weeks that have one. Periods without a
//! backup do not count, so neither a pause nor a wrong clock lets backups expire. For the same reason, the period in
//! which all backups are kept is measured from one backup to the next, and a gap counts as at most a day.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::Timestamp;

use super::BackupManifest;

const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const WEEK: i64 = 7 * DAY;

/// Weeks begin on Monday, and 1970 began on a Thursday.
const SINCE_MONDAY: i64 = 3 * DAY;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupRetention {
    /// The newest, whatever their times.
    pub last: usize,
    /// Every backup of this period stays, and so does the one that has the data of its beginning.
    pub period: Duration,
    pub hourly: usize,
    pub daily: usize,
    pub weekly: usize,
}

impl BackupRetention {
    pub fn last(last: usize) -> BackupRetention {
        BackupRetention { last, ..BackupRetention::default() }
    }

    /// The ids of those that stay, of backups that come newest first.
    pub(super) fn select<'a>(&self, backups: &[&'a BackupManifest]) -> BTreeSet<&'a str> {
        let n_recent = self.last.max(n_within(self.period, backups.iter().map(|backup| backup.taken)));
        let mut kept: BTreeSet<&str> = backups.iter().take(n_recent).map(|backup| &*backup.id).collect();
        for (count, seconds) in [(self.hourly, HOUR), (self.daily, DAY), (self.weekly, WEEK)] {
            let period = |backup: &BackupManifest| (backup.taken.as_second() + SINCE_MONDAY).div_euclid(seconds);
            let mut periods = BTreeSet::new();
            let newest = backups.iter().filter(|backup| periods.insert(period(backup)));
            kept.extend(newest.take(count).map(|backup| &*backup.id));
        }
        kept
    }
}

/// Returns how many backups are needed to restore any moment of the period. Their times come newest first.
fn n_within(period: Duration, times: impl Iterator<Item = Timestamp>) -> usize {
    let mut covered = Duration::ZERO;
    let mut newer: Option<Timestamp> = None;
    let mut n_backups = 0;
    for time in times {
        if covered >= period {
            break;
        }

        let gap_millis = newer.map_or(0, |newer| newer.as_millisecond() - time.as_millisecond());
        covered += Duration::from_millis(gap_millis.clamp(0, DAY * 1000).unsigned_abs());
        newer = Some(time);
        n_backups += 1;
    }
    n_backups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_reaches_back_to_its_beginning_despite_pauses_and_wrong_clocks() {
        let every = |seconds: i64| (0..2000).map(move |n| -n * seconds);
        let after = |first: i64| [first].into_iter().chain(every(300)).collect::<Vec<_>>();

        for (case, days, times, expected) in [
            ("every five minutes", 3, every(300).collect(), 865),
            ("nightly", 3, every(DAY).collect(), 4),
            ("no period", 0, every(300).collect(), 0),
            ("a young repository", 3, vec![600, 300, 0], 3),
            ("a pause or a clock that is a year ahead costs a day", 3, after(365 * DAY), 1 + 577),
            ("a clock that is behind costs nothing", 3, after(-365 * DAY), 1 + 865),
        ] {
            let times = times.into_iter().map(|second| Timestamp::from_second(second).unwrap());
            assert_eq!(n_within(Duration::from_hours(24 * days), times), expected, "{case}");
        }
    }
}
