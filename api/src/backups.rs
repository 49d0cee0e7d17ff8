//! What clients and servers share of backups: the spec of a BackupSchedule, and which PVCs need a backup.

mod access;
mod coverage;
pub mod host_data;
mod listing;
mod proposal;
mod restores;
mod selector;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::{
    access::{RepositoryAccess, S3_SCHEME, S3AddressingStyle, S3Settings, amazon_endpoint},
    coverage::BackupCoverage,
    listing::{
        BackupFileEntry, BackupFileKind, BackupFileList, ClaimBackup, VolumeBackupList, VolumeBackupQuery,
        VolumeBackupRoute, VolumeRestoreParameters,
    },
    proposal::{
        CheckedSchedule, INVALID_SEAL_REASON, MissingS3Setting, RepositoryAccessChanges, S3Credentials,
        SCHEDULE_CHECK_PATH, ScheduleProposal,
    },
    restores::{REHEARSAL_ANNOTATION, REHEARSAL_NOTICE, RESTORES_ANNOTATION, RESTORES_NAMESPACE, last_restore_time},
    selector::ClaimSelector,
};
use crate::{
    Timestamp,
    time::{self, cron::Schedule},
};

/// On a PVC, with the value `BACKUP_NOT_NEEDED`: it is intended that no backup has its data.
pub const BACKUP_ANNOTATION: &str = "copepod.io/backup";
pub const BACKUP_NOT_NEEDED: &str = "not-needed";

/// The condition of a BackupSchedule that says whether its repository would survive the cluster's machines.
pub const OFF_MACHINE_CONDITION: &str = "OffMachine";

/// The condition that a BackupSchedule has while backups in its repository are known to be damaged.
pub const REPOSITORY_DAMAGED_CONDITION: &str = "RepositoryDamaged";

/// On a BackupSchedule, with the value `"true"`: an administrator has chosen to leave its backups unencrypted.
pub const NO_PASSWORD_ANNOTATION: &str = "copepod.io/no-password";

/// The refusal of a new backup file, repository or schedule that has neither a password nor `--no-password`.
pub const PASSWORD_NEEDED: &str = "a backup contains the cluster's CA key and all Secrets, so it needs a password";
pub const PASSWORD_ADVICE: &str = "create one with `openssl rand -hex 32 > ~/backup-password`, keep a copy elsewhere, \
                                   and add --password-file ~/backup-password; or add --no-password to skip encryption";

/// The destination that hints suggest.
pub const SUGGESTED_DESTINATION: &str = "s3://BUCKET/PREFIX --password-file FILE";

/// The reason of a node's condition `Ready` from a restore of the state until its agent connects.
pub const NOT_CONNECTED_SINCE_RESTORE: &str = "NotConnectedSinceRestore";

/// Whether a PVC has data that outlives its pods, and that nobody has declared dispensable.
pub fn needs_backup(claim: &Value) -> bool {
    let metadata = &claim["metadata"];
    let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
    claim["status"]["phase"] == "Bound"
        && metadata["deletionTimestamp"].is_null()
        && metadata["annotations"][BACKUP_ANNOTATION] != BACKUP_NOT_NEEDED
        && !owners.any(|owner| owner["controller"] == true && owner["kind"] == "Pod")
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupScheduleSpec {
    pub schedule: String,
    pub time_zone: String,
    pub destination: String,
    /// Empty for the state alone.
    pub volumes: String,
    pub keep: u32,
    pub suspend: bool,
    pub sealed: String,
    #[serde(flatten)]
    pub options: BackupScheduleOptions,
}

/// The fields that a stored spec may omit. Its seal covers them only if one of them differs from its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupScheduleOptions {
    /// All backups of this period are kept too.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_seconds: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub keep_hourly: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub keep_daily: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub keep_weekly: u32,
    /// Whether the pushed images that are in use are saved.
    #[serde(skip_serializing_if = "is_default")]
    pub images: bool,
    /// For all hooks of one namespace in one backup; zero for no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub hook_timeout_seconds: u32,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl BackupScheduleOptions {
    pub fn are_used(&self) -> bool {
        !is_default(self)
    }

    pub fn hook_timeout(&self) -> Option<Duration> {
        (self.hook_timeout_seconds > 0).then(|| Duration::from_secs(self.hook_timeout_seconds.into()))
    }
}

impl BackupScheduleSpec {
    /// The first time after `after`.
    pub fn next(&self, after: Timestamp) -> Result<Timestamp, String> {
        let zone = time::zone(&self.time_zone).map_err(|error| format!("timeZone: {error}"))?;
        let schedule = Schedule::parse_stored(&self.schedule).map_err(|error| format!("schedule: {error}"))?;
        schedule.next(after, &zone).ok_or_else(|| format!("schedule: {:?} never matches", self.schedule))
    }

    pub fn selector(&self) -> Result<Option<ClaimSelector>, String> {
        let selector = (!self.volumes.is_empty()).then(|| ClaimSelector::parse(&self.volumes, None));
        selector.transpose().map_err(|error| format!("volumes: {error}"))
    }

    pub fn check(&self, now: Timestamp) -> Result<(), String> {
        if !self.destination.starts_with('/') && !self.destination.starts_with(S3_SCHEME) {
            return Err("destination: expected s3://BUCKET/PREFIX, or an absolute path on the servers".into());
        }
        self.next(now).and_then(|_| self.selector()).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn options_are_stored_only_if_they_are_set() {
        let stored = json!({
            "schedule": "@daily", "timeZone": "UTC", "destination": "/b", "volumes": "", "keep": 14, "suspend": false,
            "sealed": "s",
        });
        let mut spec: BackupScheduleSpec = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(spec), stored);
        assert_eq!(spec.check(Timestamp::UNIX_EPOCH), Ok(()));
        spec.options.keep_daily = 7;
        assert_eq!(json!(spec)["keepDaily"], 7);
    }
}
