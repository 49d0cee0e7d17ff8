//! `copepod backup schedule`: makes or changes a BackupSchedule, with the seal that only administrators get.

use clap::Args;
use copepod_api::Gate;
use copepod_api::backups::{
    BackupCoverage, BackupScheduleSpec, CheckedSchedule, INVALID_SEAL_REASON, NO_PASSWORD_ANNOTATION,
    RepositoryAccessChanges, S3_SCHEME, SCHEDULE_CHECK_PATH, ScheduleProposal,
    host_data::{HOST_PATHS_ANNOTATION, saves_host_paths},
};
use copepod_api::hazards::{Hazard, HazardKind};
use copepod_api::json::set_field;
use kube_core::params::{Patch, PatchParams};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    repository::{RepositoryArgs, password_needed, process_environment},
    schedule_spec::{ScheduleSpecArgs, tiers},
};
use crate::{
    connection::{Api, Client, Global, connect},
    error::{CliError, CliResult, ErrorContext, refused},
    output::{abridged, counted},
};

/// How often a write is tried. A running backup updates the status, which causes harmless conflicts.
const WRITE_ATTEMPTS: usize = 5;

/// How many of the backups that would expire are listed.
const EXPIRING_SHOWN_MAX: usize = 5;

#[derive(Args)]
pub struct ScheduleArgs {
    /// Name of the backup schedule
    name: String,
    #[command(flatten)]
    spec: ScheduleSpecArgs,
    /// Accept that the retention deletes existing backups (the hazard deletes-backups)
    #[arg(long)]
    yes: bool,
    /// Do not encrypt the backups. A new schedule or destination needs either this flag or --password-file
    #[arg(long, conflicts_with = "password_file")]
    no_password: bool,
    #[command(flatten)]
    repository: RepositoryArgs,
}

/// How a server answers a proposal that it does not refuse for its content.
enum ProposalAnswer {
    Checked(CheckedSchedule),
    /// The stored schedule was edited directly, or the CA was replaced.
    InvalidSeal,
}

pub async fn run(wanted: ScheduleArgs, global: &Global) -> CliResult {
    let ScheduleArgs { name, spec: flags, yes, no_password, repository } = wanted;
    let namespace = global.namespace.as_deref();
    let client = connect(global).await?;

    let stored = stored_spec(&client, &name).await?;
    let spec = match &stored {
        Some(stored) => flags.update(stored, namespace)?,
        None => flags.create(namespace)?,
    };
    let spec = for_cluster_level(&client, &flags, spec).await?;
    if stored.is_none() && !no_password && !repository.has_password() {
        return Err(password_needed());
    }
    let has_destination = flags.destination.is_some();
    let access = access_changes(&repository, &spec.destination, has_destination)?;
    let access = RepositoryAccessChanges { no_password, ..access };
    if access.credentials.as_ref().is_some_and(|credentials| credentials.session_token.is_some()) {
        return Err(CliError::new("AWS_SESSION_TOKEN expires, usually within hours, and a schedule cannot renew it")
            .hint("no schedule was changed; export long-term credentials, and unset that variable"));
    }
    let mut proposal = ScheduleProposal { name, spec, base: stored.clone(), access };

    let mut answer = propose(&client, &proposal).await?;
    if has_destination
        && matches!(answer, ProposalAnswer::InvalidSeal)
        && let Some(untrusted) = proposal.base.take()
    {
        eprintln!("warning: the stored schedule's seal is invalid, so omitted flags get their defaults");
        proposal.spec = for_cluster_level(&client, &flags, flags.replace(&untrusted, namespace)?).await?;
        answer = propose(&client, &proposal).await?;
    }
    let checked = answer.checked()?;

    checked.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    if yes {
        client.consent().imply(&[HazardKind::DeletesBackups]);
    }
    if !flags.has_chosen_retention(stored.as_ref()) {
        client.obtain_consent(Vec::from_iter(expiry_hazard(&proposal, &checked.expiring))).await?;
    }
    let host_paths = flags.host_paths(stored.is_none());
    let written = store(&client, &proposal, checked.sealed, host_paths, stored.as_ref()).await?;

    if stored.as_ref().is_some_and(|stored| stored.volumes != proposal.spec.volumes) {
        eprintln!("note: backups with the previous --volumes no longer expire; see `copepod backup delete`");
    }
    print_summary(&proposal, stored.is_some(), saves_host_paths(&written));
    if stored.is_none() {
        let coverage = BackupCoverage { encrypted: proposal.access.password.is_some(), ..BackupCoverage::default() };
        coverage.lines().iter().for_each(|line| eprintln!("{line}"));
    }
    Ok(())
}

