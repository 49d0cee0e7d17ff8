//! Derives the spec of a BackupSchedule from flags. What they omit keeps its stored value, or gets its default.

use clap::Args;
use copepod_api::backups::{BackupScheduleOptions, BackupScheduleSpec, SUGGESTED_DESTINATION};

use super::options::{BackupOptionArgs, KEEP_DEFAULT, KEEP_SECONDS_DEFAULT, KeepValue, TIERS_DEFAULT};
use crate::error::{CliError, CliResult};

/// Enough to dump a database of some gigabytes.
const HOOK_TIMEOUT_SECONDS_DEFAULT: u32 = 600;

#[derive(Args)]
pub(super) struct ScheduleSpecArgs {
    /// Backup repository: s3://BUCKET/PREFIX, or a network share mounted on every server. Required for a new schedule.
    /// If you omit it in an update, the AWS_* variables are ignored
    pub destination: Option<String>,
    /// Schedule in cron format. The first backup starts immediately [default: @daily]
    #[arg(long)]
    cron: Option<String>,
    /// Time zone for --cron [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// PVCs to back up: `all`, a selector such as app=db or metadata.name=data, or `none` to back up only the cluster
    /// state [default: all]
    #[arg(long, value_name = "SELECTOR")]
    volumes: Option<String>,
    /// Number of recent backups to keep (0 keeps all), or a duration such as 3d for which every backup is kept (0s for
    /// none). Repeat the flag to set both. The last good backup of each PVC is also kept. In an update, each --keep flag
    /// changes only its own setting [default for a new schedule: 14 and 3d, or only N with --keep N; plus 24 hourly,
    /// 7 daily and 8 weekly backups]
    #[arg(long, value_name = "N|DURATION", value_parser = KeepValue::parse)]
    keep: Vec<KeepValue>,
    #[command(flatten)]
    pub options: BackupOptionArgs,
    /// Back up pushed images, reversing an earlier --no-images
    #[arg(long, conflicts_with = "no_images")]
    images: bool,
    /// Back up the paths of nodes that Compose services write to. A new schedule does so by default
    #[arg(long, conflicts_with = "no_host_paths")]
    host_paths: bool,
}

impl ScheduleSpecArgs {
    /// Returns the spec of a new schedule.
    pub fn create(&self, namespace: Option<&str>) -> CliResult<BackupScheduleSpec> {
        self.update(&self.defaults(namespace)?, namespace)
    }

    /// Returns the spec that replaces one which anybody may have edited. It keeps only a longer retention and
    /// `suspend`, which the seal does not cover.
    pub fn replace(&self, untrusted: &BackupScheduleSpec, namespace: Option<&str>) -> CliResult<BackupScheduleSpec> {
        let mut defaults = self.defaults(namespace)?;
        defaults.suspend = untrusted.suspend;
        defaults.keep = if untrusted.keep == 0 { 0 } else { untrusted.keep.max(KEEP_DEFAULT) };
        defaults.options.keep_seconds = defaults.options.keep_seconds.max(untrusted.options.keep_seconds);
        set_tiers(&mut defaults, std::array::from_fn(|tier| tiers(untrusted)[tier].max(TIERS_DEFAULT[tier])));
        self.update(&defaults, namespace)
    }

    /// Returns `stored` with the given flags applied.
    pub fn update(&self, stored: &BackupScheduleSpec, namespace: Option<&str>) -> CliResult<BackupScheduleSpec> {
        let mut spec = stored.clone();
        spec.destination = self.destination.clone().unwrap_or(spec.destination);
        spec.schedule = self.cron.clone().unwrap_or(spec.schedule);
        spec.time_zone = self.time_zone.clone().unwrap_or(spec.time_zone);
        spec.volumes = self.volumes(&stored.volumes, namespace)?;
        spec.keep = KeepValue::count_of(&self.keep).unwrap_or(spec.keep);
        spec.options = self.options(stored, !spec.volumes.is_empty());

        if spec.destination.is_empty() {
            return Err(CliError::new("there is no such schedule, and a new one needs a destination")
                .hint(format!("add {SUGGESTED_DESTINATION}, or see `copepod get backupschedules`")));
        }
        if spec.keep == 0 && (self.options.has_tiers() || self.has_period()) {
            return Err(CliError::new("--keep 0 keeps all backups, so the other --keep flags would have no effect")
                .hint("omit them, or set --keep to 1 or more"));
        }
        Ok(spec)
    }

