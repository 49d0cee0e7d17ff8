//! `copepod backup schedule`: makes or changes a BackupSchedule, with the seal that only administrators get.

use clap::Args;
use copepod_api::{
    ClusterLevel,
    backups::{BackupScheduleOptions, BackupScheduleSpec},
};
use kube_core::params::{Patch, PatchParams};
use serde_json::json;

use super::{
    options::{BackupOptionArgs, cluster_level},
    repository::RepositoryArgs,
};
use crate::{
    client::{Api, Client, Global, connect},
    error::{CliError, CliResult, refused},
};

const KEEP_DEFAULT: u32 = 14;

/// Hourly, daily and weekly. However often a schedule runs, it reaches back about two months with at most 53 backups.
const TIERS_DEFAULT: [u32; 3] = [24, 7, 8];

/// Enough to dump a database of some gigabytes.
const HOOK_TIMEOUT_SECONDS_DEFAULT: u32 = 600;

#[derive(Args)]
pub struct ScheduleArgs {
    /// The name of the BackupSchedule
    name: String,
    /// s3://BUCKET/PREFIX, or a directory that every server has mounted
    destination: String,
    /// When to take backups, in CronJob syntax; the first is taken at once
    #[arg(long, default_value = "@daily")]
    cron: String,
    /// The time zone of --cron
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    time_zone: String,
    /// The PVCs whose data is saved: all, a label selector such as app=db or metadata.name=data, or none for the state alone
    #[arg(long, value_name = "SELECTOR", default_value = "all")]
    volumes: String,
    /// How many of the newest backups to keep, besides the last good copy of every PVC; 0 keeps all [default without any --keep flag: 14, and 24 hourly, 7 daily and 8 weekly]
    #[arg(long, value_name = "N")]
    keep: Option<u32>,
    #[command(flatten)]
    options: BackupOptionArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
}

fn schedules(client: &Client) -> Api<'_> {
    client.custom_api(["copepod.io", "v1", "BackupSchedule", "backupschedules"], None)
}

pub async fn run(wanted: ScheduleArgs, global: &Global) -> CliResult {
    let ScheduleArgs { name, destination, cron, time_zone, volumes, keep, options, repository } = wanted;
    let volumes = super::selector(Some(&volumes), global)?.map(|it| it.as_str().to_owned()).unwrap_or_default();
    let access = repository.access(&destination)?;
    let client = connect(global).await?;
    let level = cluster_level(&client).await?;
    let (keep, options) = with_defaults(keep, &options, !volumes.is_empty(), level)?;
    let mut spec =
        BackupScheduleSpec { schedule: cron, time_zone, destination, volumes, keep, options, ..Default::default() };
    let unsealed = json!({"name": name, "spec": spec, "access": access});
    let seal =
        client.post("/copepod/v1/backup-schedules/seal", &unsealed).await?.map_err(|status| match status.code() {
            404 => CliError::new("the server does not support backup schedules; upgrade it"),
            _ => refused(&status),
        })?;
    spec.sealed = seal["sealed"].as_str().unwrap_or_default().to_owned();
    let schedule =
        json!({"apiVersion": "copepod.io/v1", "kind": "BackupSchedule", "metadata": {"name": name}, "spec": spec});
    schedules(&client).patch(&name, &PatchParams::apply("copepod-backup").force(), &Patch::Apply(&schedule)).await??;
    if access.s3.is_some_and(|s3| s3.session_token.is_some()) {
        eprintln!(
            "warning: AWS_SESSION_TOKEN expires, usually within hours, and the schedule cannot renew it; its backups \
             will then fail. Run this command again with long-term credentials."
        );
    }
    if level < BackupScheduleOptions::LEVEL {
        eprintln!(
            "warning: at cluster level {level}, a schedule has no images, retention tiers or hook timeout; run this \
             command again after `copepod upgrade finalize`"
        );
    }
    println!("backupschedule/{name} is taking its first backup; see `copepod get backupschedules` for the result");
    println!("  it saves {}", contents(&spec));
    Ok(())
}

pub async fn resume(name: &str, global: &Global) -> CliResult {
    schedules(&connect(global).await?).merge(name, &json!({"spec": {"suspend": false}})).await??;
    println!("backupschedule/{name} resumed");
    Ok(())
}

/// `keep` and the options of a spec. A cluster of an earlier level goes without the defaults, and refuses the flags.
fn with_defaults(
    keep: Option<u32>,
    flags: &BackupOptionArgs,
    has_volumes: bool,
    level: ClusterLevel,
) -> CliResult<(u32, BackupScheduleOptions)> {
    let (keep, [keep_hourly, keep_daily, keep_weekly]) = match (keep, flags.has_tiers()) {
        (None, false) => (KEEP_DEFAULT, TIERS_DEFAULT),
        (Some(0), true) => {
            return Err(CliError::new("--keep 0 keeps all backups").hint("omit it, or the other --keep flags"));
        }
        (keep, _) => (keep.unwrap_or(1), flags.tiers()),
    };
    if flags.has_tiers() || flags.hook_timeout.is_some() {
        let what = if flags.has_tiers() { "a retention tier" } else { "--hook-timeout" };
        level.require(BackupScheduleOptions::LEVEL, what).map_err(CliError::new)?;
    }
    if level < BackupScheduleOptions::LEVEL {
        return Ok((keep, BackupScheduleOptions::default()));
    }
    let hook_timeout_seconds = flags.hook_timeout.map_or(HOOK_TIMEOUT_SECONDS_DEFAULT, |it| it.as_secs() as u32);
    let images = has_volumes && !flags.no_images;
    Ok((keep, BackupScheduleOptions { keep_hourly, keep_daily, keep_weekly, images, hook_timeout_seconds }))
}

fn contents(spec: &BackupScheduleSpec) -> String {
    let volumes = match spec.volumes.as_str() {
        "" => return "the state, and no volume".to_owned(),
        "all" => "all volumes".to_owned(),
        selector => format!("the volumes that match {selector}"),
    };
    match spec.options.images {
        true => format!("the state, {volumes}, and the pushed images in use"),
        false => format!("the state and {volumes}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_of_retention_replaces_the_defaults_and_is_never_dropped() {
        let retention = |keep: Option<u32>, keep_daily: Option<u32>, level: ClusterLevel| {
            let flags = BackupOptionArgs { keep_daily, ..BackupOptionArgs::default() };
            let (keep, options) = with_defaults(keep, &flags, true, level).ok()?;
            Some([keep, options.keep_hourly, options.keep_daily, options.keep_weekly])
        };
        assert_eq!(retention(None, None, ClusterLevel::THREE), Some([14, 24, 7, 8]));
        assert_eq!(retention(Some(3), None, ClusterLevel::THREE), Some([3, 0, 0, 0]));
        assert_eq!(retention(None, Some(30), ClusterLevel::THREE), Some([1, 0, 30, 0]));
        assert_eq!(retention(Some(0), Some(30), ClusterLevel::THREE), None);
        assert_eq!(retention(None, None, ClusterLevel::TWO), Some([14, 0, 0, 0]));
        assert_eq!(retention(None, Some(30), ClusterLevel::TWO), None);
    }
}
