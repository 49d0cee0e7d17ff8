//! The flags that `copepod backup` and `copepod backup schedule` share.

use std::time::Duration;

use clap::{Args, value_parser};
use copepod_api::time::parse_duration_flag;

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
    /// Hourly, daily and weekly.
    pub fn tiers(&self) -> [u32; 3] {
        [self.keep_hourly, self.keep_daily, self.keep_weekly].map(Option::unwrap_or_default)
    }

    pub fn has_tiers(&self) -> bool {
        self.tiers() != [0; 3]
    }
}

fn hook_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration_flag(text)?;
    let is_allowed = (Duration::from_secs(1)..=HOOK_TIMEOUT_MAX).contains(&timeout);
    if is_allowed { Ok(timeout) } else { Err("it must be between 1s and 24h".to_owned()) }
}