pub async fn resume(name: &str, global: &Global) -> CliResult {
    let client = connect(global).await?;
    let resumed = schedules(&client).merge(name, &json!({"spec": {"suspend": false}})).await?;
    resumed.map_err(|status| CliError::new(status.message()))?;
    println!("backupschedule/{name} resumed");
    Ok(())
}

/// Changes only the password of a schedule. Its repository must already have that password.
pub async fn set_schedule_password(client: &Client, name: &str, password: &str) -> CliResult {
    let stored = stored_spec(client, name).await?;
    let spec = stored.clone().ok_or_else(|| CliError::new(format!("backupschedule/{name} does not exist")))?;
    let access = RepositoryAccessChanges { password: Some(password.to_owned()), ..Default::default() };
    let proposal = ScheduleProposal { name: name.to_owned(), spec, base: stored, access };

    let checked = propose(client, &proposal).await?.checked()?;
    store(client, &proposal, checked.sealed, None, proposal.base.as_ref()).await.map(drop)
}

/// Fails if this user may not change the schedule. Its other problems do not count, because a new password may fix them.
pub async fn check_may_change_schedule(client: &Client, name: &str) -> CliResult {
    let Some(spec) = stored_spec(client, name).await? else { return Ok(()) };
    let access = RepositoryAccessChanges::default();
    let proposal = ScheduleProposal { name: name.to_owned(), base: Some(spec.clone()), spec, access };

    match client.post(SCHEDULE_CHECK_PATH, &json!(proposal)).await? {
        Err(status) if matches!(status.code(), 401 | 403) => Err(refused(&status)),
        _ => Ok(()),
    }
}

impl ProposalAnswer {
    fn checked(self) -> CliResult<CheckedSchedule> {
        match self {
            ProposalAnswer::Checked(checked) => Ok(checked),
            ProposalAnswer::InvalidSeal => {
                Err(CliError::new("the schedule was edited directly, or is older than `ca rotate --compromised`")
                    .hint("run `copepod backup schedule` with the destination and all flags"))
            }
        }
    }
}

pub(super) fn schedules(client: &Client) -> Api<'_> {
    client.custom_api(["copepod.io", "v1", "BackupSchedule", "backupschedules"], None)
}

pub(super) async fn stored_schedule(client: &Client, name: &str) -> CliResult<Option<Value>> {
    match schedules(client).get(name).await? {
        Err(status) if status.code() == 404 => Ok(None),
        Err(status) if status.code() == 403 => Err(super::for_administrators(status)),
        stored => Ok(Some(stored?)),
    }
}

async fn stored_spec(client: &Client, name: &str) -> CliResult<Option<BackupScheduleSpec>> {
    spec_of(name, stored_schedule(client, name).await?.as_ref())
}

fn spec_of(name: &str, stored: Option<&Value>) -> CliResult<Option<BackupScheduleSpec>> {
    let spec = stored.map(|stored| BackupScheduleSpec::deserialize(&stored["spec"]));
    spec.transpose().context(format!("backupschedule/{name} is invalid; delete it, which keeps its backups"))
}

/// Leaves out the default period until the cluster can store it, and refuses one that the flags ask for.
async fn for_cluster_level(
    client: &Client,
    flags: &ScheduleSpecArgs,
    mut spec: BackupScheduleSpec,
) -> CliResult<BackupScheduleSpec> {
    if spec.options.keep_seconds > 0
        && let Some(limits) = client.limits().await?
        && let Err(why) = limits.level.require(Gate::RetentionPeriods, "--keep with a duration")
    {
        if flags.has_period() {
            return Err(CliError::new(why));
        }
        spec.options.keep_seconds = 0;
    }
    Ok(spec)
}