    /// Returns whether the user has chosen the retention for the destination, in this command or in the stored schedule.
    /// Otherwise it may delete backups that a previous schedule with the same name has kept there.
    pub fn has_chosen_retention(&self, stored: Option<&BackupScheduleSpec>) -> bool {
        let keeps_destination = |stored: &BackupScheduleSpec| {
            let wanted = self.destination.as_ref().unwrap_or(&stored.destination);
            wanted.trim_end_matches('/') == stored.destination.trim_end_matches('/')
        };
        self.has_keep_flag() || stored.is_some_and(keeps_destination)
    }

    /// Returns whether the schedule saves host paths from now on, or `None` if that stays as it is. A schedule that has
    /// never saved them must not start to upload terabytes unasked.
    pub fn host_paths(&self, is_new: bool) -> Option<bool> {
        (is_new || self.host_paths || self.options.no_host_paths).then_some(!self.options.no_host_paths)
    }

    /// Returns whether the flags ask to keep every backup of a period.
    pub fn has_period(&self) -> bool {
        KeepValue::seconds_of(&self.keep).is_some_and(|seconds| seconds > 0)
    }

    fn defaults(&self, namespace: Option<&str>) -> CliResult<BackupScheduleSpec> {
        let [keep_hourly, keep_daily, keep_weekly] = TIERS_DEFAULT;
        let options = BackupScheduleOptions {
            // Whoever limits the number of backups must not get hundreds more.
            keep_seconds: if KeepValue::count_of(&self.keep).is_some() { 0 } else { KEEP_SECONDS_DEFAULT },
            keep_hourly,
            keep_daily,
            keep_weekly,
            images: true,
            hook_timeout_seconds: HOOK_TIMEOUT_SECONDS_DEFAULT,
        };
        Ok(BackupScheduleSpec {
            schedule: "@daily".to_owned(),
            time_zone: "UTC".to_owned(),
            volumes: volumes_field("all", namespace)?,
            keep: KEEP_DEFAULT,
            options,
            ..BackupScheduleSpec::default()
        })
    }

    fn has_keep_flag(&self) -> bool {
        !self.keep.is_empty() || self.options.has_tiers()
    }

    fn volumes(&self, stored: &str, namespace: Option<&str>) -> CliResult<String> {
        if let Some(volumes) = &self.volumes {
            return volumes_field(volumes, namespace);
        }
        if namespace.is_some() && stored.split(',').next() != Some(&volumes_field("all", namespace)?) {
            return Err(CliError::new("--namespace would change which volumes the schedule saves")
                .hint("omit it, or add --volumes"));
        }
        Ok(stored.to_owned())
    }

    fn options(&self, stored: &BackupScheduleSpec, has_volumes: bool) -> BackupScheduleOptions {
        let flags = &self.options;

        // A stored schedule may have no options at all. Nobody has chosen that, nor images for a schedule without volumes.
        let mut options = stored.options.clone();
        if !options.are_used() {
            options.images = true;
            options.hook_timeout_seconds = HOOK_TIMEOUT_SECONDS_DEFAULT;
        }
        let wants_images = self.images || options.images || stored.volumes.is_empty();

        BackupScheduleOptions {
            keep_seconds: KeepValue::seconds_of(&self.keep).unwrap_or(options.keep_seconds),
            keep_hourly: flags.keep_hourly.unwrap_or(options.keep_hourly),
            keep_daily: flags.keep_daily.unwrap_or(options.keep_daily),
            keep_weekly: flags.keep_weekly.unwrap_or(options.keep_weekly),
            images: has_volumes && wants_images && !flags.no_images,
            hook_timeout_seconds: flags.hook_timeout.map_or(options.hook_timeout_seconds, |it| it.as_secs() as u32),
        }
    }
}

/// Returns the numbers of hourly, daily and weekly backups.
pub(super) fn tiers(spec: &BackupScheduleSpec) -> [u32; 3] {
    [spec.options.keep_hourly, spec.options.keep_daily, spec.options.keep_weekly]
}

fn set_tiers(spec: &mut BackupScheduleSpec, tiers: [u32; 3]) {
    [spec.options.keep_hourly, spec.options.keep_daily, spec.options.keep_weekly] = tiers;
}

