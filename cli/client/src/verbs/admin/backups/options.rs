//! The flags that `copepod backup` and `copepod backup schedule` share.

use std::time::Duration;

use clap::{Args, value_parser};
use copepod_api::time::parse_duration_flag;

pub(super) const KEEP_DEFAULT: u32 = 14;

/// A new schedule keeps every backup of three days, so that a mistake on Friday can be undone on Monday.
pub(super) const KEEP_SECONDS_DEFAULT: u32 = 3 * 24 * 3600;

/// The schema stores the period as a 32-bit integer.
const KEEP_PERIOD_MAX: Duration = Duration::from_hours(10_000 * 24);

/// Hourly, daily and weekly. However often a schedule runs, it reaches back six to seven weeks.
pub(super) const TIERS_DEFAULT: [u32; 3] = [24, 7, 8];

/// Each of a namespace's hooks may take an hour, and nobody waits a day for a backup.
const HOOK_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

/// A value of `--keep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepValue {
    Count(u32),
    Seconds(u32),
}

impl KeepValue {
    pub fn parse(text: &str) -> Result<KeepValue, String> {
        if text.bytes().all(|byte| byte.is_ascii_digit()) {
            return text.parse().map(KeepValue::Count).map_err(|error| error.to_string());
        }

        let period = parse_duration_flag(text).map_err(|error| format!("{error}; a bare number counts backups"))?;
        if period > KEEP_PERIOD_MAX {
            return Err("the duration must be at most 10000d".to_owned());
        }
        Ok(KeepValue::Seconds(period.as_secs() as u32))
    }

    /// Parses the flag of a manual backup, which deletes at once what it does not keep. restic reads `m` as months, and
    /// has no seconds.
    pub fn parse_positive(text: &str) -> Result<KeepValue, String> {
        match KeepValue::parse(text)? {
            KeepValue::Count(0) | KeepValue::Seconds(0) => Err("it must be at least 1, or 1s".to_owned()),
            _ if text.contains('m') && !text.contains('s') => {
                Err("m could mean minutes or months; use d, h or s, as in 180d".to_owned())
            }
            value => Ok(value),
        }
    }

    /// Returns the largest number among the flags.
    pub fn count_of(values: &[KeepValue]) -> Option<u32> {
        values.iter().filter_map(|value| if let KeepValue::Count(count) = value { Some(*count) } else { None }).max()
    }

    /// Returns the longest duration among the flags.
    pub fn seconds_of(values: &[KeepValue]) -> Option<u32> {
        values.iter().filter_map(|value| if let KeepValue::Seconds(time) = value { Some(*time) } else { None }).max()
    }
}

#[derive(Args, Default)]
pub struct BackupOptionArgs {
    /// Also keep N hourly backups: the latest of each hour, skipping hours without a backup
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=100_000))]
    pub keep_hourly: Option<u32>,
    /// Also keep N daily backups: the latest of each day, skipping days without a backup
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=100_000))]
    pub keep_daily: Option<u32>,
    /// Also keep N weekly backups: the latest of each week, skipping weeks without a backup
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=100_000))]
    pub keep_weekly: Option<u32>,
    /// Do not back up pushed images with the volumes
    #[arg(long)]
    pub no_images: bool,
    /// Do not back up the paths of nodes that Compose services write to
    #[arg(long)]
    pub no_host_paths: bool,
    /// Total time limit for a namespace's backup hooks in each backup [default: 10m for a schedule, otherwise no limit]
    #[arg(long, value_name = "DURATION", value_parser = hook_timeout)]
    pub hook_timeout: Option<Duration>,
}

impl BackupOptionArgs {
    pub fn has_tiers(&self) -> bool {
        self.tiers_or([0; 3]) != [0; 3]
    }

    /// Returns how many recent backups a manual backup keeps, and its tiers, or `None` if it keeps all.
    ///
    /// A tier without `--keep` adds to the defaults of a schedule. Alone, a weekly tier would delete yesterday's backup.
    pub fn manual_retention(&self, keep: &[KeepValue]) -> Option<(u32, [u32; 3])> {
        if keep.is_empty() {
            return self.has_tiers().then(|| (KEEP_DEFAULT, self.tiers_or(TIERS_DEFAULT)));
        }
        Some((KeepValue::count_of(keep).unwrap_or(1), self.tiers_or([0; 3])))
    }

    fn tiers_or(&self, [hourly, daily, weekly]: [u32; 3]) -> [u32; 3] {
        [self.keep_hourly.unwrap_or(hourly), self.keep_daily.unwrap_or(daily), self.keep_weekly.unwrap_or(weekly)]
    }
}

fn hook_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration_flag(text)?;
    let is_allowed = (Duration::from_secs(1)..=HOOK_TIMEOUT_MAX).contains(&timeout);
    if is_allowed { Ok(timeout) } else { Err("it must be between 1s and 24h".to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tier_alone_does_not_delete_the_recent_manual_backups() {
        let weekly = BackupOptionArgs { keep_weekly: Some(52), ..BackupOptionArgs::default() };

        assert_eq!(weekly.manual_retention(&[]), Some((14, [24, 7, 52])));
        assert_eq!(weekly.manual_retention(&[KeepValue::Count(3)]), Some((3, [0, 0, 52])));
        assert_eq!(BackupOptionArgs::default().manual_retention(&[]), None);
    }

    #[test]
    fn keep_takes_a_number_or_a_duration() {
        assert_eq!(KeepValue::parse("14"), Ok(KeepValue::Count(14)));
        assert_eq!(KeepValue::parse("1d12h"), Ok(KeepValue::Seconds(36 * 3600)));
        for text in ["", "-1", "4294967296", "3 days", "-3d", "99999d", "0", "0s", "6m", "1.5m", "6m1d"] {
            assert!(KeepValue::parse_positive(text).is_err(), "{text}");
        }
    }
}
