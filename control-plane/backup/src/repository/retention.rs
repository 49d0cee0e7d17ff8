//! How many backups of a series stay, and how far back they reach.
//!
//! A tier keeps the newest backup of each of its last so many hours, days or weeks that have one. Periods without a
//! backup do not count, so neither a pause nor a wrong clock lets backups expire.

use std::collections::BTreeSet;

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
        let mut kept: BTreeSet<&str> = backups.iter().take(self.last).map(|backup| &*backup.id).collect();
        for (count, seconds) in [(self.hourly, HOUR), (self.daily, DAY), (self.weekly, WEEK)] {
            let period = |backup: &BackupManifest| (backup.taken.as_second() + SINCE_MONDAY).div_euclid(seconds);
            let mut periods = BTreeSet::new();
            let newest = backups.iter().filter(|backup| periods.insert(period(backup)));
            kept.extend(newest.take(count).map(|backup| &*backup.id));
        }
        kept
    }
}