/// The variables count only together with a destination. A shell often has somebody's personal credentials, which a change
/// of the retention must not put into the schedule.
fn access_changes(flags: &RepositoryArgs, place: &str, has_destination: bool) -> CliResult<RepositoryAccessChanges> {
    if has_destination {
        return flags.changes(place, &process_environment);
    }

    if place.starts_with(S3_SCHEME) && process_environment("AWS_ACCESS_KEY_ID").is_some() {
        eprintln!("note: the schedule keeps its S3 credentials; to replace them with the exported ones, add {place}");
    }
    flags.changes(place, &|_| None)
}

/// Asks the leader, which takes the backups. If it cannot be reached, any server answers.
async fn propose(client: &Client, proposal: &ScheduleProposal) -> CliResult<ProposalAnswer> {
    let server = match client.leader().await {
        Ok(leader) if leader.connect().await.is_ok() => leader,
        _ => client.clone(),
    };

    match server.post(SCHEDULE_CHECK_PATH, &json!(proposal)).await? {
        Ok(checked) => serde_json::from_value(checked).map(ProposalAnswer::Checked).context("the server's response"),
        Err(status) if status.reason() == INVALID_SEAL_REASON => Ok(ProposalAnswer::InvalidSeal),
        Err(status) if status.code() == 400 => Err(CliError::new(status.message()).hint("no schedule was changed")),
        Err(status) => Err(refused(&status)),
    }
}

/// Writes the schedule, unless its spec is no longer `expected`. Without `host_paths`, that choice stays as it is.
async fn store(
    client: &Client,
    proposal: &ScheduleProposal,
    sealed: String,
    host_paths: Option<bool>,
    expected: Option<&BackupScheduleSpec>,
) -> CliResult<Value> {
    let name = &proposal.name;
    let spec = BackupScheduleSpec { sealed, ..proposal.spec.clone() };
    let params = PatchParams::apply("copepod-backup").force();

    for _ in 0..WRITE_ATTEMPTS {
        let stored = stored_schedule(client, name).await?;
        let mut schedule = conditional_patch(name, &spec, stored.as_ref(), expected)?;
        if let Some(saves) = host_paths.or_else(|| saves_host_paths(stored.as_ref()?)) {
            set_field(&mut schedule, ["metadata", "annotations", HOST_PATHS_ANNOTATION], json!(saves.to_string()));
        }
        let was_chosen =
            stored.as_ref().is_some_and(|it| it["metadata"]["annotations"][NO_PASSWORD_ANNOTATION].is_string());
        if proposal.access.no_password || was_chosen && proposal.access.password.is_none() {
            set_field(&mut schedule, ["metadata", "annotations", NO_PASSWORD_ANNOTATION], json!("true"));
        }
        match schedules(client).patch(name, &params, &Patch::Apply(&schedule)).await? {
            Ok(written) => return Ok(written),
            Err(status) if status.code() == 409 => (),
            Err(status) => return Err(refused(&status)),
        }
    }
    Err(changed_meanwhile(name))
}

/// Returns a patch that the server refuses if `stored` has changed since it was read.
fn conditional_patch(
    name: &str,
    spec: &BackupScheduleSpec,
    stored: Option<&Value>,
    expected: Option<&BackupScheduleSpec>,
) -> CliResult<Value> {
    if spec_of(name, stored)?.as_ref() != expected {
        return Err(changed_meanwhile(name));
    }

    let metadata = match stored.map(|stored| &stored["metadata"]) {
        Some(read) => json!({"name": name, "uid": read["uid"], "resourceVersion": read["resourceVersion"]}),
        None => json!({"name": name}),
    };
    Ok(json!({"apiVersion": "copepod.io/v1", "kind": "BackupSchedule", "metadata": metadata, "spec": spec}))
}

