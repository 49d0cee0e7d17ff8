//! The flags that `copepod backup` and `copepod backup schedule` share.

use std::time::Duration;

use clap::{Args, value_parser};
use copepod_api::time::parse_duration_flag;

pub(super) const KEEP_DEFAULT: u32 = 14;

/// Hourly, daily and weekly. However often a schedule runs, it reaches back six to seven weeks with at most 53 backups.
pub(super) const TIERS_DEFAULT: [u32; 3] = [24, 7, 8];

/// Each of a namespace's hooks may take an hour, and nobody waits a day for a backup.
const HOOK_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);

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
    pub fn manual_retention(&self, keep: Option<u32>) -> Option<(u32, [u32; 3])> {
        match keep {
            Some(keep) => Some((keep, self.tiers_or([0; 3]))),
            None => self.has_tiers().then(|| (KEEP_DEFAULT, self.tiers_or(TIERS_DEFAULT))),
        }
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

        assert_eq!(weekly.manual_retention(None), Some((14, [24, 7, 52])));
        assert_eq!(weekly.manual_retention(Some(3)), Some((3, [0, 0, 52])));
        assert_eq!(BackupOptionArgs::default().manual_retention(None), None);
    }
}
