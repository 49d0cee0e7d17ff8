//! Tries a new or changed schedule against its repository before the schedule is stored.

use std::io;

use copepod_api::{
    Gate, Key, Status, StatusResult, Timestamp,
    backups::{
        BackupScheduleSpec, CheckedSchedule, INVALID_SEAL_REASON, PASSWORD_ADVICE, PASSWORD_NEEDED, RepositoryAccess,
        ScheduleProposal,
    },
    resource::BACKUP_SCHEDULES,
};
use copepod_backup::{BackupCatalog, BackupDestination};
use copepod_store::View;
use tokio::runtime::Handle;

use super::{repositories, timing};
use crate::backups::{ClusterBackups, seal};

/// Somebody waits for the answer, so a request to the store is not retried for minutes.
const ATTEMPTS: u32 = 5;

/// Opens or creates the repository, and returns the seal and what the schedule would delete. It blocks.
pub(crate) fn check(backups: &ClusterBackups, proposal: ScheduleProposal) -> StatusResult<CheckedSchedule> {
    let ScheduleProposal { name, spec, base, access } = proposal;
    let view = backups.store.view();
    if view.is_rehearsal() {
        return Err(Status::bad_request("this cluster is a rehearsal, and runs no backup schedules"));
    }

    let current = view.object(&Key::new(BACKUP_SCHEDULES, "", name.as_str())).map(|schedule| schedule.value());
    let current = current.and_then(|schedule| timing::spec_of(schedule).ok());
    if let Some((current, base)) = current.as_ref().zip(base.as_ref()) {
        check_read_completely(&name, current, base)?;
    }

    // Somebody who may only edit objects must not get an edit sealed by an administrator's next update.
    let stored = base.as_ref().map(|base| seal::unseal(base, &name, &backups.keys)).transpose();
    let stored = stored.map_err(|error| Status::new(409, INVALID_SEAL_REASON, error.to_string()))?;

    spec.check(Timestamp::now()).map_err(Status::bad_request)?;
    if spec.options.keep_seconds > 0 {
        view.level().require(Gate::RetentionPeriods, "--keep with a duration").map_err(Status::bad_request)?;
    }
    let no_password = access.no_password;
    let access = access.apply_to(stored.unwrap_or_default(), &spec.destination);
    let mut access = access.map_err(|missing| Status::bad_request(missing.to_string()))?;

    if access.password.is_none() {
        let keeps_destination = |base: &BackupScheduleSpec| {
            base.destination.trim_end_matches('/') == spec.destination.trim_end_matches('/')
        };
        if !no_password && !base.as_ref().is_some_and(keeps_destination) {
            return Err(Status::bad_request(format!("{PASSWORD_NEEDED}; {PASSWORD_ADVICE}")));
        }
        if access.s3.is_some() {
            view.level().require(Gate::UnencryptedBuckets, "--no-password for S3").map_err(Status::bad_request)?;
        }
    }

    let (catalog, password) = open(&view, &name, &spec, access.clone())
        .map_err(|error| Status::bad_request(format!("the server cannot use {}: {error}", spec.destination)))?;
    // After a rollback, 0.5.0 does not try the password with and without a byte order mark.
    access.password = password;

    let cluster = backups.replica.generation().map(|generation| generation.cluster_id);
    if let Some(other) = catalog.manifests.first().filter(|newest| Some(&newest.cluster) != cluster.as_ref()) {
        let why = format!("{} belongs to cluster {}; use another destination", spec.destination, other.cluster);
        return Err(Status::bad_request(why));
    }

    let retention = repositories::retention(&spec, spec.keep as usize);
    let expiring =
        catalog.would_expire(&name, &spec.volumes, &repositories::lineage(&view), retention, Timestamp::now());
    Ok(CheckedSchedule {
        sealed: seal::seal(&spec, &name, &access, &backups.keys).map_err(Status::internal)?,
        expiring: expiring.iter().map(|backup| backup.id.clone()).collect(),
        warnings: Vec::from_iter(repositories::site_warning(&view, &spec, &access)),
    })
}

/// Refuses a client that has read the current spec without its period, as 0.5.0 does.
///
/// If that client were told that the seal is invalid, it would replace the schedule with its own defaults. Its
/// `backup change-password` asks before it changes the repository, and continues after any refusal but 401 and 403.
fn check_read_completely(name: &str, current: &BackupScheduleSpec, base: &BackupScheduleSpec) -> StatusResult<()> {
    if current.sealed == base.sealed && current.options.keep_seconds > 0 && base.options.keep_seconds == 0 {
        let why = "it keeps every backup of a duration, which this client would remove; upgrade the client";
        return Err(Status::forbidden(&BACKUP_SCHEDULES, name, why));
    }
    Ok(())
}

/// Returns the catalog, and the spelling of the password that opens the repository.
fn open(
    view: &View,
    name: &str,
    spec: &BackupScheduleSpec,
    mut access: RepositoryAccess,
) -> io::Result<(BackupCatalog, Option<String>)> {
    if let Some(s3) = &mut access.s3 {
        s3.max_attempts = Some(ATTEMPTS);
    }
    let destination = BackupDestination { place: &spec.destination, access: &access, runtime: Handle::current() };
    if let Some(repository) = destination.inspect()? {
        return Ok((repository.catalog()?, repository.exact_password().map(str::to_owned)));
    }

    let stored = view.object(&Key::new(BACKUP_SCHEDULES, "", name)).map(|schedule| schedule.value());
    if stored.is_some_and(|it| timing::has_repository(it) && it["spec"]["destination"] == spec.destination) {
        return Err(repositories::vanished(spec));
    }
    let repository = destination.open_or_create()?;
    Ok((BackupCatalog::default(), repository.exact_password().map(str::to_owned)))
}

#[cfg(test)]
mod tests {
    use copepod_api::backups::BackupScheduleOptions;

    use super::*;

    #[test]
    fn only_a_client_that_cannot_read_the_period_is_refused() {
        let spec = |sealed: &str, keep_seconds| BackupScheduleSpec {
            sealed: sealed.to_owned(),
            options: BackupScheduleOptions { keep_seconds, ..BackupScheduleOptions::default() },
            ..BackupScheduleSpec::default()
        };

        for (case, current, base, is_refused) in [
            ("an old client", spec("a", 60), spec("a", 0), true),
            ("a new client", spec("a", 60), spec("a", 60), false),
            ("a schedule without a period", spec("a", 0), spec("a", 0), false),
            ("a period that was added meanwhile", spec("b", 60), spec("a", 0), false),
        ] {
            let refusal = check_read_completely("nightly", &current, &base).err();
            assert_eq!(refusal.map(|status| status.code()), is_refused.then_some(403), "{case}");
        }
    }
}