fn expiry_hazard(proposal: &ScheduleProposal, expiring: &[String]) -> Option<Hazard> {
    if expiring.is_empty() {
        return None;
    }

    let effect = format!(
        "delete {} from {}: {}",
        counted::<usize>(expiring.len(), "backup"),
        proposal.spec.destination,
        abridged(expiring, EXPIRING_SHOWN_MAX)
    );
    let fix = "choose the retention with --keep, --keep-hourly, --keep-daily or --keep-weekly";
    Some(Hazard::new(HazardKind::DeletesBackups, &proposal.name, effect).with_fix(fix))
}

fn changed_meanwhile(name: &str) -> CliError {
    CliError::new(format!("backupschedule/{name} has changed meanwhile")).hint("run the command again")
}

fn print_summary(proposal: &ScheduleProposal, is_update: bool, host_paths: Option<bool>) {
    let ScheduleProposal { name, spec, .. } = proposal;
    if spec.suspend {
        eprintln!("warning: backupschedule/{name} takes no backups until you run `copepod backup resume {name}`");
        println!("backupschedule/{name} was updated, and stays suspended");
    } else {
        let state = if is_update { "was updated, and is taking a backup" } else { "is taking its first backup" };
        println!("backupschedule/{name} {state}; see `copepod get backupschedules` for the result");
    }
    println!("  it saves {}", contents(spec, host_paths == Some(true)));
    if !spec.volumes.is_empty() && host_paths != Some(true) {
        println!("  it leaves out the host paths of Compose services, unless you pass --host-paths");
    }
    println!("  it runs at {} ({}), and keeps {}", spec.schedule, spec.time_zone, retention(spec));
}

fn contents(spec: &BackupScheduleSpec, has_host_paths: bool) -> String {
    let kinds = if has_host_paths { "volumes and writable host paths" } else { "volumes" };
    let volumes = match spec.volumes.as_str() {
        "" => return "the state, and no volume".to_owned(),
        "all" => format!("all {kinds}"),
        selector => format!("the {kinds} that match {selector}"),
    };
    match spec.options.images {
        true => format!("the state, {volumes}, and the pushed images in use"),
        false => format!("the state and {volumes}"),
    }
}

fn retention(spec: &BackupScheduleSpec) -> String {
    if spec.keep == 0 {
        return "all backups".to_owned();
    }

    let tiers = tiers(spec).into_iter().zip(["hourly", "daily", "weekly"]).filter(|(count, _)| *count > 0);
    let tiers: String = tiers.map(|(count, name)| format!(", {count} {name}")).collect();
    match spec.options.keep_seconds {
        0 => format!("the newest {}{tiers}", spec.keep),
        seconds => format!("every backup for {}, the newest {}{tiers}", period(seconds), spec.keep),
    }
}

/// Formats a period in the largest unit that divides it.
fn period(seconds: u32) -> String {
    let units = [(24 * 3600, "day"), (3600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "second"));
    counted::<usize>((seconds / length) as usize, unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_lists_host_paths_if_they_are_saved() {
        for (volumes, has_host_paths, expected) in
            [("all", true, true), ("app=db", true, true), ("all", false, false), ("", true, false)]
        {
            let spec = BackupScheduleSpec { volumes: volumes.to_owned(), ..BackupScheduleSpec::default() };
            assert_eq!(contents(&spec, has_host_paths).contains("host paths"), expected, "{volumes}");
        }
    }

    #[test]
    fn an_update_applies_only_to_the_version_that_was_compared() {
        let old = BackupScheduleSpec { keep: 7, ..Default::default() };
        let new = BackupScheduleSpec { keep: 9, ..Default::default() };
        let stored = json!({"metadata": {"uid": "u", "resourceVersion": "42"}, "spec": old});

        let patch = conditional_patch("b", &new, Some(&stored), Some(&old)).unwrap();
        assert_eq!(patch["metadata"], json!({"name": "b", "uid": "u", "resourceVersion": "42"}));
        assert_eq!(patch["spec"]["keep"], 9);

        // Somebody else has changed, created or deleted the schedule.
        for (stored, expected) in [(Some(&stored), Some(&new)), (Some(&stored), None), (None, Some(&old))] {
            assert!(conditional_patch("b", &new, stored, expected).unwrap_err().message.contains("changed meanwhile"));
        }
    }
}