/// Returns `--volumes` as a spec stores it, which is empty for `none`.
fn volumes_field(volumes: &str, namespace: Option<&str>) -> CliResult<String> {
    Ok(super::selector(Some(volumes), namespace)?.map(|it| it.as_str().to_owned()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};
    use serde_json::json;

    use super::*;

    fn flags(text: &str) -> ScheduleSpecArgs {
        let command = ScheduleSpecArgs::augment_args(Command::new("schedule").no_binary_name(true));
        ScheduleSpecArgs::from_arg_matches(&command.try_get_matches_from(text.split_whitespace()).unwrap()).unwrap()
    }

    #[test]
    fn a_keep_flag_changes_only_its_own_tier_of_a_new_schedule() {
        for (text, expected) in [
            ("/b", Some((14, [24, 7, 8]))),
            ("/b --keep 3", Some((3, [24, 7, 8]))),
            ("/b --keep 3 --keep-hourly 0 --keep-daily 0 --keep-weekly 0", Some((3, [0, 0, 0]))),
            ("/b --keep-daily 30", Some((14, [24, 30, 8]))),
            ("/b --keep 0 --keep-daily 30", None),
            ("--keep 3", None),
        ] {
            assert_eq!(flags(text).create(None).ok().map(|it| (it.keep, tiers(&it))), expected, "{text}");
        }
    }

    #[test]
    fn only_a_new_schedule_without_a_number_gets_a_period_unasked() {
        const DAY: u32 = 24 * 3600;
        let with_period = flags("/b").create(None).unwrap();
        let without = flags("/b --keep 5").create(None).unwrap();

        for (text, stored, expected) in [
            ("/b", None, Some((14, 3 * DAY))),
            ("/b --keep 5", None, Some((5, 0))),
            ("/b --keep 7d", None, Some((14, 7 * DAY))),
            ("/b --keep 5 --keep 7d", None, Some((5, 7 * DAY))),
            ("/b --keep 0 --keep 7d", None, None),
            ("/b --cron @hourly", Some(&without), Some((5, 0))),
            ("--keep 1d", Some(&without), Some((5, DAY))),
            ("--keep 30", Some(&with_period), Some((30, 3 * DAY))),
            ("--keep 0s", Some(&with_period), Some((14, 0))),
        ] {
            let spec = match stored {
                Some(stored) => flags(text).update(stored, None),
                None => flags(text).create(None),
            };
            assert_eq!(spec.ok().map(|it| (it.keep, it.options.keep_seconds)), expected, "{text}");
        }
    }

    #[test]
    fn only_a_new_schedule_saves_host_paths_unasked() {
        for (text, is_new, expected) in [
            ("/b", true, Some(true)),
            ("/b --no-host-paths", true, Some(false)),
            ("/b --keep 3", false, None),
            ("--host-paths", false, Some(true)),
            ("--no-host-paths", false, Some(false)),
        ] {
            assert_eq!(flags(text).host_paths(is_new), expected, "{text}");
        }
    }

    #[test]
    fn a_retention_is_chosen_by_a_flag_or_by_the_schedule_of_the_same_destination() {
        let stored = flags("/b").create(None).unwrap();

        for (text, stored, is_chosen) in [
            ("/b", None, false),
            ("/b --keep 3", None, true),
            ("/b --keep-daily 3", None, true),
            ("/b/", Some(&stored), true),
            ("--cron @hourly", Some(&stored), true),
            ("/c", Some(&stored), false),
        ] {
            assert_eq!(flags(text).has_chosen_retention(stored), is_chosen, "{text}");
        }
    }

    #[test]
    fn an_update_of_a_schedule_changes_only_the_given_flag() {
        let all =
            "/b --cron @hourly --time-zone CET --volumes app=db --keep 5 --keep-daily 9 --no-images --hook-timeout 7s";
        let stored = BackupScheduleSpec { suspend: true, ..flags(all).create(None).unwrap() };

        for (text, field, value) in [
            ("/c", "destination", json!("/c")),
            ("--cron @daily", "schedule", json!("@daily")),
            ("--volumes all", "volumes", json!("all")),
            ("--keep 0", "keep", json!(0)),
            ("--keep-weekly 52", "keepWeekly", json!(52)),
            ("--keep-daily 0", "keepDaily", json!(0)),
            ("--images", "images", json!(true)),
        ] {
            let mut expected = json!(stored);
            expected[field] = value;
            assert_eq!(flags(text).update(&stored, None).unwrap(), serde_json::from_value(expected).unwrap());
        }
        assert!(flags("").update(&stored, Some("shop")).is_err());

        let replaced = flags("/b").replace(&stored, None).unwrap();
        assert_eq!((replaced.keep, tiers(&replaced), &*replaced.volumes), (14, [24, 9, 8], "all"));
        assert!(replaced.suspend);
    }
}
